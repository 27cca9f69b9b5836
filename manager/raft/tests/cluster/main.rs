//! Tests of whole Raft groups over real TCP and mutual TLS (see [`lab`]).

mod distance;
mod former;
mod lab;
mod slow_members;

use std::collections::BTreeSet;
use std::time::Instant;

use lab::*;
use swarm_identity::Identity;
use swarm_proto::NodeId;
use swarm_proto::defaults::TRANSACTION_MAX;
use swarm_proto::v1::raft_client::RaftClient;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{JoinRequest, Node, NodeRole, RaftMessage, ReadIndexRequest, Transaction};
use swarm_raft::{RaftConfig, RaftNode, StartError};
use swarm_store::testing::{create, node, transaction, update};
use swarm_store::{Consensus, Member, MembershipError, ProposeError};
use tokio::sync::watch;

#[tokio::test(flavor = "multi_thread")]
async fn one_manager_keeps_its_state_over_restarts() {
    let lab = Lab::new();
    let mut host = lab.host("n1", often_snapshots);
    host.bootstrap().await;
    assert_eq!(host.node().raft_id(), 1);
    let mut expected = BTreeSet::new();
    for round in 0..3 {
        leads(host.node()).await;
        for number in round * 60..(round + 1) * 60 {
            host.node().propose(numbered(number)).await.unwrap();
            expected.insert(format!("net{number}"));
        }
        if round == 1 {
            host.kill()
        } else {
            host.stop().await
        }
        host.start().await.unwrap();
        let state = within("reading", host.node().read()).await.unwrap();
        assert_eq!(state.networks().count(), expected.len());
        assert_eq!(networks(host.node()), expected);
    }
    assert_eq!(snapshots(&host), 1);
    assert_eq!(blobs(host.dir.path()), 0);
    let status = host
        .node()
        .store()
        .state()
        .node("n1")
        .unwrap()
        .manager_status
        .clone();
    assert_eq!(status.unwrap().raft_id, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_and_join_refuse_a_directory_in_use_and_start_an_empty_one() {
    let lab = Lab::new();
    let mut host = lab.host("n1", |_| {});
    assert!(matches!(host.start().await, Err(StartError::Empty(_))));
    host.bootstrap().await;
    host.stop().await;
    let again = RaftNode::bootstrap(host.config(), transaction([])).await;
    assert!(matches!(again, Err(StartError::NotEmpty(_))));
    let again = RaftNode::join(host.config(), vec!["127.0.0.1:1".into()]).await;
    assert!(matches!(again, Err(StartError::NotEmpty(_))));

    let mut other = lab.host("n2", |_| {});
    std::mem::swap(&mut other.dir, &mut host.dir);
    other.key = host.key.clone();
    assert!(matches!(
        other.start().await,
        Err(StartError::Foreign { .. })
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_keeps_the_manager_from_starting() {
    let lab = Lab::new();
    let mut host = lab.host("n1", often_snapshots);
    host.bootstrap().await;
    for number in 0..100 {
        host.node().propose(numbered(number)).await.unwrap();
    }
    host.stop().await;
    let dir = host.dir.path().join("raft/snapshots");
    let file = std::fs::read_dir(dir)
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let whole = std::fs::read(&file).unwrap();
    let mut damaged = whole.clone();
    damaged[whole.len() / 2] ^= 0x10;
    std::fs::write(&file, damaged).unwrap();
    let error = host.start().await.unwrap_err().to_string();
    assert!(error.contains(file.to_str().unwrap()), "{error}");

    // A missing snapshot is an error too.
    std::fs::remove_file(&file).unwrap();
    let error = host.start().await.unwrap_err().to_string();
    assert!(error.contains("missing"), "{error}");

    std::fs::write(&file, whole).unwrap();
    host.start().await.unwrap();
    within("reading", host.node().read()).await.unwrap();
    assert_eq!(networks(host.node()).len(), 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_the_death_of_leaders() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let mut acknowledged = BTreeSet::new();
    for round in 0..3 {
        let dead = leader(&hosts).await;
        let survivor = hosts[(dead + 1) % 3].node().clone();
        let writes = (round * 40..(round + 1) * 40).map(|number| {
            let survivor = survivor.clone();
            async move { (number, survivor.propose(numbered(number)).await) }
        });
        let writing = tokio::spawn(futures::future::join_all(writes));
        hosts[dead].kill();
        for (number, result) in within("writing", writing).await.unwrap() {
            match result {
                Ok(_) => drop(acknowledged.insert(format!("net{number}"))),
                // The write went to the killed leader, so its outcome is unknown.
                Err(ProposeError::Unknown(_)) => {}
                Err(error) => panic!("write {number}: {error}"),
            }
        }
        let index = within("writing", survivor.propose(numbered(1000 + round)))
            .await
            .unwrap();
        acknowledged.insert(format!("net{}", 1000 + round));
        hosts[dead].start().await.unwrap();
        for host in &hosts {
            host.has_applied(index).await;
            let lost: Vec<_> = acknowledged
                .difference(&networks(host.node()))
                .cloned()
                .collect();
            assert!(lost.is_empty(), "{lost:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_forward_and_read_what_the_leader_has_committed() {
    let lab = Lab::new();
    let hosts = lab.cluster(3, |_| {}).await;
    let leader = leader(&hosts).await;
    let (leader, follower) = (hosts[leader].node(), hosts[(leader + 1) % 3].node());
    assert!(!follower.leadership().borrow().is_leader);

    for number in 0..50 {
        let index = leader.propose(numbered(number)).await.unwrap();
        let state = follower.read().await.unwrap();
        assert!(state.index() >= index && state.network(&format!("net{number}")).is_some());
    }
    let index = follower.propose(numbered(50)).await.unwrap();
    assert!(leader.read().await.unwrap().index() >= index);

    for node in [leader, follower] {
        match node.propose(numbered(7)).await {
            Err(ProposeError::Rejected(rejection)) => {
                assert_eq!(
                    rejection.code(),
                    Code::AlreadyExists,
                    "{}",
                    rejection.message
                );
            }
            other => panic!("{other:?}"),
        }
        let huge = Transaction {
            proposer: "x".repeat(TRANSACTION_MAX),
            ..transaction([])
        };
        let result = node.propose(huge).await;
        assert!(
            matches!(result, Err(ProposeError::TooLarge { .. })),
            "{result:?}"
        );
    }
    let largest = Transaction {
        proposer: "x".repeat(TRANSACTION_MAX - 1000),
        ..transaction([])
    };
    follower.propose(largest).await.unwrap();
    // Reachability changes with time and raises no event, so poll.
    let all_in = |members: &[Member]| members.iter().all(|one| one.voter && one.reachable);
    let reachable = async {
        while !all_in(&leader.members()) {
            tokio::task::yield_now().await;
        }
    };
    within("reaching all members", reachable).await;
    assert_eq!(leader.members().len(), 3);
    assert!(hosts.iter().all(|host| blobs(host.dir.path()) == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_writes_do_not_wait_for_a_hung_leader() {
    let lab = Lab::new();
    let hosts = lab.cluster(3, |_| {}).await;
    let at = leader(&hosts).await;
    let follower = hosts[(at + 1) % 3].node();
    follower.propose(numbered(0)).await.unwrap();
    follower.read().await.unwrap();
    let addr = hosts[at].addr.to_string();
    let mut waits = RaftClient::new(hosts[(at + 1) % 3].identity.channel(&addr).unwrap());
    waits.read_index(ReadIndexRequest {}).await.unwrap();
    hosts[at].cable.hang();
    // All three requests go to the hung leader. The direct request fails only when keep-alive
    // detects the dead connection, and the other two must finish before that.
    let (read, written) = (follower.read(), follower.propose(numbered(1)));
    tokio::select! {
        (read, written) = async { tokio::join!(read, written) } => {
            read.unwrap();
            written.unwrap();
        }
        dead = waits.read_index(ReadIndexRequest {}) => panic!("ended before the others: {dead:?}"),
    }
    let state = within("reading", follower.read()).await.unwrap();
    assert_eq!(state.networks().count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_reaches_only_a_minority_lets_the_majority_elect() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(5, |_| {}).await;
    let at = leader(&hosts).await;
    hosts.swap(0, at);
    // The only quorum is 1, 2 and 3. The leader's heartbeats still reach 1, which therefore
    // refuses to vote.
    hosts[4].kill();
    cut(&hosts[0], &hosts[2]);
    cut(&hosts[0], &hosts[3]);
    let next = &hosts[1 + leader(&hosts[1..4]).await];
    next.node().propose(numbered(0)).await.unwrap();
    assert_eq!(networks(next.node()).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_in_flight_to_a_killed_leader_are_applied_once() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let mut expected = BTreeSet::new();
    for round in 0..3 {
        let at = leader(&hosts).await;
        let follower = hosts[(at + 1) % 3].node().clone();
        let acknowledged = watch::Sender::new(0);
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..20 {
            let numbers = (0..20).map(|write| (round * 20 + writer) * 20 + write);
            let numbers: Vec<usize> = numbers.collect();
            expected.extend(numbers.iter().map(|number| format!("net{number}")));
            let (follower, acknowledged) = (follower.clone(), acknowledged.clone());
            writers.spawn(async move {
                for number in numbers {
                    // A write applied twice would be rejected, because the name is taken.
                    follower.propose(numbered(number)).await.unwrap();
                    acknowledged.send_modify(|count| *count += 1);
                }
            });
        }
        let mut seen = acknowledged.subscribe();
        let some = seen.wait_for(|&count| count >= 50);
        within("writing", some).await.unwrap();
        hosts[at].kill();
        within("writing", writers.join_all()).await;
        within("reading", follower.read()).await.unwrap();
        assert_eq!(networks(&follower), expected);
        hosts[at].start().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leader_retries_its_write_with_the_next_leader() {
    let lab = Lab::new();
    let hosts = lab.cluster(3, |_| {}).await;
    let at = leader(&hosts).await;
    let former = hosts[at].node().clone();
    let term = former.leadership().borrow().term;
    hosts[at].cable.pull();
    let writing = tokio::spawn(async move { former.propose(numbered(0)).await });
    let next = hosts[(at + 1) % 3].node();
    let mut leadership = next.leadership();
    let later = leadership.wait_for(|now| now.term > term && now.leader.is_some());
    within("electing", later).await.unwrap();
    next.propose(numbered(1)).await.unwrap();
    hosts[at].cable.plug_in();
    within("writing", writing).await.unwrap().unwrap();
    let state = within("reading", next.read()).await.unwrap();
    assert_eq!(state.networks().count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_manager_comes_back_as_another_member() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let wiped = (lead + 1) % 3;
    let former = hosts[wiped].node().raft_id();
    hosts[wiped].kill();
    hosts[wiped].dir = tempfile::tempdir().unwrap();
    let (before, rest) = hosts.split_at_mut(wiped.max(lead));
    let (wiped, lead) = if wiped > lead {
        (&mut rest[0], &before[lead])
    } else {
        (&mut before[wiped], &rest[0])
    };
    wiped.join(lead).await;
    let new = wiped.node().raft_id();
    assert!(new > former, "{new} after {former}");
    let members = lead.node().members();
    assert_eq!(members.len(), 3, "{members:?}");
    assert!(
        members
            .iter()
            .all(|member| member.voter && member.raft_id != former)
    );
    wiped.node().propose(numbered(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newcomer_gets_a_snapshot_when_the_log_is_gone() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(1, often_snapshots).await;
    for number in 0..200 {
        hosts[0].node().propose(numbered(number)).await.unwrap();
    }
    let mut newcomer = lab.host("n2", often_snapshots);
    hosts[0].enroll(&newcomer).await;
    newcomer.join(&hosts[0]).await;
    let index = newcomer.node().propose(numbered(200)).await.unwrap();
    newcomer.has_applied(index).await;
    assert_eq!(networks(newcomer.node()).len(), 201);
    assert_eq!(snapshots(&newcomer), 1);

    // The state survives a restart of both managers.
    newcomer.stop().await;
    hosts[0].kill();
    newcomer.start().await.unwrap();
    hosts[0].start().await.unwrap();
    for host in [&newcomer, &hosts[0]] {
        within("reading", host.node().read()).await.unwrap();
        assert_eq!(networks(host.node()).len(), 201);
    }
}

fn heavy_entries(config: &mut RaftConfig) {
    config.snapshot_bytes = 1 << 20;
    config.kept_bytes = 256 << 10;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_entries_trigger_a_snapshot_and_a_purge() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(1, heavy_entries).await;
    // Far fewer entries than the snapshot interval.
    for number in 0..40 {
        let heavy = Transaction {
            proposer: "x".repeat(100_000),
            ..numbered(number)
        };
        hosts[0].node().propose(heavy).await.unwrap();
    }
    let written = async {
        while snapshots(&hosts[0]) == 0 {
            tokio::task::yield_now().await;
        }
    };
    within("a snapshot", written).await;
    // The start of the log is purged, so a new member needs the snapshot.
    let mut newcomer = lab.host("n2", heavy_entries);
    hosts[0].enroll(&newcomer).await;
    newcomer.join(&hosts[0]).await;
    let index = newcomer.node().propose(numbered(40)).await.unwrap();
    newcomer.has_applied(index).await;
    assert_eq!(networks(newcomer.node()).len(), 41);
    assert_eq!(snapshots(&newcomer), 1);
    hosts[0].kill();
    hosts[0].start().await.unwrap();
    within("reading", hosts[0].node().read()).await.unwrap();
    assert_eq!(networks(hosts[0].node()).len(), 41);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_due_after_many_changes() {
    let lab = Lab::new();
    let hosts = lab.cluster(1, |config| config.snapshot_changes = 300).await;
    for round in 0..4 {
        let nodes = (0..100).map(|number| create(node(&format!("w{round}-{number}"), "")));
        hosts[0].node().propose(transaction(nodes)).await.unwrap();
    }
    let written = async {
        while snapshots(&hosts[0]) == 0 {
            tokio::task::yield_now().await;
        }
    };
    within("a snapshot", written).await;
}

/// Waits until the replica of `host` shows `addr` as the manager address of `node`.
async fn published(host: &Host, node: &str, addr: &str) {
    let published = async {
        let (mut state, mut watch) = host.node().store().watch();
        loop {
            let status = state.node(node).and_then(|n| n.manager_status.clone());
            if status.is_some_and(|status| status.addr == addr) {
                return;
            }
            state = watch.next().await.unwrap().state;
        }
    };
    within("publishing the address", published).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_with_a_new_address_is_known_by_it() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let moving = (lead + 1) % 3;
    hosts[moving].stop().await;
    hosts[moving].addr = lab.host("n9", |_| {}).addr;
    hosts[moving].start().await.unwrap();
    let (id, addr) = (hosts[moving].id(), hosts[moving].addr.to_string());
    for host in &hosts {
        published(host, &id, &addr).await;
    }
    within("joining", hosts[moving].node().joined())
        .await
        .unwrap();
    hosts[moving].node().propose(numbered(1)).await.unwrap();

    // A single manager updates its address itself.
    let mut alone = lab.cluster(1, |_| {}).await.remove(0);
    alone.stop().await;
    alone.addr = lab.host("n9", |_| {}).addr;
    alone.start().await.unwrap();
    published(&alone, &alone.id(), &alone.addr.to_string()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_get_reachability_from_the_leader() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let (follower, down) = ((lead + 1) % 3, (lead + 2) % 3);
    let down_id = hosts[down].node().raft_id();
    hosts[down].kill();
    let follower = hosts[follower].node();
    let missed = async {
        loop {
            let members = follower.members_from_leader().await.unwrap();
            assert_eq!(members.len(), 3);
            if members
                .iter()
                .all(|one| one.reachable == (one.raft_id != down_id))
            {
                return;
            }
        }
    };
    within("detecting the killed member", missed).await;
    let by_leader = hosts[lead].node().members_from_leader().await.unwrap();
    let mut by_follower = follower.members_from_leader().await.unwrap();
    // Each heartbeat changes the round trips.
    for (theirs, leaders) in by_follower.iter_mut().zip(&by_leader) {
        theirs.round_trip = leaders.round_trip;
    }
    assert_eq!(by_follower, by_leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_leave_only_while_quorum_stays() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let id = |host: &Host| host.node().raft_id();
    let (other, down) = ((lead + 1) % 3, (lead + 2) % 3);
    let (lead_id, other_id, down_id) = (id(&hosts[lead]), id(&hosts[other]), id(&hosts[down]));
    let refused = hosts[other].node().remove_member(down_id).await;
    assert!(matches!(refused, Err(MembershipError::NotLeader)));

    hosts[down].kill();
    let leading = hosts[lead].node().clone();
    let unreachable = async {
        // Reachability changes with time and raises no event, so poll.
        while leading.members().iter().all(|member| member.reachable) {
            tokio::task::yield_now().await;
        }
    };
    within("detecting the killed member", unreachable).await;
    let refused = leading
        .remove_member(other_id)
        .await
        .unwrap_err()
        .to_string();
    let start = "can't remove member from the raft: this would result in a loss of quorum (";
    assert!(refused.starts_with(start), "{refused}");
    leading.remove_member(down_id).await.unwrap();
    leading.remove_member(down_id).await.unwrap();

    // The demoted leader removes itself, and the remaining member becomes leader.
    let state = leading.read().await.unwrap();
    let mut demoted = Node::clone(state.node(&hosts[lead].id()).unwrap());
    demoted.spec.get_or_insert_default().desired_role = NodeRole::Worker.into();
    leading
        .propose(transaction([update(demoted)]))
        .await
        .unwrap();
    within("leaving", leading.remove_member(lead_id))
        .await
        .unwrap();
    leads(hosts[other].node()).await;
    let members = hosts[other].node().members();
    assert_eq!(members.len(), 1, "{members:?}");
    hosts[other].node().propose(numbered(1)).await.unwrap();
    let refused = hosts[other]
        .node()
        .remove_member(other_id)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("last manager"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newly_elected_leader_can_remove_its_dead_predecessor() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let dead = hosts[lead].node().raft_id();
    hosts[lead].kill();
    let removal = |host: &Host| {
        let node = host.node().clone();
        // Retry until the moment it becomes leader, before any member has responded to it.
        async move {
            loop {
                match node.remove_member(dead).await {
                    Err(MembershipError::NotLeader) => tokio::task::yield_now().await,
                    removed => return removed,
                }
            }
        }
    };
    let (one, two) = ((lead + 1) % 3, (lead + 2) % 3);
    let removed = async {
        tokio::select! {
            removed = removal(&hosts[one]) => removed,
            removed = removal(&hosts[two]) => removed,
        }
    };
    within("removing the killed member", removed).await.unwrap();
}

async fn expelled(node: &RaftNode) {
    let mut expelled = node.expelled();
    let reason = within(
        "learning of the removal",
        expelled.wait_for(Option::is_some),
    )
    .await;
    drop(reason.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_detects_it_and_rejoins_with_a_new_raft_id() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let away = (lead + 1) % 3;
    // Remove the member once while it is running and once while it is down.
    for down in [false, true] {
        let (id, raft_id) = (hosts[away].id(), hosts[away].node().raft_id());
        if down {
            hosts[away].stop().await;
        }
        demote(hosts[lead].node(), &id, raft_id).await;
        if down {
            hosts[away].start().await.unwrap();
        }
        expelled(hosts[away].node()).await;
        assert!(hosts[away].node().joined().await.is_err());
        // Wipe the directory, as the node does when it is promoted again.
        hosts[away].stop().await;
        hosts[away].dir = tempfile::tempdir().unwrap();
        let promoted = promote(hosts[lead].node(), &id).await;
        let (config, remotes) = (hosts[away].config(), vec![hosts[lead].addr.to_string()]);
        // The old certificate is rejected: lagging replicas would not accept its holder as leader.
        let refused = RaftNode::join(config.clone(), remotes.clone()).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("must be renewed"), "{refused}");
        hosts[away].certify(promoted);
        hosts[away]
            .run(RaftNode::join(config, remotes))
            .await
            .unwrap();
        within("joining", hosts[away].node().joined())
            .await
            .unwrap();
    }
    assert_eq!(hosts[away].node().raft_id(), 5);
    assert!(hosts[lead].node().members().iter().all(|one| one.voter));
    hosts[away].node().propose(numbered(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_that_still_owns_its_raft_id_is_readmitted() {
    let lab = Lab::new();
    let hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let away = hosts[(lead + 1) % 3].node();
    // Simulate a demotion that was reverted before the node lost its role.
    hosts[lead]
        .node()
        .remove_member(away.raft_id())
        .await
        .unwrap();
    let back = async {
        let back = |member: &Member| member.voter && member.raft_id == away.raft_id();
        while !hosts[lead].node().members().iter().any(back) {
            tokio::task::yield_now().await;
        }
    };
    within("coming back", back).await;
    within("writing", away.propose(numbered(1))).await.unwrap();
    assert!(away.expelled().borrow().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_reports_no_removal() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(2, |_| {}).await;
    let lead = leader(&hosts).await;
    hosts[1 - lead].kill();
    // Use a Raft ID that another leader could have allocated in the meantime.
    let peer = Identity::new(material(
        &lab.root,
        &hosts[1 - lead].id(),
        NodeRole::Manager,
        0,
    ));
    let addr = hosts[lead].addr.to_string();
    let mut client = RaftClient::new(peer.unwrap().channel(&addr).unwrap());
    let request = JoinRequest {
        addr: hosts[1 - lead].addr.to_string(),
        raft_id: 77,
        ..JoinRequest::default()
    };
    let status = within("an answer", client.join(request.clone())).await;
    let status = status.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");

    hosts[1 - lead].start().await.unwrap();
    within("reading", hosts[1 - lead].node().read())
        .await
        .unwrap();
    let status = within("an answer", client.join(request)).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_reports_its_pending_write_as_unknown() {
    let lab = Lab::new();
    let hosts = lab.cluster(3, |_| {}).await;
    let former = leader(&hosts).await;
    let next = (former + 1) % 3;
    let away = hosts[former].node().clone();
    hosts[former].cable.pull();
    let writing = tokio::spawn(async move { away.propose(numbered(1)).await });
    let mut leadership = hosts[next].node().leadership();
    let away = hosts[former].node();
    let elected = leadership.wait_for(|now| {
        let other = |leader: &Member| leader.raft_id != away.raft_id();
        now.leader.as_ref().is_some_and(other)
    });
    let elected = within("electing", elected).await.unwrap().leader.clone();
    let elected = elected.map(|leader| leader.raft_id);
    let is_elected = |host: &&Host| Some(host.node().raft_id()) == elected;
    let leading = hosts.iter().find(is_elected).unwrap().node();
    leads(leading).await;
    demote(leading, &hosts[former].id(), away.raft_id()).await;
    assert!(away.expelled().borrow().is_none());
    hosts[former].cable.plug_in();
    let response = within("answering", writing).await.unwrap();
    match response {
        Err(ProposeError::Unknown(reason)) => assert!(reason.contains("removed from"), "{reason}"),
        other => panic!("{other:?}"),
    }
    let late = away.propose(numbered(2)).await;
    assert!(matches!(late, Err(ProposeError::Denied(_))), "{late:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unauthorized_write_is_reported_as_denied() {
    let lab = Lab::new();
    let hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let (leading, other) = (hosts[lead].node(), &hosts[(lead + 1) % 3]);
    let state = leading.read().await.unwrap();
    let demoted = Node {
        role: NodeRole::Worker.into(),
        ..(**state.node(&other.id()).unwrap()).clone()
    };
    leading
        .propose(transaction([update(demoted)]))
        .await
        .unwrap();
    let refused = within("an answer", other.node().propose(numbered(1))).await;
    assert!(
        matches!(refused, Err(ProposeError::Denied(_))),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_stop_hands_leadership_over() {
    let lab = Lab::new();
    let mut hosts = lab.cluster(3, |_| {}).await;
    let lead = leader(&hosts).await;
    let (before, stopped) = (Instant::now(), hosts[lead].node().raft_id());
    hosts[lead].stop().await;
    let next = &hosts[(lead + 1) % 3];
    let mut leadership = next.node().leadership();
    let new = within(
        "another leading",
        leadership.wait_for(|now| {
            now.leader
                .as_ref()
                .is_some_and(|leader| leader.raft_id != stopped)
        }),
    );
    drop(new.await.unwrap());
    next.node().propose(numbered(1)).await.unwrap();
    println!("a write {:?} after the stop began", before.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_messages_must_come_from_a_manager_and_name_the_receiver() {
    let lab = Lab::new();
    let hosts = lab.cluster(1, |_| {}).await;
    let addr = hosts[0].addr.to_string();
    // These certificates are newer than the replica's state, so it cannot treat them as revoked.
    const NEWEST: u64 = 1_000_000;
    let worker = Identity::new(material(&lab.root, "w1", NodeRole::Worker, NEWEST)).unwrap();
    let mut client = RaftClient::new(worker.channel(&addr).unwrap());
    let status = client.read_index(ReadIndexRequest {}).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::PermissionDenied);

    let peer = Identity::new(material(&lab.root, "n9", NodeRole::Manager, NEWEST)).unwrap();
    let mut client = RaftClient::new(peer.channel(&addr).unwrap());
    client.read_index(ReadIndexRequest {}).await.unwrap();
    let message = RaftMessage {
        to: 77,
        from: 2,
        cluster_id: "c1".into(),
        body: vec![1].into(),
        ..RaftMessage::default()
    };
    let status = client.vote(message.clone()).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::FailedPrecondition);
    let to_me = RaftMessage { to: 1, ..message };
    let status = client.vote(to_me).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument);

    // A manager's certificate alone does not make a member.
    let host = lab.host("n9", |_| {});
    let error = RaftNode::join(host.config(), vec![addr]).await.unwrap_err();
    assert!(matches!(error, StartError::Join(_)), "{error}");
    let _: NodeId = host.identity.node_id();
}
