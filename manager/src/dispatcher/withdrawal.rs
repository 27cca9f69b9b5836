//! Allows a task to stop once no node sends it new traffic.
//!
//! Before a task stops, it is withdrawn: removed from DNS and load balancing on every node that
//! uses its networks. Those nodes acknowledge the change. [`Withdrawals`] decides from the state
//! and the acknowledgements which tasks may stop. A leader loop then sets the task's `withdrawn`
//! flag, and the agent stops the task. Scaling down, updating and draining all work this way. The
//! wait is limited to [`WITHDRAWAL_MAX`] plus half the cluster's allowance, and
//! excludes nodes that are Down.
//!
//! A task that was replaced while its node was down is the exception. Its wait begins when that node
//! returns, and gives other down nodes [`REJOIN_MAX`], since they know no other task of its slot.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::blocker::Blocker;
use swarm_proto::liveness::REJOIN_MAX;
use swarm_proto::task_model::Phase;
use swarm_proto::v1::{NodeState, NodeStatus, Reason, Task, TaskState};
use swarm_proto::{NetworkId, NodeId, TaskId};
use swarm_store::{Change, Event, State};
use tokio::time::Instant;

use super::PAUSE_FACTOR;
use super::assignments::{is_assigned, networks_of};
use super::liveness::Liveness;
use crate::leader::{ActionGroup, Feed, LeaderLoop, LoopContext, sleep_until};
use crate::orchestrator::view::on_lost_node;
use crate::timing::{BATCH_DELAY, WITHDRAWAL_EXPLAINED, WITHDRAWAL_MAX};

/// Maximum number of nodes listed in the warning about missing acknowledgements.
const MISSING_LOGGED: usize = 5;

/// Returns the leader loop that allows tasks to stop once nodes have taken them out of load
/// balancing.
pub(super) fn leader_loop(liveness: Liveness) -> LeaderLoop {
    LeaderLoop::new("withdrawal", move |context| run(context, liveness.clone()))
}

async fn run(context: LoopContext, liveness: Liveness) {
    let mut feed = Feed::new(&context);
    let mut waiting = Withdrawals::default();
    waiting.observe_all(feed.state(), Instant::now());
    loop {
        let begun = Instant::now();
        let limit = WITHDRAWAL_MAX + *liveness.allowance().borrow() / 2;
        let verdict = waiting.decide(
            feed.state(),
            |node| liveness.acknowledged(node),
            limit,
            begun,
        );
        let rest = BATCH_DELAY.max(begun.elapsed() * PAUSE_FACTOR);
        if !verdict.groups.is_empty() {
            let Some(proposed) = context.submit(verdict.groups).await else {
                return;
            };
            // A rejected write needs no retry here: its task has changed meanwhile, and the change
            // feed will deliver that change.
            if proposed.failed.is_some() {
                feed = Feed::new(&context);
                waiting.propose_again();
                waiting.observe_all(feed.state(), Instant::now());
                continue;
            }
        }
        tokio::select! {
            () = context.cancel.cancelled() => return,
            fed = feed.next(&context) => {
                let Some(changes) = fed else { return };
                for change in &changes {
                    waiting.observe(change, Instant::now());
                }
            }
            () = liveness.newer(), if !waiting.is_empty() => tokio::time::sleep(rest).await,
            () = sleep_until(verdict.next) => {}
        }
    }
}

/// The tasks that are being removed from load balancing, each with the state revision that nodes
/// must acknowledge before the task may stop.
#[derive(Debug, Default)]
struct Withdrawals(BTreeMap<TaskId, Withdrawal>);

#[derive(Debug)]
struct Withdrawal {
    /// `None` while the wait is put off.
    since: Option<Instant>,
    revision: u64,
    explained: bool,
    /// The version of the task for which a write was proposed.
    proposed: u64,
}

/// The actions to propose, and the time of the next pass.
#[derive(Debug, Default)]
struct Writes {
    groups: Vec<ActionGroup>,
    next: Option<Instant>,
}

impl Withdrawals {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets which writes were proposed, so that the next pass proposes them again. They may not
    /// have been committed.
    fn propose_again(&mut self) {
        self.0.values_mut().for_each(|entry| entry.proposed = 0);
    }

    fn observe(&mut self, change: &Change, now: Instant) {
        for event in change.events.iter() {
            if let Event::Task { new: Some(new), .. } = event {
                self.add(new, new.version(), now);
            }
        }
    }

    /// Tracks every task in `state` that is being removed from load balancing. The state revision
    /// at which each removal began is unknown, so the task's last write serves as an upper bound.
    fn observe_all(&mut self, state: &State, now: Instant) {
        for task in state.tasks() {
            self.add(task, task.version(), now);
        }
    }

    /// Tracks the task if it is being removed from load balancing. An existing entry keeps its
    /// start time and revision.
    fn add(&mut self, task: &Task, revision: u64, now: Instant) {
        if is_waiting(task) {
            self.0.entry(TaskId::from(&task.id)).or_insert(Withdrawal {
                since: Some(now),
                revision,
                explained: false,
                proposed: 0,
            });
        }
    }

    fn decide(
        &mut self,
        state: &State,
        acknowledged: impl Fn(&str) -> u64,
        limit: Duration,
        now: Instant,
    ) -> Writes {
        let mut verdict = Writes::default();
        let mut holders: HashMap<(NetworkId, bool), BTreeMap<NodeId, u64>> = HashMap::new();
        self.0.retain(|id, entry| {
            let Some(task) = state.task(id).filter(|task| is_waiting(task)) else {
                return false;
            };
            // Skip a task whose write is already proposed, or that is not running: only a running
            // task gets traffic, so only then does its agent wait for permission to stop it.
            if task.state() != TaskState::Running || entry.proposed == task.version() {
                return true;
            }
            let is_relieved = task.phase() == Phase::Relieved;
            if is_relieved && on_lost_node(state, task) {
                entry.since = None;
                return true;
            }
            let mut missing = BTreeSet::new();
            for network in networks_of(task) {
                let nodes = holders
                    .entry((network, is_relieved))
                    .or_insert_with_key(|it| holders_of(state, &it.0, it.1, &acknowledged));
                let late = nodes.iter().filter(|(_, seen)| **seen < entry.revision);
                missing.extend(late.map(|(node, _)| node.clone()));
            }
            let since = *entry.since.get_or_insert(now);
            let extra = if is_relieved { REJOIN_MAX } else { Duration::ZERO };
            let (explain_at, end) = (since + WITHDRAWAL_EXPLAINED, since + limit + extra);
            if missing.is_empty() || end <= now {
                if !missing.is_empty() {
                    let first: Vec<&NodeId> = missing.iter().take(MISSING_LOGGED).collect();
                    tracing::warn!(task = %id, nodes = missing.len(), ?first, "some nodes have not confirmed the task's removal from load balancing; stopping it anyway");
                }
                entry.proposed = task.version();
                verdict.groups.push(vec![update(Task {
                    withdrawn: true,
                    ..(**task).clone()
                })]);
                return true;
            }
            let next = if entry.explained { end } else { explain_at };
            if !entry.explained && explain_at <= now {
                entry.explained = true;
                verdict.groups.push(vec![update(explained(task, missing.len()))]);
            }
            let next = next.max(now);
            verdict.next = Some(verdict.next.map_or(next, |known| known.min(next)));
            true
        });
        verdict
    }
}

/// Whether the task should stop and is attached to a network, but is not yet confirmed to be out of
/// load balancing (the `withdrawn` flag).
fn is_waiting(task: &Task) -> bool {
    task.desired_state > TaskState::Running as i32
        && !task.withdrawn
        && !task.phase().is_covered()
        && !task.networks.is_empty()
        && is_assigned(task)
}

/// Returns the nodes that load-balance on a network, each with the newest assignment revision that
/// it has acknowledged.
fn holders_of(
    state: &State,
    network: &NetworkId,
    includes_down: bool,
    acknowledged: &impl Fn(&str) -> u64,
) -> BTreeMap<NodeId, u64> {
    let mut holders = BTreeMap::new();
    let tasks = state.tasks_on_network(network);
    let tasks = tasks.filter(|task| is_assigned(task));
    // Traffic to a published port may come through any node.
    let everywhere = state.ingress_network() == Some(&**network) && state.publishes();
    let nodes = state
        .nodes()
        .filter(|node| everywhere && node.ingress.is_some());
    let nodes = nodes.map(|node| node.id.as_str());
    for id in tasks.map(|task| task.node_id.as_str()).chain(nodes) {
        let status = state.node(id).and_then(|node| node.status.as_ref());
        if includes_down || status.map(NodeStatus::state) == Some(NodeState::Ready) {
            holders
                .entry(NodeId::from(id))
                .or_insert_with_key(|node| acknowledged(node));
        }
    }
    holders
}

fn explained(task: &Task, count: usize) -> Task {
    let mut task = task.clone();
    let nodes = if count == 1 { "node" } else { "nodes" };
    let message = format!("waiting for {count} {nodes} to acknowledge that the task is stopping");
    let status = task.status.get_or_insert_default();
    status.message.clone_from(&message);
    status.reason = Some(Reason {
        code: "waiting-for-acknowledgement".to_owned(),
        object: Blocker::Task(&task.id).to_string(),
        message,
        since: status.timestamp,
        diagnosis: None,
    });
    task
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{NodeState, StoreAction};
    use swarm_store::testing::{self, observe, report};

    use super::*;

    /// A cluster in which task t1 on n1 and task t2 on n2 run on one network.
    struct World {
        state: State,
        waiting: Withdrawals,
        acknowledged: HashMap<&'static str, u64>,
        now: Instant,
    }

    impl World {
        fn new() -> Self {
            let mut world = Self {
                state: State::default(),
                waiting: Withdrawals::default(),
                acknowledged: HashMap::new(),
                now: Instant::now(),
            };
            world.write([
                testing::create(testing::node("n1", "192.0.2.1")),
                testing::create(testing::node("n2", "192.0.2.2")),
                testing::create(testing::network("net", "net", "")),
                testing::create(testing::service("s", "web", &["net"])),
            ]);
            for (id, node, slot) in [("t1", "n1", 1), ("t2", "n2", 2)] {
                let task = Task {
                    node_id: node.into(),
                    slot,
                    ..testing::task(id, "s", &["net"])
                };
                world.write([testing::create(task)]);
                for state in [TaskState::Assigned, TaskState::Running] {
                    world.write([report(id, state, 1)]);
                }
            }
            world
        }

        fn write(&mut self, actions: impl IntoIterator<Item = StoreAction>) -> u64 {
            let index = self.state.index() + 1;
            let applied = self
                .state
                .apply(index, &testing::transaction(actions))
                .expect("there are no concurrent writes");
            self.state = applied.state;
            let change = Change {
                index,
                events: applied.events.into(),
                state: self.state.clone().into(),
                at: None,
                author: None,
                access: None,
            };
            self.waiting.observe(&change, self.now);
            index
        }

        /// Sets the task's desired state to shutdown, and returns the revision of that write.
        fn end(&mut self, id: &str) -> u64 {
            let task = Task {
                desired_state: TaskState::Shutdown.into(),
                ..Task::clone(self.state.task(id).unwrap())
            };
            self.write([testing::update(task)])
        }

        /// Runs one pass and applies its writes. Returns whether the task is then withdrawn.
        fn run_pass(&mut self, id: &str) -> bool {
            let known = &self.acknowledged;
            let seen = |node: &str| known.get(node).copied().unwrap_or(0);
            let verdict = self
                .waiting
                .decide(&self.state, seen, WITHDRAWAL_MAX, self.now);
            for group in verdict.groups {
                self.write(group);
            }
            self.state.task(id).unwrap().withdrawn
        }
    }

    #[test]
    fn a_task_is_stopped_when_every_node_on_its_networks_has_acknowledged() {
        let mut world = World::new();
        assert!(!world.run_pass("t1") && world.waiting.is_empty());
        let revision = world.end("t1");
        world.acknowledged = HashMap::from([("n1", revision), ("n2", revision - 1)]);
        assert!(!world.run_pass("t1"));
        world.acknowledged.insert("n2", revision);
        assert!(world.run_pass("t1"));
        assert!(!world.run_pass("t2"), "it is not to end");
        assert!(world.waiting.is_empty() || !world.run_pass("t2"));
    }

    #[test]
    fn a_node_that_is_down_is_not_waited_for() {
        let mut world = World::new();
        let revision = world.end("t1");
        world.acknowledged.insert("n1", revision);
        assert!(!world.run_pass("t1"));
        world.write([observe("n2", NodeState::Down)]);
        assert!(world.run_pass("t1"));
    }

    #[test]
    fn a_waiting_task_shows_the_reason_and_times_out() {
        let mut world = World::new();
        world.end("t1");
        assert!(!world.run_pass("t1"));
        world.now += WITHDRAWAL_EXPLAINED;
        assert!(!world.run_pass("t1"));
        let status = world.state.task("t1").unwrap().status.clone().unwrap();
        assert_eq!(
            status.message,
            "waiting for 2 nodes to acknowledge that the task is stopping"
        );
        assert_eq!(status.state(), TaskState::Running);
        world.now += WITHDRAWAL_MAX - WITHDRAWAL_EXPLAINED;
        assert!(world.run_pass("t1"));
    }

    #[test]
    fn a_new_leader_resumes_pending_withdrawals() {
        let mut world = World::new();
        let revision = world.end("t1");
        world.waiting = Withdrawals::default();
        world.waiting.observe_all(&world.state, world.now);
        assert!(!world.run_pass("t1"));
        world.acknowledged = HashMap::from([("n1", revision), ("n2", revision)]);
        assert!(world.run_pass("t1"));
    }

    #[test]
    fn tasks_that_are_not_running_need_no_withdrawal() {
        let mut world = World::new();
        world.end("t1");
        world.write([report("t1", TaskState::Shutdown, 2)]);
        assert!(!world.run_pass("t1") && world.waiting.is_empty());
        // Nothing is written for a task that never received traffic.
        let idle = Task {
            node_id: "n1".into(),
            slot: 3,
            ..testing::task("t3", "s", &["net"])
        };
        world.write([testing::create(idle)]);
        world.write([report("t3", TaskState::Assigned, 1)]);
        world.end("t3");
        world.now += WITHDRAWAL_MAX;
        assert!(!world.run_pass("t3"));
    }
}
