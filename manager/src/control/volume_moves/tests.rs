//! Tests of the API together with the leader's loops. Time is paused, so only a timer advances it.

use std::time::Duration;

use swarm_proto::v1::{TaskState, VolumeScope};
use swarm_store::Consensus as _;
use swarm_store::testing::{self, LocalConsensus};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::clock::Clock;
use crate::dry_run::healthy_agent;
use crate::leader::Leader;
use crate::orchestrator::view::is_live;
use crate::test_cluster::TestCluster;
use crate::test_cluster::volumes::mounts;
use crate::timing::MOVE_STALL_MAX;

/// Starts a manager whose service "db" runs on n0 with the volume "data". n2 has that name too.
fn start() -> (Arc<LocalConsensus>, Control, Leader) {
    let mut world = TestCluster::with_volumes(3);
    world.service("db", 1, mounts(&["data"]));
    world.settle_volumes();
    world.add_volume("data", "n2", VolumeScope::Local);
    let consensus = LocalConsensus::with_state(world.state().clone());
    let clock: Clock = Arc::new(|| Duration::from_secs(1_000_000));
    let control = Control::new(
        consensus.clone(),
        "local".into(),
        clock.clone(),
        CancellationToken::new(),
        swarm_disk::Threads::CallerRuntime,
    );
    let leader = Leader::start(
        consensus.clone(),
        "local".into(),
        clock,
        crate::deciding_loops(),
    );
    (consensus, control, leader)
}

fn request(name: &str, from: &str, target: &str) -> MoveVolumeRequest {
    let mut request = MoveVolumeRequest::default();
    let volume = request.volume.insert(Default::default());
    (volume.r#ref, volume.node, request.target) = (name.into(), from.into(), target.into());
    request
}

async fn send(control: &Control, id: &str, attempt: u64, update: Update) -> Result<(), Code> {
    let request = MoveUpdate {
        id: id.to_owned(),
        attempt,
        update: Some(update),
    };
    let sent = control.update_move("n1", request).await;
    sent.map(drop).map_err(|status| status.code())
}

/// Plays the agents until `is_done`.
async fn run_until(consensus: &LocalConsensus, is_done: impl Fn(&State) -> bool) {
    loop {
        let (state, mut watch) = consensus.store().watch();
        if is_done(&state) {
            return;
        }
        for task in state.tasks() {
            if let Some(next) = healthy_agent(task) {
                consensus
                    .write([testing::report(&task.id, next, 1)])
                    .unwrap();
            }
        }
        let changed = tokio::time::timeout(2 * MOVE_STALL_MAX, watch.next());
        changed.await.unwrap().unwrap();
    }
}

fn is_finishing(state: &State) -> bool {
    state
        .volume_moves()
        .any(|one| one.phase() == MovePhase::Finishing)
}

fn runs_on(state: &State, node: &str) -> bool {
    state
        .tasks_on_node(node)
        .any(|task| is_live(task) && task.state() == TaskState::Running)
}

#[tokio::test(start_paused = true)]
async fn a_move_survives_a_stall_and_then_completes_without_waiting_for_a_timer() {
    let (consensus, control, leader) = start();
    let id = control
        .start_move(request("data", "n0", "n1"))
        .await
        .unwrap()
        .id;
    let again = control.start_move(request("data", "n0", "n1")).await;
    assert_eq!(again.unwrap().id, id);
    let watch = control.watch_move(Request::new(MoveRequest { id: id.clone() }));
    let watch = watch.await.unwrap().into_inner();

    let begun = Instant::now();
    send(&control, &id, 0, Update::CaughtUp(true))
        .await
        .unwrap();
    run_until(&consensus, is_finishing).await;
    run_until(&consensus, |state| runs_on(state, "n0")).await;
    assert!(begun.elapsed() >= MOVE_STALL_MAX);
    let late = send(&control, &id, 0, Update::Verified(true)).await;
    assert_eq!(late, Err(Code::Aborted));

    let begun = Instant::now();
    send(&control, &id, 1, Update::CaughtUp(true))
        .await
        .unwrap();
    run_until(&consensus, is_finishing).await;
    send(&control, &id, 1, Update::Verified(true))
        .await
        .unwrap();
    run_until(&consensus, |state| runs_on(state, "n1")).await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    let phases: Vec<_> = watch.map(|moving| moving.unwrap().phase()).collect().await;
    assert_eq!(phases, [MovePhase::Copying, MovePhase::Complete]);
    leader.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_bad_request_changes_nothing() {
    let (consensus, control, leader) = start();
    for (request, code, fragment) in [
        (request("data", "", "n1"), Code::InvalidArgument, "--from"),
        (request("data", "n1", "n0"), Code::NotFound, "on node n1"),
        (request("other", "", "n1"), Code::NotFound, "other"),
        (request("data", "n0", "n9"), Code::NotFound, "n9"),
        (
            request("data", "n0", "n2"),
            Code::FailedPrecondition,
            "overwrites",
        ),
    ] {
        let status = control.start_move(request).await.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
        assert!(status.message().contains(fragment), "{status}");
    }
    assert_eq!(consensus.store().state().volume_moves().count(), 0);
    leader.stop().await;
}
