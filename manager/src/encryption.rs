//! Moves the overlays to the stage that the cluster's encryption setting asks for.
//!
//! The leader takes one step when every node that uses an overlay has confirmed the last one. The
//! step that changes the sending path also waits until the nodes have probed that path. Stage and
//! confirmations are in the state, so a new leader continues where the last one stopped.
//!
//! A node without an overlay may get a task later. So before the traffic moves to WireGuard, every
//! node also completes a handshake with one of the relays in the relay table.
//!
//! If an upgraded cluster has no setting, the leader turns it on.

use swarm_proto::actions::update;
use swarm_proto::level::Gate;
use swarm_proto::task_model::is_live;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{
    Cluster, Departure, EncryptionReport, EncryptionStage, EncryptionWait, Node, NodeAvailability,
    NodeState, Task, TaskState,
};
use swarm_store::{Event, State};

use crate::leader::{Feed, LoopContext};
use crate::reachability::is_masqueraded;
use crate::timing::RETRY;

/// Maximum number of reasons that [`waits`] returns.
const WAITS_MAX: usize = 16;

/// Whether the setting applies to the network with this ID.
fn follows_setting(state: &State, id: &str) -> bool {
    state
        .network(id)
        .is_some_and(|network| network.follows_cluster_encryption())
}

/// Whether a task may have a container on an overlay that follows the setting.
fn is_on_overlay(state: &State, task: &Task) -> bool {
    let mut attachments = task.networks.iter();
    task.state() >= TaskState::Assigned
        && !is_terminal(task.state())
        && attachments.any(|attachment| follows_setting(state, &attachment.network_id))
}

/// Whether a node serves published ports through an ingress network that follows the setting.
fn serves_ingress(state: &State, node: &Node) -> bool {
    state.publishes()
        && node
            .ingress
            .as_ref()
            .is_some_and(|attachment| follows_setting(state, &attachment.network_id))
}

/// Whether a node is on an overlay that follows the setting.
fn uses_overlay(state: &State, node: &Node) -> bool {
    serves_ingress(state, node)
        || state
            .tasks_on_node(&node.id)
            .any(|task| is_on_overlay(state, task))
}

/// Whether a node is down, but may still serve requests through an overlay.
///
/// Every node serves the published ports. They count only if `swarmd` has announced that it stops
/// while its host stays up; otherwise every failed host would prevent a switch.
fn may_serve_while_down(state: &State, node: &Node) -> bool {
    let has_live_task = || {
        state
            .tasks_on_node(&node.id)
            .any(|task| is_live(task) && is_on_overlay(state, task))
    };
    node.state() == NodeState::Down
        && match node.departure() {
            Departure::Shutdown => false,
            Departure::Restart => has_live_task() || serves_ingress(state, node),
            Departure::None => has_live_task(),
        }
}

/// Explains that a switch would cut off a node for which [`may_serve_while_down`] holds.
fn cut_off_text(node: &Node) -> String {
    let name = node.hostname();
    format!(
        "node {name} is down, and the switch would cut off any container or published port that still serves there: bring that node back, or power it off and run `swarm node rm {name}`"
    )
}

/// Returns the last stage that a node has reported.
fn reported_stage(node: &Node) -> Option<EncryptionStage> {
    let report = node.description.as_ref()?.encryption.as_ref()?;
    Some(report.applied?.stage())
}

/// Returns the nodes that a new switch to the setting `on` would cut off, each as a message.
///
/// Returns none for a change that turns back a switch which is unfinished or has left a node behind.
pub(crate) fn obstacles(state: &State, on: bool) -> Vec<String> {
    let Some(cluster) = state.cluster() else {
        return Vec::new();
    };
    let goal = if on {
        EncryptionStage::On
    } else {
        EncryptionStage::Off
    };
    if cluster.encryption_goal() == goal
        || cluster.is_switching_encryption()
        || waits(state).iter().any(|wait| wait.blocked)
    {
        return Vec::new();
    }
    state
        .nodes()
        .filter(|node| may_serve_while_down(state, node) && reported_stage(node) != Some(goal))
        .map(|node| cut_off_text(node))
        .take(WAITS_MAX)
        .collect()
}

/// Returns why the leader does not turn an absent setting on yet.
///
/// An upgrade replaces a node's WireGuard helper, which pauses its tunnels, so the switch follows
/// the upgrade. It would also cut off a container that serves while its `swarmd` is down.
#[must_use]
pub fn waits_for_default(state: &State) -> Vec<EncryptionWait> {
    if state
        .cluster()
        .is_none_or(|cluster| cluster.encrypt_overlays().is_some())
    {
        return Vec::new();
    }
    let wait_for = |node: &Node| {
        let name = node.hostname();
        let is_down = node.state() == NodeState::Down;
        let is_outdated = if is_down {
            node.is_too_old()
        } else {
            node.lacks(Gate::DefaultEncryption)
        };
        if is_outdated {
            Some(EncryptionWait {
                text: format!("node {name} has not finished its upgrade"),
                blocked: false,
            })
        } else if may_serve_while_down(state, node) {
            Some(EncryptionWait {
                text: cut_off_text(node),
                blocked: true,
            })
        } else {
            None
        }
    };
    let waits = state.nodes().filter_map(|node| wait_for(node));
    waits.take(WAITS_MAX).collect()
}

/// Whether a step waits for this node. One that is down gets the current stage when it returns.
fn takes_part(state: &State, node: &Node) -> bool {
    node.state() != NodeState::Down && (uses_overlay(state, node) || tests_relays(state, node))
}

/// Whether a node must show that it reaches a relay before the next step.
fn tests_relays(state: &State, node: &Node) -> bool {
    let is_due = state.cluster().is_some_and(|cluster| {
        cluster.encryption_stage() == EncryptionStage::Accepting
            && cluster.encryption_goal() == EncryptionStage::On
    });
    let has_relay_table = node.description.as_ref().is_some_and(|known| {
        Gate::DefaultEncryption.is_open(known.feature_level)
            && !known.tunnel_key.is_empty()
            && !known.data_path_addr.is_empty()
    });
    let gets_tasks = node.availability() != NodeAvailability::Drain;
    is_due && has_relay_table && gets_tasks
}

/// Whether a node has gone down after it has found its WireGuard port blocked.
fn is_down_and_blocked(state: &State, cluster: &Cluster, node: &Node) -> bool {
    let is_blocked = |report: &EncryptionReport| report.unreached.values().any(|broken| *broken);
    node.state() == NodeState::Down
        && tests_relays(state, node)
        && confirmation(cluster, node).is_some_and(is_blocked)
}

/// Whether a node has gone down before it accepted the new path, and may still serve on the old one.
fn has_missed_first_step(state: &State, cluster: &Cluster, node: &Node) -> bool {
    let origin = match cluster.encryption_goal() {
        EncryptionStage::On => EncryptionStage::Off,
        _ => EncryptionStage::On,
    };
    reported_stage(node).unwrap_or(EncryptionStage::Off) == origin
        && may_serve_while_down(state, node)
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
    let port = cluster.overlay_port();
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
        .filter(|node| flips && has_missed_first_step(state, cluster, node))
    {
        blocked.push(cut_off_text(node));
    }
    for node in state
        .nodes()
        .filter(|node| is_down_and_blocked(state, cluster, node))
    {
        let name = node.hostname();
        blocked.push(format!("node {name} is down, and UDP port {port} was blocked there: open that port and bring the node back, or drain it"));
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

/// Returns the cluster object after the next step, if one is due.
fn advance(state: &State) -> Option<Cluster> {
    let old = state.cluster().filter(|cluster| !cluster.gathering)?;
    let is_due = match old.encrypt_overlays() {
        None => waits_for_default(state).is_empty(),
        Some(_) => old.is_switching_encryption() && waits(state).is_empty(),
    };
    if !is_due {
        return None;
    }
    // No admin watches the switch of a cluster without a setting, so that one is always probed.
    let needs_probes = old.encrypt_overlays().is_none();
    let is_idle = !needs_probes && !state.nodes().any(|node| uses_overlay(state, node));
    let mut new = Cluster::clone(old);
    let spec = new.spec.get_or_insert_default();
    spec.encrypt_overlays.get_or_insert(true);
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
                || feed.state().cluster().is_some_and(|cluster| {
                    cluster.encrypt_overlays().is_none() || cluster.is_switching_encryption()
                });
        }
    };
    context.cancel.run_until_cancelled(work).await;
}

#[cfg(test)]
mod tests {
    use EncryptionStage::{Accepting, Off, On, Sending};
    use swarm_proto::level;
    use swarm_proto::v1::{PortConfig, StoreAction};
    use swarm_store::Store;
    use swarm_store::testing::{
        cluster, create, network, node, observe, service, task, transaction,
    };

    use super::*;

    /// The nodes a and b on a private LAN, and the network n.
    struct World(std::sync::Arc<Store>);

    impl World {
        fn new(is_in_use: bool) -> Self {
            let world = Self(Store::new(State::default()));
            world.write(create(cluster("c")));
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

        fn report_level(&self, id: &str, level: u32) {
            let mut node = Node::clone(self.0.state().node(id).unwrap());
            node.description.get_or_insert_default().feature_level = level;
            self.write(update(node));
        }

        fn go_down(&self, id: &str, departure: Departure) {
            let mut node = Node::clone(self.0.state().node(id).unwrap());
            node.description
                .get_or_insert_default()
                .set_departure(departure);
            self.write(update(node));
            self.write(observe(id, NodeState::Down));
        }

        /// Completes a switch with the nodes that are up.
        fn switch(&self, on: bool) {
            self.set(on);
            for _ in 0..3 {
                self.step();
                for node in self.0.state().nodes() {
                    if node.state() != NodeState::Down {
                        self.confirm(&node.id, &[]);
                    }
                }
            }
        }

        fn refuses(&self, on: bool) -> bool {
            !obstacles(&self.0.state(), on).is_empty()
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
    fn a_cluster_without_a_setting_switches_once_all_nodes_are_upgraded() {
        let world = World::new(true);
        world.report_level("a", level::LEVEL);
        world.report_level("b", level::PREVIOUS);
        assert_eq!(world.step(), Off);
        let waits = waits_for_default(&world.0.state());
        assert_eq!(waits[0].text, "node b has not finished its upgrade");
        world.report_level("b", level::LEVEL);
        assert_eq!([world.step(), world.step()], [Accepting; 2]);
        for stage in [Sending, On] {
            world.confirm("a", &[]);
            world.confirm("b", &[]);
            assert_eq!(world.step(), stage);
        }
    }

    #[test]
    fn a_cluster_without_a_setting_waits_for_the_probes_of_its_idle_nodes() {
        let world = World::new(false);
        for id in ["a", "b"] {
            let mut node = Node::clone(world.0.state().node(id).unwrap());
            let described = node.description.get_or_insert_default();
            described.feature_level = level::LEVEL;
            described.tunnel_key = id.as_bytes().to_vec().into();
            described.data_path_addr = "192.168.0.1".to_owned();
            world.write(update(node));
        }
        assert_eq!([world.step(), world.step()], [Accepting; 2]);
        world.confirm("a", &[]);
        world.confirm("b", &["a"]);
        assert_eq!(world.step(), Accepting);
        assert!(
            waits(&world.0.state())[0]
                .text
                .starts_with("b does not reach a")
        );
        world.write(observe("b", NodeState::Down));
        assert_eq!(world.step(), Accepting);
        world.write(observe("b", NodeState::Ready));
        world.confirm("b", &[]);
        assert_eq!(world.step(), On);
    }

    #[test]
    fn the_choice_of_an_admin_stays() {
        let world = World::new(true);
        world.set(false);
        assert!(advance(&world.0.state()).is_none());
    }

    #[test]
    fn a_down_node_holds_the_default_back_only_while_a_task_there_may_serve() {
        let world = World::new(true);
        world.report_level("b", level::PREVIOUS);
        world.write(observe("b", NodeState::Down));
        let set_desired = |desired| {
            let mut task = Task::clone(world.0.state().task("tb").unwrap());
            task.set_desired_state(desired);
            world.write(update(task));
        };
        set_desired(TaskState::Running);
        assert_eq!(world.step(), Off);
        assert!(waits_for_default(&world.0.state())[0].blocked);
        set_desired(TaskState::Shutdown);
        assert_eq!(world.step(), Accepting);
    }

    #[test]
    fn a_switch_is_refused_while_a_task_on_a_down_node_may_serve() {
        for on in [true, false] {
            for (is_in_use, departure, is_refused) in [
                (true, Departure::None, true),
                (true, Departure::Restart, true),
                (true, Departure::Shutdown, false),
                (false, Departure::Restart, false),
            ] {
                let world = World::new(is_in_use);
                world.switch(!on);
                world.go_down("b", departure);
                assert_eq!(world.refuses(on), is_refused, "{on} {departure:?}");
                assert!(!world.refuses(!on));
            }
        }
    }

    #[test]
    fn published_ports_prevent_a_switch_only_if_the_host_is_known_to_be_up() {
        for (departure, is_refused) in [
            (Departure::Restart, true),
            (Departure::None, false),
            (Departure::Shutdown, false),
        ] {
            let world = World::new(false);
            let mut ingress = network("i", "ingress", "10.8.0.0/24");
            ingress.spec.get_or_insert_default().ingress = true;
            world.write(create(ingress));
            let mut web = service("web", "web", &[]);
            let spec = web.spec.get_or_insert_default();
            spec.endpoint.get_or_insert_default().ports = vec![PortConfig {
                target_port: 80,
                published_port: 8080,
                ..PortConfig::default()
            }];
            world.write(create(web));
            world.go_down("b", departure);
            assert_eq!(world.refuses(true), is_refused, "{departure:?}");
        }
    }

    #[test]
    fn a_node_that_misses_the_first_step_holds_the_switch_which_can_be_turned_back() {
        for (on, held, origin) in [(true, Accepting, Off), (false, Sending, On)] {
            let world = World::new(true);
            world.switch(!on);
            world.set(on);
            world.step();
            world.confirm("a", &[]);
            world.go_down("b", Departure::Restart);
            assert_eq!(world.step(), held);
            assert!(waits(&world.0.state())[0].text.contains("swarm node rm b"));
            assert!(!world.refuses(!on));
            world.set(!on);
            assert_eq!(world.step(), origin);
        }
    }

    #[test]
    fn a_switch_that_has_left_a_node_behind_can_be_turned_back() {
        let world = World::new(true);
        world.set(true);
        world.step();
        world.confirm("a", &[]);
        world.confirm("b", &[]);
        world.go_down("b", Departure::Restart);
        world.switch(true);
        assert_eq!(world.step(), On);
        assert!(!world.refuses(false));
        world.switch(false);
        assert_eq!(world.step(), Off);
    }

    #[test]
    fn a_broken_path_holds_the_flip_unless_its_node_is_down() {
        let world = World::new(true);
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
    fn a_pending_global_task_does_not_hold_the_switch() {
        let world = World::new(false);
        let mut pending = task("t", "s", &["n"]);
        pending.node_id = "a".to_owned();
        world.write(create(pending));
        world.set(true);
        assert_eq!(world.step(), On);
    }
}
