//! What to do about a cause. One place, so that the command and the page say the same.

/// A sentence for a person; empty if there is nothing to be done but to wait. `service` is its name, `text` what is said.
pub(crate) fn of(code: &str, service: &str, text: &str) -> String {
    let has = |word: &str| text.contains(word);
    match code {
        "no-suitable-node" if has("its volumes are on") && has("drained") => {
            "`swarm node drain --force` stops it until the node is active again, and keeps its volumes".to_owned()
        }
        "no-suitable-node" if has("its volumes are on") => {
            "start that node again; or give up what is on it, as said above".to_owned()
        }
        // Before constraints: a service may be tied on purpose to the node on which its port is taken.
        "no-suitable-node" if has(" port ") => format!(
            "stop what has the port, or publish another one: `swarm service update --publish-add … --publish-rm … {service}`"
        ),
        "no-suitable-node" if has("constraint") => format!(
            "give a node what is asked for (`swarm node update --label-add KEY=VALUE NODE`), or ask for less (`swarm service update --constraint-rm … {service}`)"
        ),
        "no-suitable-node" if has("memory") || has("CPU") => format!(
            "add a node, stop something else, or reserve less: `swarm service update --reserve-memory … --reserve-cpu … {service}`"
        ),
        "no-suitable-node" if has("drained") || has("paused") => {
            "`swarm node update --availability active NODE` opens a node again".to_owned()
        }
        "no-suitable-node" if has("down") => {
            "start the nodes that are down, or join new ones: `swarm join-token worker`".to_owned()
        }
        "image-not-found" => format!(
            "check the name and the tag, then `swarm service update --image IMAGE {service}`"
        ),
        "image-pull-failed" if has("401") || has("403") || has("authori") || has("denied") => {
            format!(
                "the registry wants other credentials: `docker login`, then `swarm service update --with-registry-auth {service}`"
            )
        }
        "image-pull-failed" => {
            "check that the node reaches the registry: `swarm pull IMAGE` on that node".to_owned()
        }
        "address-pool-exhausted" => {
            "give that network another subnet while it runs: `swarm network update --subnet-add SUBNET NETWORK`; for an overlay SUBNET may be \"auto\"".to_owned()
        }
        "out-of-memory" => format!(
            "let it have more: `swarm service update --limit-memory … {service}`"
        ),
        "non-zero-exit" => format!("`swarm service logs --tail 50 {service}` has all it wrote"),
        "unhealthy" => format!(
            "is the check right: its port, its path? It can have more time: `swarm service update --health-start-period … {service}`"
        ),
        super::slot::ENDED => format!(
            "a service's program must go on: give it another command (`swarm service update --args … {service}`), or make it a job (`--mode replicated-job`)"
        ),
        "start-failed" => format!(
            "check the command, or leave it to the image: `swarm service update --args … {service}`"
        ),
        "node-down" => {
            "start swarmd there (`systemctl start swarmd`; with autolock also `swarm unlock`), let its network reach the managers, or give the node up: `swarm node rm --force NODE`".to_owned()
        }
        "port-taken" => "stop that program, or publish another port".to_owned(),
        super::QUORUM_LOST => {
            "start swarmd on the managers that do not answer, and unlock those that are locked: nothing can be changed before. Containers run on. If they are lost for good: `swarm recover`".to_owned()
        }
        _ => String::new(),
    }
}
