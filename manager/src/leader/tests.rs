use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{Rejection, Service, Task, TaskState};
use swarm_store::testing::{self, LocalConsensus};
use swarm_store::{Leadership, Member, MembershipError, ReadError};
use tokio::sync::watch;

use super::*;
use crate::deciding_loops;

/// Returns a clock that follows tokio's paused time.
fn test_clock() -> Clock {
    let begin = Instant::now();
    Arc::new(move || Duration::from_secs(1_000_000) + begin.elapsed())
}

fn context(consensus: Arc<dyn Consensus>) -> LoopContext {
    LoopContext {
        consensus,
        term: 1,
        node_id: "local".into(),
        clock: test_clock(),
        cancel: CancellationToken::new(),
    }
}

fn lead(consensus: &LocalConsensus, term: u64, is_leader: bool) {
    let now = consensus.leadership().borrow().clone();
    consensus.set_leadership(Leadership {
        term,
        is_leader,
        ..now
    });
}

/// Waits until the state satisfies `fact`.
async fn until(consensus: &LocalConsensus, fact: impl Fn(&State) -> bool) -> Arc<State> {
    let (state, mut watch) = consensus.store().watch();
    if fact(&state) {
        return state;
    }
    loop {
        let change = watch.next().await.unwrap();
        if fact(&change.state) {
            return change.state;
        }
    }
}

fn running(state: &State, service: &str) -> usize {
    let runs = |task: &&Arc<Task>| {
        task.state() == TaskState::Running && task.desired_state() == TaskState::Running
    };
    state.tasks_of_service(service).filter(runs).count()
}

/// Simulates the agents of all nodes. Never returns.
async fn agents(consensus: Arc<LocalConsensus>) {
    let (mut state, mut watch) = consensus.store().watch();
    loop {
        for task in state.tasks() {
            let now = task.state();
            let next = match now {
                _ if task.node_id.is_empty() || is_terminal(now) => continue,
                _ if task.desired_state() > TaskState::Running => TaskState::Shutdown,
                TaskState::Assigned => TaskState::Ready,
                TaskState::Ready if task.desired_state() == TaskState::Running => {
                    TaskState::Running
                }
                _ => continue,
            };
            consensus
                .write([testing::report(&task.id, next, 1)])
                .unwrap();
        }
        state = watch.next().await.unwrap().state;
    }
}

fn cluster_of(nodes: usize) -> Arc<LocalConsensus> {
    let consensus = LocalConsensus::new();
    consensus
        .write([testing::create(testing::cluster("c"))])
        .unwrap();
    for at in 0..nodes {
        let node = testing::node(&format!("n{at}"), "");
        consensus.write([testing::create(node)]).unwrap();
    }
    consensus
}

#[tokio::test(start_paused = true)]
async fn loops_run_in_each_term_that_is_led_and_are_joined_after_it() {
    let consensus = LocalConsensus::new();
    let (terms, mut seen) = watch::channel(0);
    let alive = Arc::new(AtomicUsize::new(0));
    let counted = alive.clone();
    let count = LeaderLoop::new("count", move |context: LoopContext| {
        let (alive, terms) = (counted.clone(), terms.clone());
        async move {
            alive.fetch_add(1, Ordering::SeqCst);
            terms.send_replace(context.term);
            context.cancel.cancelled().await;
            alive.fetch_sub(1, Ordering::SeqCst);
        }
    });
    let leader = Leader::start(
        consensus.clone(),
        "local".into(),
        test_clock(),
        vec![count.clone(), count],
    );
    seen.wait_for(|&term| term == 1).await.unwrap();
    lead(&consensus, 2, false);
    lead(&consensus, 3, true);
    seen.wait_for(|&term| term == 3).await.unwrap();
    leader.stop().await;
    assert_eq!(alive.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn loops_that_resume_within_a_term_start_behind_a_new_entry() {
    let consensus = LocalConsensus::new();
    let (starts, mut seen) = watch::channel(None);
    let report = LeaderLoop::new("report", move |context: LoopContext| {
        let starts = starts.clone();
        async move {
            starts.send_replace(Some(context.consensus.store().state().index()));
            context.cancel.cancelled().await;
            starts.send_replace(None);
        }
    });
    let leader = Leader::start(
        consensus.clone(),
        "local".into(),
        test_clock(),
        vec![report],
    );
    let first = *seen.wait_for(Option::is_some).await.unwrap();
    lead(&consensus, 1, false);
    seen.wait_for(Option::is_none).await.unwrap();
    lead(&consensus, 1, true);
    assert!(*seen.wait_for(Option::is_some).await.unwrap() > first);
    leader.stop().await;
}

#[tokio::test]
async fn a_lagging_feed_returns_the_state_difference() {
    let consensus = LocalConsensus::new();
    let context = context(consensus.clone());
    let service = testing::create(testing::service("s", "web", &[]));
    consensus.write([service]).unwrap();
    // The first round fits into the store's change history; the second exceeds it.
    for (changes, each) in [(300, 1), (50, 2000)] {
        let mut feed = Feed::new(&context);
        let before = feed.state().index();
        let name = |change, number| format!("{each}-{change}-{number}");
        for change in 0..changes {
            let made = (0..each)
                .map(|number| testing::create(testing::task(&name(change, number), "s", &[])));
            consensus.write(made).unwrap();
        }
        assert_eq!(consensus.store().watch_from(before).is_ok(), each == 1);
        let seen = feed.next(&context).await.unwrap();
        let events = seen.iter().flat_map(|change| change.events.iter());
        let seen: std::collections::BTreeSet<&str> = events.map(swarm_store::Event::id).collect();
        assert_eq!(seen.len(), changes * each);
        assert_eq!(feed.state().index(), consensus.store().state().index());
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_panics_starts_again() {
    let consensus = LocalConsensus::new();
    let (runs, mut seen) = watch::channel(0);
    let fragile = LeaderLoop::new("fragile", move |context: LoopContext| {
        let runs = runs.clone();
        async move {
            runs.send_modify(|runs| *runs += 1);
            assert!(*runs.borrow() > 2, "on purpose");
            context.cancel.cancelled().await;
        }
    });
    let leader = Leader::start(consensus, "local".into(), test_clock(), vec![fragile]);
    seen.wait_for(|&runs| runs == 3).await.unwrap();
    leader.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_service_runs_survives_a_node_and_a_change_of_leader_and_is_removed() {
    let consensus = cluster_of(3);
    let busy = tokio::spawn(agents(consensus.clone()));
    let start = || {
        Leader::start(
            consensus.clone(),
            "local".into(),
            test_clock(),
            deciding_loops(),
        )
    };
    let leader = start();
    let mut service = testing::service("s", "web", &[]);
    service.spec.as_mut().unwrap().mode = crate::test_cluster::replicated(6);
    consensus.write([testing::create(service)]).unwrap();
    until(&consensus, |state| running(state, "s") == 6).await;

    let down = swarm_proto::v1::NodeState::Down;
    consensus.write([testing::observe("n0", down)]).unwrap();
    until(&consensus, |state| {
        let on_n0 =
            |task: &&Arc<Task>| task.node_id == "n0" && task.desired_state() <= TaskState::Running;
        running(state, "s") == 6 && state.tasks().filter(on_n0).count() == 0
    })
    .await;

    lead(&consensus, 1, false);
    let state = consensus.store().state();
    let mut service = (**state.service("s").unwrap()).clone();
    service.spec.as_mut().unwrap().mode = crate::test_cluster::replicated(9);
    consensus.write([testing::update(service)]).unwrap();
    lead(&consensus, 2, true);
    until(&consensus, |state| running(state, "s") == 9).await;

    // A task fails; its successor waits for the restart delay, which tokio skips.
    let failed = consensus
        .store()
        .state()
        .tasks_of_service("s")
        .find(|t| t.node_id == "n1" && t.state() == TaskState::Running)
        .unwrap()
        .id
        .clone();
    consensus
        .write([testing::report(&failed, TaskState::Failed, 2)])
        .unwrap();
    until(&consensus, |state| running(state, "s") == 8).await;
    let begin = Instant::now();
    until(&consensus, |state| running(state, "s") == 9).await;
    assert!(begin.elapsed() >= Duration::from_secs(5));

    consensus
        .write([testing::remove(swarm_proto::v1::ObjectKind::Service, "s")])
        .unwrap();
    // The tasks of a down node stay until it returns or they are orphaned.
    until(&consensus, |state| {
        state.tasks().all(|task| task.node_id == "n0")
    })
    .await;
    leader.stop().await;
    busy.abort();
}

#[tokio::test(start_paused = true)]
async fn a_task_behind_many_unschedulable_tasks_is_placed() {
    let consensus = cluster_of(10);
    let wants = |id: &str, label: &str| {
        let mut service = testing::service(id, id, &[]);
        let spec = service.spec.as_mut().unwrap();
        spec.mode = crate::test_cluster::replicated(1);
        let placement = spec
            .task
            .as_mut()
            .unwrap()
            .placement
            .get_or_insert_default();
        placement.constraints = vec![format!("node.labels.has=={label}")];
        testing::create(service)
    };
    let never = (0..30).map(|number| wants(&format!("a{number}"), "nobody"));
    consensus.write(never.chain([wants("z", "one")])).unwrap();
    let leader = Leader::start(
        consensus.clone(),
        "local".into(),
        test_clock(),
        deciding_loops(),
    );
    let explained = |task: &Arc<Task>| task.status.as_ref().is_some_and(|s| !s.err.is_empty());
    let all_wait = |state: &State| state.tasks().filter(|task| explained(task)).count() == 31;
    let waiting = tokio::time::timeout(Duration::from_secs(60), until(&consensus, all_wait));
    let state = waiting.await.expect("each task gets a reason");
    let mut node = (**state.node("n5").unwrap()).clone();
    let annotations = node
        .spec
        .as_mut()
        .unwrap()
        .annotations
        .get_or_insert_default();
    annotations.labels.insert("has".into(), "one".into());
    consensus.write([testing::update(node)]).unwrap();
    let placed = until(&consensus, |state| {
        state.tasks_of_service("z").any(|task| task.node_id == "n5")
    });
    tokio::time::timeout(Duration::from_secs(60), placed)
        .await
        .expect("it is tried");
    leader.stop().await;
}

#[tokio::test]
async fn a_group_that_is_refused_does_not_hold_up_the_others() {
    let consensus = cluster_of(1);
    consensus
        .write([testing::create(testing::service("s", "web", &[]))])
        .unwrap();
    let context = context(consensus.clone());
    let group = |id: &str, service: &str| {
        vec![
            testing::create(testing::task(id, service, &[])),
            testing::create(testing::task(&format!("{id}b"), service, &[])),
        ]
    };
    let proposed = context
        .propose_groups(vec![group("a", "s"), group("b", "gone"), group("c", "s")])
        .await;
    assert_eq!(proposed.refused.len(), 1);
    assert!(proposed.failed.is_none());
    let ids: Vec<String> = consensus
        .store()
        .state()
        .tasks()
        .map(|t| t.id.clone())
        .collect();
    assert_eq!(ids, ["a", "ab", "c", "cb"]);
}

/// A Raft group with a hook that runs before each proposal and may reject it.
struct Intercepted<F>(Arc<LocalConsensus>, F);

#[async_trait::async_trait]
impl<F> Consensus for Intercepted<F>
where
    F: Fn(&LocalConsensus) -> Result<(), Rejection> + Send + Sync + 'static,
{
    fn store(&self) -> &Arc<swarm_store::Store> {
        self.0.store()
    }
    async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError> {
        self.1(&self.0).map_err(ProposeError::Rejected)?;
        self.0.propose(transaction).await
    }
    async fn read(&self) -> Result<Arc<State>, ReadError> {
        self.0.read().await
    }
    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership()
    }
    fn members(&self) -> Vec<Member> {
        self.0.members()
    }
    async fn members_from_leader(&self) -> Result<Vec<Member>, ReadError> {
        self.0.members_from_leader().await
    }
    async fn add_member(&self, member: Member) -> Result<(), MembershipError> {
        self.0.add_member(member).await
    }
    async fn remove_member(&self, raft_id: u64) -> Result<(), MembershipError> {
        self.0.remove_member(raft_id).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_whose_term_is_over_waits_for_its_end_and_writes_nothing() {
    let consensus = cluster_of(1);
    consensus
        .write([testing::create(testing::service("s", "web", &[]))])
        .unwrap();
    let deposed = |_: &LocalConsensus| {
        Err(Rejection {
            code: rejection::Code::StaleTerm.into(),
            ..Rejection::default()
        })
    };
    let context = context(Arc::new(Intercepted(consensus.clone(), deposed)));
    let index = consensus.store().state().index();
    let cancel = context.cancel.clone();
    let running = tokio::spawn(crate::orchestrator::run::run(context));
    tokio::time::advance(Duration::from_secs(10)).await;
    cancel.cancel();
    running.await.unwrap();
    assert_eq!(consensus.store().state().index(), index);
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_conflicts_with_a_progress_report_is_retried() {
    let consensus = cluster_of(1);
    let mut service = testing::service("s", "web", &[]);
    service.spec.as_mut().unwrap().mode = crate::test_cluster::replicated(1);
    consensus.write([testing::create(service)]).unwrap();
    let state = consensus.store().state();
    let service = state.service("s").unwrap();
    // A successor that can be started, because its predecessor has ended.
    let mut task = testing::task("t", "s", &[]);
    task.slot = 1;
    task.node_id = "n0".into();
    task.spec = service.spec.as_ref().unwrap().task.clone();
    task.spec_version = service.spec_version;
    task.desired_state = TaskState::Ready.into();
    consensus.write([testing::create(task)]).unwrap();
    consensus
        .write([testing::report("t", TaskState::Assigned, 1)])
        .unwrap();

    let progress = AtomicUsize::new(0);
    let overtaken = move |consensus: &LocalConsensus| {
        if progress.fetch_add(1, Ordering::SeqCst) == 0 {
            let report = testing::report("t", TaskState::Preparing, 2);
            consensus.write([report]).unwrap();
        }
        Ok(())
    };
    let context = context(Arc::new(Intercepted(consensus.clone(), overtaken)));
    let cancel = context.cancel.clone();
    let running = tokio::spawn(crate::orchestrator::run::run(context));
    let released = until(&consensus, |state| {
        let task = state.task("t").unwrap();
        task.desired_state() == TaskState::Running
    });
    tokio::time::timeout(Duration::from_secs(60), released)
        .await
        .expect("the successor is released");
    cancel.cancel();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_service_with_the_largest_spec_is_updated() {
    let consensus = cluster_of(1);
    let mut service = testing::service("s", "web", &[]);
    service.spec.as_mut().unwrap().mode = crate::test_cluster::replicated(1);
    let large = |letter: &str| vec![format!("A={}", letter.repeat(940 << 10))];
    crate::test_cluster::container(&mut service).env = large("a");
    consensus.write([testing::create(service)]).unwrap();
    let context = context(consensus.clone());
    let cancel = context.cancel.clone();
    let running = tokio::spawn(crate::orchestrator::run::run(context));
    let has_newest = |state: &State| {
        let newest = state.service("s").unwrap().spec_version;
        state.tasks().any(|task| task.spec_version == newest)
    };
    until(&consensus, has_newest).await;
    let service = consensus.store().state().service("s").cloned();
    let mut service = Service::clone(&service.unwrap());
    crate::test_cluster::container(&mut service).env = large("b");
    consensus.write([testing::update(service)]).unwrap();
    let updated = until(&consensus, has_newest);
    tokio::time::timeout(Duration::from_secs(60), updated)
        .await
        .expect("the update begins");
    cancel.cancel();
    running.await.unwrap();
}

proptest! {
    #[test]
    fn packed_groups_are_whole_in_order_and_under_the_limits(
        sizes in prop::collection::vec((1..6_usize, 0..200_000_usize), 0..60),
    ) {
        let groups: Vec<ActionGroup> = sizes
            .iter()
            .enumerate()
            .map(|(at, &(count, bytes))| {
                let make = |part| {
                    let mut task = testing::task(&format!("{at}-{part}"), "s", &[]);
                    task.service_id = "x".repeat(bytes / count);
                    testing::create(task)
                };
                (0..count).map(make).collect()
            })
            .collect();
        let batches = pack(groups.clone());
        prop_assert_eq!(batches.concat(), groups);
        for batch in batches {
            let actions = batch.concat();
            prop_assert!(actions.len() <= ACTIONS_MAX);
            let transaction = Transaction {
                actions,
                proposer: "x".repeat(64),
                ..Transaction::default()
            };
            prop_assert!(transaction.encoded_len() <= TRANSACTION_MAX);
        }
    }
}
