//! Tests that a former manager cannot disrupt the group with its old certificate.

use std::collections::BTreeSet;

use swarm_identity::Identity;
use swarm_proto::v1::raft_client::RaftClient;
use swarm_proto::v1::{RaftMessage, SnapshotChunk};
use swarm_raft::RaftNode;
use swarm_store::Consensus;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::lab::*;

/// A term that no election has reached.
const TERM: u64 = 1000;

/// Encodes an openraft message like `swarm-raft` does: a format version, then postcard.
fn encoded(message: &impl serde::Serialize) -> Vec<u8> {
    [vec![1], postcard::to_vec(message).unwrap()].concat()
}

/// Sends the member `to` every kind of message that could establish `me` as leader.
async fn usurp(
    client: &mut RaftClient<Channel>,
    to: u64,
    me: u64,
) -> Vec<(&'static str, Result<(), Status>)> {
    let message = |body: Vec<u8>| RaftMessage {
        to,
        from: me,
        cluster_id: "c1".into(),
        body: body.into(),
        ..RaftMessage::default()
    };
    let leads = ((TERM, Some(me)), true);
    let stands = ((TERM, Some(me)), false);
    let (nothing, no_entries) = (None::<u64>, Vec::<u64>::new());
    let newest = Some((TERM, 1_000_000_u64));
    let append = message(encoded(&(leads, nothing, no_entries, nothing)));
    let vote = message(encoded(&(stands, newest, true)));
    let transfer = message(encoded(&(leads, me, newest)));
    let snapshot = SnapshotChunk {
        header: Some(message(encoded(&(leads, nothing)))),
        ..SnapshotChunk::default()
    };
    vec![
        ("append", client.append_entries(append).await.map(drop)),
        ("vote", client.vote(vote.clone()).await.map(drop)),
        ("pre-vote", client.pre_vote(vote).await.map(drop)),
        ("transfer", client.transfer_leader(transfer).await.map(drop)),
        (
            "snapshot",
            client
                .install_snapshot(futures::stream::iter([snapshot]))
                .await
                .map(drop),
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_manager_with_a_higher_term_cannot_disrupt_the_group() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(4, |_| {}).await;
    let lead = leader(&hosts).await;
    let away = (lead + 1) % 4;
    let (id, raft_id) = (hosts[away].id(), hosts[away].node().raft_id());
    let old = hosts[away].identity.material();
    demote(hosts[lead].node(), &id, raft_id).await;
    hosts[away].stop().await;
    let index = hosts[lead].node().propose(numbered(0)).await.unwrap();
    let before = hosts[lead].node().leadership().borrow().clone();
    let identity = Identity::new(old).unwrap();
    for host in hosts.iter().filter(|host| host.running.is_some()) {
        host.has_applied(index).await;
        let mut client = RaftClient::new(identity.channel(&host.addr.to_string()).unwrap());
        for (what, response) in usurp(&mut client, host.node().raft_id(), raft_id).await {
            let code = response.map_err(|status| status.code());
            assert_eq!(code, Err(Code::PermissionDenied), "{what}");
        }
    }
    let written = hosts[lead].node().propose(numbered(1)).await.unwrap();
    for host in hosts.iter().filter(|host| host.running.is_some()) {
        host.has_applied(written).await;
        assert_eq!(
            networks(host.node()),
            BTreeSet::from(["net0".into(), "net1".into()])
        );
        assert_eq!(host.node().leadership().borrow().term, before.term);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_demoted_manager_loses_its_open_stream() {
    let lab = Lab::new();
    let hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let (former, receiver) = (&hosts[(lead + 1) % 3], &hosts[(lead + 2) % 3]);
    let raft_id = former.node().raft_id();
    let heartbeat = |term: u64, number| {
        let (leads, nothing) = (((term, Some(raft_id)), true), None::<u64>);
        RaftMessage {
            to: receiver.node().raft_id(),
            from: raft_id,
            cluster_id: "c1".into(),
            body: encoded(&(leads, nothing, Vec::<u64>::new(), nothing)).into(),
            number,
            ..RaftMessage::default()
        }
    };
    let identity = Identity::new(former.identity.material()).unwrap();
    let mut client = RaftClient::new(identity.channel(&receiver.addr.to_string()).unwrap());
    let unary = client.append_entries(heartbeat(0, 0)).await.unwrap();
    assert!(unary.get_ref().accepts_stream);
    let (requests, outgoing) = futures::channel::mpsc::unbounded();
    let mut responses = client.append_stream(outgoing).await.unwrap().into_inner();
    requests.unbounded_send(heartbeat(0, 7)).unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().number, 7);

    demote(hosts[lead].node(), &former.id(), raft_id).await;
    let index = hosts[lead].node().propose(numbered(0)).await.unwrap();
    receiver.has_applied(index).await;
    requests.unbounded_send(heartbeat(TERM, 8)).unwrap();
    let refusal = responses.message().await.unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    assert!(receiver.node().leadership().borrow().term < TERM);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_replica_accepts_a_leader_that_it_knows_as_a_worker() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(4, |_| {}).await;
    let lead = leader(&hosts).await;
    let (again, late) = ((lead + 1) % 4, (lead + 2) % 4);
    let (id, raft_id) = (hosts[again].id(), hosts[again].node().raft_id());
    let leading = hosts[lead].node().clone();
    demote(&leading, &id, raft_id).await;
    hosts[late]
        .has_applied(leading.store().state().index())
        .await;
    hosts[late].stop().await;

    hosts[again].stop().await;
    hosts[again].dir = tempfile::tempdir().unwrap();
    hosts[again].certify(promote(&leading, &id).await);
    let remotes = vec![hosts[lead].addr.to_string()];
    let joining = RaftNode::join(hosts[again].config(), remotes);
    hosts[again].run(joining).await.unwrap();
    within("joining", hosts[again].node().joined())
        .await
        .unwrap();
    drop(leading);

    // Remove one of the other two members and stop the other. The new leader then needs the lagging
    // member for its quorum.
    let lead = leader(&hosts).await;
    let others = (0..4).filter(|&host| host != again && host != late);
    let (stays, goes) = match others.collect::<Vec<_>>()[..] {
        [one, two] if one == lead => (one, two),
        [one, two] => (two, one),
        _ => unreachable!(),
    };
    let gone = hosts[goes].node().raft_id();
    within("leaving", hosts[lead].node().remove_member(gone))
        .await
        .unwrap();
    hosts[goes].stop().await;
    hosts[stays].stop().await;
    hosts[late].start().await.unwrap();
    let leading = hosts[again].node().clone();
    let index = within("writing", leading.propose(numbered(1)))
        .await
        .unwrap();
    hosts[late].has_applied(index).await;
}
