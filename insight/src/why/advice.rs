//! Maps each reason code, such as "no-suitable-node", to advice for the CLI and the dashboard.

use swarm_proto::volume_state::WAITS_FOR_VOLUME;

/// Returns advice for the reason `code`, or an empty string if the user can only wait. `service` is
/// the service's name and `text` is the reason's message.
pub(crate) fn of(code: &str, service: &str, text: &str) -> String {
    let has = |word: &str| text.contains(word);
    match code {
        // The message lists the exact commands, of which the advice names the one that keeps data.
        "no-suitable-node" if has("is being moved") => String::new(),
        "no-suitable-node" if has("no longer in the cluster") => {
            "restore the volume from a backup with `swarm volume restore`, or join that host again if it still has the data; otherwise forget the volume, as shown above".to_owned()
        }
        "no-suitable-node" if has(" may have moved from ") => {
            "start or join the node that the volume was moved to; if no node has a newer copy, revive and adopt the old one, as shown above".to_owned()
        }
        "no-suitable-node" if has(" is missing on ") => {
            "check that node's data disk; if the data is lost, restore or forget the volume, as shown above".to_owned()
        }
        "no-suitable-node" if has("its volumes are on different nodes") => {
            "move the volumes to one node, as shown above".to_owned()
        }
        "no-suitable-node" if has("its volumes are on") && has("is drained") => {
            "move the task with its volumes (`swarm node drain --move-volumes NODE`), or make the node active again. `swarm node drain --force` stops the task until then; its volumes are kept".to_owned()
        }
        "no-suitable-node" if has("its volumes are on") && has("is down") => {
            "restart that node; giving up its volumes, as shown above, starts the task without its data".to_owned()
        }
        "no-suitable-node" if has("its volumes are on") => {
            "remove the obstacle on that node, or move the volumes to another one with `swarm volume move`".to_owned()
        }
        // Match port conflicts before constraints: a constraint may deliberately pin the service to
        // the node on which its port is in use, and then the port is what needs fixing.
        "no-suitable-node" if has(" port ") => format!(
            "stop the program that uses the port, or publish another one: `swarm service update --publish-add … --publish-rm … {service}`"
        ),
        "no-suitable-node" if has("constraint") => format!(
            "label a node to match (`swarm node update --label-add KEY=VALUE NODE`), or remove the constraint (`swarm service update --constraint-rm … {service}`)"
        ),
        "no-suitable-node" if has("memory") || has("CPU") => format!(
            "add a node, stop other services, or lower the reservation: `swarm service update --reserve-memory … --reserve-cpu … {service}`"
        ),
        "no-suitable-node" if has("drained") || has("paused") => {
            "run `swarm node update --availability active NODE` to let a node accept tasks again".to_owned()
        }
        "no-suitable-node" if has("down") => {
            "start the nodes that are down, or join new ones: `swarm join-token worker`".to_owned()
        }
        WAITS_FOR_VOLUME => {
            "check that the node can reach the volume's file server or plugin; the task starts once the mount succeeds".to_owned()
        }
        "volume-unavailable" if has("error looking up volume plugin") => {
            "start the volume plugin on that node, or add a constraint that selects the nodes that run it".to_owned()
        }
        "image-not-found" => format!(
            "check the image name and tag, then run `swarm service update --image IMAGE {service}`"
        ),
        "image-pull-failed" if ["401", "403", "authori", "denied", "refuses access"].into_iter().any(has) => {
            format!(
                "the registry denied access: run `docker login`, then `swarm service update --with-registry-auth {service}`"
            )
        }
        "image-pull-failed" => {
            "check that the node can reach the registry: run `swarm pull IMAGE` on that node".to_owned()
        }
        "address-pool-exhausted" => {
            "add a subnet to that network (no downtime): `swarm network update --subnet-add SUBNET NETWORK`; for an overlay network, SUBNET may be \"auto\"".to_owned()
        }
        "out-of-memory" => format!(
            "raise the memory limit: `swarm service update --limit-memory … {service}`"
        ),
        "non-zero-exit" => format!("run `swarm service logs --tail 50 {service}` to see the container's output"),
        "unhealthy" => format!(
            "verify the health check's port and path, or allow more startup time: `swarm service update --health-start-period … {service}`"
        ),
        super::slot::ENDED => format!(
            "a service's program must keep running: give it another command (`swarm service update --args … {service}`), or make it a job (`--mode replicated-job`)"
        ),
        "start-failed" => format!(
            "check the command, or use the image's default: `swarm service update --args … {service}`"
        ),
        "node-down" => {
            "start swarmd on that node (`systemctl start swarmd`; with autolock also `swarm unlock`), restore its connection to the managers, or remove the node and give up its volumes: `swarm node rm --force NODE`".to_owned()
        }
        "port-taken" => "stop the program that uses the port, or publish another port".to_owned(),
        super::QUORUM_LOST => {
            "start swarmd on the unreachable managers and unlock any that are locked. Until then containers keep running, but no changes are possible. If the managers are permanently lost, run `swarm recover`".to_owned()
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_refused_pull_leads_to_the_command_that_renews_the_credentials() {
        let advice = super::of(
            "image-pull-failed",
            "web",
            "registry r refuses access: log in",
        );
        assert!(advice.contains("`swarm service update --with-registry-auth web`"));
    }
}
