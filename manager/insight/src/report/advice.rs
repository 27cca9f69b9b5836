//! The next step for a service whose tasks fail or cannot be placed.

use swarm_proto::v1::{Cause, Diagnosis};

use super::code::Code;

/// Returns the advice for a finding about the replicas of `service`.
pub(super) fn for_replicas(code: Code, service: &str, diagnosis: &Diagnosis) -> String {
    let cause = diagnosis.cause();
    match code {
        Code::NoSuitableNode if cause == Cause::VolumesSplit => {
            "move the volumes to one node with `swarm volume move`".to_owned()
        }
        Code::NoSuitableNode if cause == Cause::VolumesOnNode => {
            format!("let the service run on the node that has its data, or move the volumes to another node with `swarm volume move`; for a bind mount, `swarm service ps --no-trunc {service}` has the steps")
        }
        Code::NoSuitableNode if cause == Cause::PortInUse => format!(
            "stop the program that uses the port, or publish another one: `swarm service update --publish-add … --publish-rm … {service}`"
        ),
        Code::NoSuitableNode if cause == Cause::Constraint => for_constraint(service, &diagnosis.subject),
        Code::NoSuitableNode if cause == Cause::Resources => format!(
            "add a node, stop other services, or lower the reservation: `swarm service update --reserve-memory … --reserve-cpu … {service}`"
        ),
        Code::NoSuitableNode if cause == Cause::NodesInactive => {
            "run `swarm node update --availability active NODE` to let a node accept tasks again".to_owned()
        }
        Code::NoSuitableNode if cause == Cause::NodesDown => {
            "start the nodes that are down, or join new ones: `swarm join-token worker`".to_owned()
        }
        Code::WaitingForVolume => {
            "check that the node can reach the volume's file server or plugin; the task starts once the mount succeeds".to_owned()
        }
        Code::VolumeUnavailable if cause == Cause::VolumePluginMissing => {
            "start the volume plugin, as in `ssh root@NODE systemctl start PLUGIN`, or add a constraint that selects the nodes that run it".to_owned()
        }
        Code::ImageNotFound => format!(
            "check the image name and tag, then run `swarm service update --image IMAGE {service}`"
        ),
        Code::ImagePullFailed if cause == Cause::PushedImageUnavailable => {
            "start a node that `swarm image ls` lists for the image, or push or build it again".to_owned()
        }
        Code::ImagePullFailed if cause == Cause::RegistryDenied => {
            format!(
                "the registry denied access: (1) run `swarm login`; (2) run `swarm service update --with-registry-auth {service}`"
            )
        }
        Code::ImagePullFailed => {
            "check that the node can reach the registry: run `swarm pull IMAGE --node NODE`".to_owned()
        }
        Code::OutOfMemory => format!(
            "raise the memory limit: `swarm service update --limit-memory … {service}`"
        ),
        Code::NonZeroExit => format!("run `swarm service logs --tail 50 {service}` to see the container's output"),
        Code::Unhealthy => format!(
            "take these steps: (1) read the output with `swarm service logs --tail 50 {service}`; (2) verify the health check's port and path, or allow more startup time: `swarm service update --health-start-period … {service}`; (3) if the check needs peers that call the task by name, set that name as its `hostname`"
        ),
        Code::Ended => format!(
            "a service's program must keep running: give it another command (`swarm service update --args … {service}`), or remove the service and create it again with `--mode replicated-job`"
        ),
        Code::CreateFailed if matches!(cause, Cause::CommandNotFound | Cause::CommandNotExecutable) => {
            for_replicas(Code::StartFailed, service, diagnosis)
        }
        Code::StartFailed => format!(
            "check the command, or use the image's default: `swarm service update --args '' {service}`"
        ),
        Code::Starting | Code::Updating | Code::WaitsForService | Code::VolumeMoving => {
            format!("wait; `swarm service ps {service}` shows the progress")
        }
        Code::Stalled => format!(
            "check the step that does not finish: `swarm why {service}` names the task's node, and `ssh root@NODE journalctl -u swarmd` shows the node's log"
        ),
        _ => format!("run `swarm service ps --no-trunc {service}` to see the full error"),
    }
}

/// Returns the advice for an unmet constraint; `constraint` is empty for an invalid one.
fn for_constraint(service: &str, constraint: &str) -> String {
    if constraint.is_empty() {
        return format!(
            "correct the constraint: `swarm service update --constraint-rm … --constraint-add … {service}`"
        );
    }
    let quoted = |word: &str| format!("'{}'", word.replace('\'', r"'\''"));
    let remove = format!(
        "remove the constraint: `swarm service update --constraint-rm {} {service}`",
        quoted(constraint)
    );
    let label = constraint.strip_prefix("node.labels.");
    match label.and_then(|label| label.split_once("==")) {
        Some((key, value)) => format!(
            "label a node to match (`swarm node update --label-add {} NODE`), or {remove}",
            quoted(&format!("{key}={value}"))
        ),
        None => format!("add a node that matches, or {remove}"),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_steps_for_a_bind_mount_are_in_the_message_of_its_task() {
        let cause = super::Cause::VolumesOnNode.into();
        let advice = super::for_replicas(super::Code::NoSuitableNode, "db", &cause);
        assert!(advice.contains("`swarm service ps --no-trunc db`"));
    }

    #[test]
    fn a_refused_pull_leads_to_the_command_that_renews_the_credentials() {
        let advice = super::for_replicas(
            super::Code::ImagePullFailed,
            "web",
            &super::Cause::RegistryDenied.into(),
        );
        assert!(advice.contains("`swarm service update --with-registry-auth web`"));
    }
}
