//! Moves the overlays to the stage that the cluster's encryption setting asks for.
//!
//! The leader takes one step when every node that uses an overlay has confirmed the last one. The
//! step that changes the sending path also waits until the nodes have probed that path. Stage and
//! confirmations are in the state, so a new leader continues where the last one stopped.

use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::actions::update;
use swarm_proto::defaults::DATA_PATH_PORT;
use swarm_proto::encryption::is_public;
use swarm_proto::level;
use swarm_proto::network::tunnel_port;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{
    Cluster, Departure, EncryptionReport, EncryptionStage, EncryptionWait, Node, NodeState,
    TaskState,
};
use swarm_store::{Event, State};

use crate::dispatcher::PUBLIC_ADDR_LABEL;
use crate::leader::{Feed, LoopContext};
use crate::timing::RETRY;

/// Maximum number of reasons that [`waits`] returns.
const WAITS_MAX: usize = 16;

/// Whether a node's overlay traffic uses a public address or passes through NAT.
#[must_use]
pub fn is_exposed(node: &Node) -> bool {
    let Some(known) = &node.description else {
        return false;
    };
    let Ok(own) = known.data_path_addr.parse::<IpAddr>() else {
        return false;
    };
    is_public(own) || known.engine_labels.contains_key(PUBLIC_ADDR_LABEL) || is_masqueraded(node)
}

/// Whether a node is behind NAT and has no public address at which others could reach it.
#[must_use]
pub fn is_masqueraded(node: &Node) -> bool {
    let Some(known) = &node.description else {
        return false;
    };
    let Ok(own) = known.data_path_addr.parse::<IpAddr>() else {
        return false;
    };
    // A host with several interfaces may connect from any of its subnets.
    let is_translated = |seen: IpAddr| {
        let mut subnets = known
            .routes
            .iter()
            .filter_map(|route| route.parse::<IpNet>().ok());
        seen != own && !known.routes.is_empty() && !subnets.any(|subnet| subnet.contains(&seen))
    };
    !is_public(own)
        && !known.engine_labels.contains_key(PUBLIC_ADDR_LABEL)
        && node
            .machine_addr()
            .parse::<IpAddr>()
            .is_ok_and(|seen| is_translated(seen.to_canonical()))
}

/// Whether a node is on an overlay that follows the setting.
fn uses_overlay(state: &State, node: &Node) -> bool {
    let follows = |id: &str| {
        state
            .network(id)
            .is_some_and(|network| network.follows_cluster_encryption())
    };
    let ingress = node
        .ingress
        .iter()
        .filter(|_| state.publishes() && node.feature_level() >= level::REGIONS);
    let tasks = state
        .tasks_on_node(&node.id)
        .filter(|task| task.state() >= TaskState::Assigned && !is_terminal(task.state()));
    let mut attachments = ingress.chain(tasks.flat_map(|task| &task.networks));
    attachments.any(|attachment| follows(&attachment.network_id))
}

/// Whether a step waits for this node. One that is down gets the current stage when it returns.
fn takes_part(state: &State, node: &Node) -> bool {
    node.state() != NodeState::Down && uses_overlay(state, node)
}

/// Whether a node has missed the switch to encryption, and may still run containers.
fn is_left_behind(state: &State, cluster: &Cluster, node: &Node) -> bool {
    cluster.encryption_stage() == EncryptionStage::On
        && !cluster.is_switching_encryption()
        && node.state() == NodeState::Down
        && node.departure() != Departure::Shutdown
        && confirmation(cluster, node).is_none()
        && uses_overlay(state, node)
}

/// Returns the stage after the current one, on the way to the setting.
fn next_stage(cluster: &Cluster) -> EncryptionStage {
    use EncryptionStage::{Accepting, Off, On, Sending};
    match (cluster.encryption_stage(), cluster.encryption_goal()) {
        (Off, On) | (Sending, Off) => Accepting,
        (Accepting, On) | (On, Off) => Sending,
        (_, goal) => goal,
    }
}

/// Returns a node's report if it is about the cluster's current step.
fn confirmation<'a>(cluster: &Cluster, node: &'a Node) -> Option<&'a EncryptionReport> {
    let report = node.description.as_ref()?.encryption.as_ref()?;
    (report.applied == cluster.encryption).then_some(report)
}

/// Returns what the current stage waits for, starting with what needs an operator.
#[must_use]
pub fn waits(state: &State) -> Vec<EncryptionWait> {
    let Some(cluster) = state
        .cluster()
        .filter(|cluster| cluster.encryption.is_some_and(|now| now.step > 0))
    else {
        return Vec::new();
    };
    let flips = cluster.encryption_stage().flipped() == Some(next_stage(cluster));
    let port = goal_port(cluster);
    let (mut blocked, mut pending) = (Vec::new(), Vec::new());
    for node in state.nodes().filter(|node| takes_part(state, node)) {
        let name = node.hostname();
        let Some(report) = confirmation(cluster, node) else {
            pending.push(format!(
                "node {name} has not confirmed the change: see `swarm why {name}`"
            ));
            continue;
        };
        if !flips || blocked.len() >= WAITS_MAX {
            continue;
        }
        if !report.error.is_empty() {
            blocked.push(format!("node {name}: {:.500}; check whether another program uses UDP port {port}: `ss -ulpn`", report.error));
        }
        let unreached = report
            .unreached
            .iter()
            .filter_map(|(id, is_broken)| Some((state.node(id)?, *is_broken)));
        for (peer, is_broken) in unreached
            .filter(|(peer, _)| takes_part(state, peer))
            .take(WAITS_MAX)
        {
            let other = peer.hostname();
            if is_broken && confirmation(cluster, peer).is_some() {
                if cluster.encryption_goal() == EncryptionStage::Off && is_masqueraded(peer) {
                    blocked.push(format!("{name} does not reach {other} on UDP port {port}: {other} is behind NAT, which only encrypted networks cross"))
                } else {
                    blocked.push(format!("{name} does not reach {other}: let UDP port {port} through every firewall and NAT between them"))
                }
            } else {
                pending.push(format!("{name} is probing {other} on UDP port {port}"))
            }
        }
    }
    for node in state
        .nodes()
        .filter(|node| is_left_behind(state, cluster, node))
    {
        let name = node.hostname();
        blocked.push(format!("node {name} is down and has not switched, so its containers may still send cleartext: bring it back, or power it off and run `swarm node rm {name}`"));
    }
    let marked = |texts: Vec<String>, blocked: bool| {
        texts
            .into_iter()
            .map(move |text| EncryptionWait { text, blocked })
    };
    marked(blocked, true)
        .chain(marked(pending, false))
        .take(WAITS_MAX)
        .collect()
}

/// Returns the UDP port of the path that the setting asks for.
fn goal_port(cluster: &Cluster) -> u16 {
    let plain = u16::try_from(cluster.data_path_port)
        .ok()
        .filter(|port| *port > 0);
    let plain = plain.unwrap_or(DATA_PATH_PORT);
    match cluster.encryption_goal() {
        EncryptionStage::On => tunnel_port(plain),
        _ => plain,
    }
}

/// Returns the cluster object after the next step, if one is due.
fn advance(state: &State) -> Option<Cluster> {
    let old = state.cluster().filter(|cluster| !cluster.gathering)?;
    let decides = old.encrypt_when_exposed
        && old.encrypt_overlays().is_none()
        && state.nodes().any(|node| is_exposed(node));
    let is_due = decides || (old.is_switching_encryption() && waits(state).is_empty());
    if !is_due {
        return None;
    }
    let is_idle = !state.nodes().any(|node| uses_overlay(state, node));
    let mut new = Cluster::clone(old);
    new.encrypt_when_exposed = false;
    if decides && is_idle && state.node_older_than(level::REGIONS).is_none() {
        new.spec.get_or_insert_default().encrypt_overlays = Some(true);
    }
    if new.is_switching_encryption() {
        let stage = if is_idle {
            new.encryption_goal()
        } else {
            next_stage(&new)
        };
        let encryption = new.encryption.get_or_insert_default();
        encryption.set_stage(stage);
        encryption.step = encryption.step.saturating_add(u64::from(!is_idle));
    }
    Some(new)
}

/// Takes each step as it becomes due. Runs until the Raft term ends.
pub(crate) async fn run(context: LoopContext) {
    let mut feed = Feed::new(&context);
    let work = async {
        let mut may_be_due = true;
        loop {
            if may_be_due
                && let Some(cluster) = advance(&context.consensus.store().state())
                && let Err(error) = context.propose(vec![update(cluster)]).await
            {
                tracing::debug!(%error, "failed to store the encryption stage; retrying");
                tokio::time::sleep(RETRY).await;
                continue;
            }
            let Some(changes) = feed.next(&context).await else {
                return;
            };
            let mut events = changes.iter().flat_map(|change| change.events.iter());
            may_be_due = events.any(|event| matches!(event, Event::Node { .. }))
                || feed
                    .state()
                    .cluster()
                    .is_some_and(|cluster| cluster.is_switching_encryption());
        }
    };
    context.cancel.run_until_cancelled(work).await;
}

#[cfg(test)]
mod tests {
    use EncryptionStage::{Accepting, Off, On, Sending};
    use swarm_proto::v1::StoreAction;
    use swarm_store::Store;
    use swarm_store::testing::{
        cluster, create, network, node, observe, service, task, transaction,
    };

    use super::*;

    /// The nodes a and b on a private LAN, and the network n.
    struct World(std::sync::Arc<Store>);

    impl World {
        fn new(is_new: bool, is_in_use: bool) -> Self {
            let world = Self(Store::new(State::default()));
            world.write(create(Cluster {
                encrypt_when_exposed: is_new,
                ..cluster("c")
            }));
            world.write(create(network("n", "n", "10.9.0.0/24")));
            world.write(create(service("s", "s", &["n"])));
            for id in ["a", "b"] {
                world.write(create(node(id, "192.168.0.1")));
                if is_in_use {
                    let mut task = task(&format!("t{id}"), "s", &["n"]);
                    task.node_id = id.to_owned();
                    task.status
                        .get_or_insert_default()
                        .set_state(TaskState::Assigned);
                    world.write(create(task));
                }
            }
            world
        }

        fn write(&self, action: StoreAction) {
            let _ = self
                .0
                .commit(self.0.state().index() + 1, &transaction([action]));
        }

        fn set(&self, on: bool) {
            let mut cluster = Cluster::clone(self.0.state().cluster().unwrap());
            cluster.spec.get_or_insert_default().encrypt_overlays = Some(on);
            self.write(update(cluster));
        }

        fn confirm(&self, id: &str, broken: &[&str]) {
            let state = self.0.state();
            let mut node = Node::clone(state.node(id).unwrap());
            node.description.get_or_insert_default().encryption = Some(EncryptionReport {
                applied: state.cluster().unwrap().encryption,
                unreached: broken.iter().map(|id| ((*id).to_owned(), true)).collect(),
                error: String::new(),
            });
            self.write(update(node));
        }

        /// Takes a step if one is due, and returns the network's stage.
        fn step(&self) -> EncryptionStage {
            if let Some(cluster) = advance(&self.0.state()) {
                self.write(update(cluster));
            }
            self.0.state().network("n").unwrap().encryption_stage()
        }
    }

    #[test]
    fn only_a_new_unused_cluster_encrypts_itself_when_a_public_node_joins() {
        for (is_new, is_in_use, declines, stage) in [
            (true, false, false, On),
            (true, false, true, Off),
            (true, true, false, Off),
            (false, false, false, Off),
        ] {
            let world = World::new(is_new, is_in_use);
            if declines {
                world.set(false);
            }
            assert_eq!(world.step(), Off);
            world.write(create(node("far", "198.51.100.1")));
            assert_eq!(world.step(), stage);
            assert!(advance(&world.0.state()).is_none());
        }
    }

    #[test]
    fn a_broken_path_holds_the_flip_unless_its_node_is_down() {
        let world = World::new(false, true);
        world.set(true);
        assert_eq!([world.step(), world.step()], [Accepting; 2]);
        world.confirm("a", &["b"]);
        assert!(!waits(&world.0.state())[0].blocked);
        world.confirm("b", &[]);
        assert!(waits(&world.0.state())[0].blocked);
        assert_eq!(world.step(), Accepting);
        world.write(observe("b", NodeState::Down));
        assert_eq!([world.step(), world.step()], [Sending; 2]);
        world.confirm("a", &[]);
        assert_eq!(world.step(), On);
        assert!(waits(&world.0.state())[0].text.contains("node b is down"));
        world.set(false);
        for stage in [Sending, Accepting, Off] {
            world.confirm("a", &[]);
            assert_eq!(world.step(), stage);
        }
    }

    #[test]
    fn no_unassigned_task_on_an_encrypted_overlay_fits_an_older_node() {
        let world = World::new(false, false);
        world.write(create(task("before", "s", &["n"])));
        world.set(true);
        assert_eq!(world.step(), On);
        world.write(create(task("after", "s", &["n"])));
        for id in ["before", "after"] {
            assert_eq!(
                level::to_run(world.0.state().task(id).unwrap()),
                level::REGIONS
            );
        }
    }

    #[test]
    fn a_pending_global_task_does_not_hold_the_switch() {
        let world = World::new(false, false);
        let mut pending = task("t", "s", &["n"]);
        pending.node_id = "a".to_owned();
        world.write(create(pending));
        world.set(true);
        assert_eq!(world.step(), On);
    }

    #[test]
    fn a_second_interface_is_not_taken_for_nat() {
        for (seen, is_nat) in [
            ("127.0.0.1", false),
            ("192.0.2.7", false),
            ("198.51.100.1", true),
        ] {
            let mut node = node("a", "10.0.0.1");
            node.description.get_or_insert_default().routes = vec!["192.0.2.0/24".to_owned()];
            node.status.get_or_insert_default().addr = seen.to_owned();
            assert_eq!(is_exposed(&node), is_nat, "{seen}");
        }
    }
}
