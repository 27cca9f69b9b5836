//! The next step for a service whose tasks fail or cannot be placed.

use super::code::Code;

/// Returns the advice for a finding about the replicas of `service`. `text` is the task's error or
/// the scheduler's message.
pub(super) fn for_replicas(code: Code, service: &str, text: &str) -> String {
    let has = |word: &str| text.contains(word);
    match code {
        Code::NoSuitableNode if has("its volumes are on different nodes") => {
            "move the volumes to one node with `swarm volume move`".to_owned()
        }
        Code::NoSuitableNode if has("its volumes are on") => {
            "remove the obstacle on that node, or move the volumes to another one with `swarm volume move`".to_owned()
        }
        // Match port conflicts before constraints: a constraint may deliberately pin the service to
        // the node on which its port is in use, and then the port is what needs fixing.
        Code::NoSuitableNode if has(" port ") => format!(
            "stop the program that uses the port, or publish another one: `swarm service update --publish-add … --publish-rm … {service}`"
        ),
        Code::NoSuitableNode if has("constraint") => for_constraint(service, text),
        Code::NoSuitableNode if has("memory") || has("CPU") => format!(
            "add a node, stop other services, or lower the reservation: `swarm service update --reserve-memory … --reserve-cpu … {service}`"
        ),
        Code::NoSuitableNode if has("drained") || has("paused") => {
            "run `swarm node update --availability active NODE` to let a node accept tasks again".to_owned()
        }
        Code::NoSuitableNode if has("down") => {
            "start the nodes that are down, or join new ones: `swarm join-token worker`".to_owned()
        }
        Code::WaitingForVolume => {
            "check that the node can reach the volume's file server or plugin; the task starts once the mount succeeds".to_owned()
        }
        Code::VolumeUnavailable if has("error looking up volume plugin") => {
            "start the volume plugin on that node, or add a constraint that selects the nodes that run it".to_owned()
        }
        Code::ImageNotFound => format!(
            "check the image name and tag, then run `swarm service update --image IMAGE {service}`"
        ),
        Code::ImagePullFailed if has("no reachable node has the image") => {
            "start a node that `swarm image ls` lists for the image, or push or build it again".to_owned()
        }
        Code::ImagePullFailed if ["401", "403", "authori", "denied", "refuses access"].into_iter().any(has) => {
            format!(
                "the registry denied access: run `swarm login`, then `swarm service update --with-registry-auth {service}`"
            )
        }
        Code::ImagePullFailed => {
            "check that the node can reach the registry: run `swarm pull IMAGE` on that node".to_owned()
        }
        Code::OutOfMemory => format!(
            "raise the memory limit: `swarm service update --limit-memory … {service}`"
        ),
        Code::NonZeroExit => format!("run `swarm service logs --tail 50 {service}` to see the container's output"),
        Code::Unhealthy => format!(
            "read the output with `swarm service logs --tail 50 {service}`; then verify the health check's port and path, or allow more startup time: `swarm service update --health-start-period … {service}`"
        ),
        Code::Ended => format!(
            "a service's program must keep running: give it another command (`swarm service update --args … {service}`), or remove the service and create it again with `--mode replicated-job`"
        ),
        Code::CreateFailed if has("exec:") => for_replicas(Code::StartFailed, service, text),
        Code::StartFailed => format!(
            "check the command, or use the image's default: `swarm service update --args '' {service}`"
        ),
        Code::Starting | Code::Updating | Code::WaitsForService | Code::VolumeMoving => {
            format!("wait; `swarm service ps {service}` shows the progress")
        }
        Code::Stalled => format!(
            "check the step that does not finish: `swarm why {service}`, and swarmd's log on the task's node"
        ),
        _ => format!("run `swarm service ps --no-trunc {service}` to see the full error"),
    }
}

/// Returns the advice for the first constraint that the scheduler's message names.
fn for_constraint(service: &str, message: &str) -> String {
    let named = message.split_once("constraint ").map(|(_, rest)| rest);
    let Some((constraint, _)) = named.and_then(|rest| rest.split_once(" not met")) else {
        return format!(
            "correct the constraint: `swarm service update --constraint-rm … --constraint-add … {service}`"
        );
    };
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
    fn a_refused_pull_leads_to_the_command_that_renews_the_credentials() {
        let advice = super::for_replicas(
            super::Code::ImagePullFailed,
            "web",
            "registry r refuses access: log in",
        );
        assert!(advice.contains("`swarm service update --with-registry-auth web`"));
    }
}
