//! Tests of slow members: a transfer continues while it makes progress, and blocks no other member.

use std::time::Duration;

use swarm_proto::v1::NodeDescription;
use swarm_store::testing::{create, node, transaction};
use swarm_store::{Consensus, Member, MembershipError};

use crate::lab::*;

/// Returns a member at an address where nothing listens.
fn unreachable_member(lab: &Lab) -> Member {
    Member {
        raft_id: 9,
        node_id: "n9".into(),
        addr: lab.host("n9", |_| {}).addr.to_string(),
        voter: true,
        reachable: true,
        round_trip: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_learner_blocks_no_membership_change() {
    let lab = Lab::new();
    let hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let leading = hosts[lead].node().clone();
    let joiner = unreachable_member(&lab);
    let joining = tokio::spawn({
        let leading = leading.clone();
        async move { leading.add_member(joiner).await }
    });
    let known = async {
        while leading.members().iter().all(|member| member.raft_id != 9) {
            tokio::task::yield_now().await;
        }
    };
    within("the learner", known).await;
    within("leaving", hosts[(lead + 1) % 3].node().leave())
        .await
        .unwrap();
    let mut newcomer = lab.host("n4", |_| {});
    hosts[lead].enroll(&newcomer).await;
    newcomer.join(&hosts[lead]).await;
    assert!(!joining.is_finished());
    joining.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_learner_is_removed() {
    let lab = Lab::new();
    let hosts = lab
        .cluster(1, |config| config.stall = Duration::from_millis(300))
        .await;
    let refused = within(
        "giving up",
        hosts[0].node().add_member(unreachable_member(&lab)),
    )
    .await;
    assert!(
        matches!(refused, Err(MembershipError::Failed(_))),
        "{refused:?}"
    );
    assert_eq!(hosts[0].node().members().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_snapshot_transfer_succeeds_while_it_makes_progress() {
    let configure = |config: &mut swarm_raft::RaftConfig| {
        often_snapshots(config);
        config.stall = Duration::from_secs(3);
    };
    let lab = Lab::new();
    let hosts = lab.cluster(1, configure).await;
    for number in 0..120 {
        let mut large = node(&format!("w{number}"), "");
        large.description = Some(NodeDescription {
            hostname: "x".repeat(100_000),
            ..NodeDescription::default()
        });
        let made = transaction([create(large)]);
        hosts[0].node().propose(made).await.unwrap();
    }
    let mut newcomer = lab.host("n2", configure);
    hosts[0].enroll(&newcomer).await;
    newcomer.cable.narrow(2 << 20);
    let begun = std::time::Instant::now();
    newcomer.join(&hosts[0]).await;
    assert!(
        begun.elapsed() > Duration::from_secs(3),
        "{:?}",
        begun.elapsed()
    );
    assert_eq!(newcomer.node().store().state().nodes().count(), 122);
}
