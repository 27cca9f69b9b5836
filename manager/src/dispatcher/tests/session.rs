//! Tests of the sessions between agents and a dispatcher.

use std::sync::Arc;
use std::time::Duration;

use swarm_identity::{Caller, PeerIdentity};
use swarm_proto::ClusterId;
use swarm_proto::defaults::REPORTS_AHEAD;
use swarm_proto::v1::dispatcher_client::DispatcherClient;
use swarm_proto::v1::liveness_server::Liveness as _;
use swarm_proto::v1::{
    AgentMessage, Assignments, AssignmentsAck, AssignmentsType, Departure, Goodbye, Heartbeat,
    LivenessReport, Node, NodeRole, NodeState, ObjectKind, TaskState, TaskStatus, agent_message,
    assignment_change, manager_message,
};
use swarm_store::Consensus as _;
use swarm_store::testing::{create, network, node, remove, service, task, update};
use swarm_store::{Leadership, State};
use tonic::{Code, Request};

use super::harness::{Served, TIMEOUT};

/// Summarizes the changes in a message as sorted lines.
fn summary(assignments: &Assignments) -> Vec<String> {
    use assignment_change::Change;
    let changes = assignments
        .clone()
        .into_changes(&mut usize::MAX.clone())
        .expect("encoded by us");
    let changes = changes.iter();
    let mut summary: Vec<String> = changes
        .map(|change| match change.change.as_ref().expect("not empty") {
            Change::Task(task) => format!("task {}", task.id),
            Change::RemoveTask(id) => format!("-task {id}"),
            Change::Network(network) => format!("network {}", network.id),
            Change::RemoveNetwork(id) => format!("-network {id}"),
            Change::Endpoint(row) => {
                let ready = if row.ready { " ready" } else { "" };
                let draining = if row.draining { " draining" } else { "" };
                format!(
                    "endpoint {} {} at {}{ready}{draining}",
                    row.task_id, row.addr, row.vtep
                )
            }
            Change::RemoveEndpoint(key) => format!("-endpoint {}", key.task_id),
            Change::Service(row) => format!("service {} {}", row.name, row.vip),
            Change::RemoveService(key) => format!("-service {}", key.service_id),
        })
        .collect();
    summary.sort();
    summary
}

fn assigned(id: &str, service: &str, networks: &[&str], node: &str) -> swarm_proto::v1::Task {
    let mut made = task(id, service, networks);
    made.node_id = node.into();
    made.status = Some(TaskStatus {
        state: TaskState::Assigned.into(),
        ..TaskStatus::default()
    });
    made
}

#[tokio::test]
async fn an_agent_gets_its_set_and_then_every_change_to_it() {
    let served = Served::start(Duration::from_secs(5), &["w1", "w2"]).await;
    let write = |actions: Vec<_>| served.consensus.write(actions).expect("valid");
    write(vec![
        create(network("n", "net", "10.1.0.0/24")),
        create(service("s", "web", &["n"])),
        create(assigned("t1", "s", &["n"], "w1")),
    ]);
    let mut w1 = served.agent("w1").await;
    let set = w1.assignments().await;
    assert_eq!(set.r#type(), AssignmentsType::Complete);
    let mut expected = vec![
        "endpoint t1 10.1.0.3/24 at 192.0.2.7",
        "network n",
        "service web 10.1.0.2",
        "task t1",
    ];
    if summary(&set)[0].ends_with("192.0.2.1") {
        // The set was built before the description was committed; the update follows.
        let moved = w1.assignments().await;
        assert_eq!(summary(&moved), [expected[0]]);
        expected[0] = "endpoint t1 10.1.0.3/24 at 192.0.2.1";
    }
    assert_eq!(summary(&set), expected);

    // For another node's task on the network, only the row is sent.
    let mut w2 = served.agent("w2").await;
    assert_eq!(summary(&w2.assignments().await), Vec::<String>::new());
    served
        .until(|state| {
            let known = |id| state.node(id).and_then(|node| node.description.as_ref());
            known("w2").is_some_and(|known| known.data_path_addr == "192.0.2.7")
        })
        .await;
    let index = write(vec![create(assigned("t2", "s", &["n"], "w2"))]);
    let change = w1.assignments().await;
    assert_eq!(change.r#type(), AssignmentsType::Incremental);
    assert_eq!(change.results_in, index);
    assert_eq!(summary(&change), ["endpoint t2 10.1.0.4/24 at 192.0.2.7"]);
    let gained = w2.assignments().await;
    assert_eq!(
        summary(&gained),
        [
            "endpoint t1 10.1.0.3/24 at 192.0.2.7",
            "endpoint t2 10.1.0.4/24 at 192.0.2.7",
            "network n",
            "service web 10.1.0.2",
            "task t2"
        ]
    );

    // A status is acknowledged once committed. All nodes get the row; the task is not resent.
    w2.report(7, "t2", TaskState::Running).await;
    let ready = w1.assignments().await;
    assert_eq!(ready.applies_to, change.results_in);
    assert_eq!(
        summary(&ready),
        ["endpoint t2 10.1.0.4/24 at 192.0.2.7 ready"]
    );
    let (mut acknowledged, mut row) = (None, None);
    while acknowledged.is_none() || row.is_none() {
        match w2.next().await {
            manager_message::Message::StatusAck(ack) => acknowledged = Some(ack.sequence),
            manager_message::Message::Assignments(change) => row = Some(summary(&change)),
            _ => {}
        }
    }
    assert_eq!(acknowledged, Some(7));
    assert_eq!(row, Some(summary(&ready)));

    // A task to be shut down drains its row. Once it ends, it is removed with its network.
    let mut stopped = (**served.consensus.store().state().task("t2").expect("there")).clone();
    stopped.desired_state = TaskState::Shutdown.into();
    write(vec![update(stopped)]);
    assert_eq!(
        summary(&w1.assignments().await),
        ["endpoint t2 10.1.0.4/24 at 192.0.2.7 draining"]
    );
    assert_eq!(
        summary(&w2.assignments().await),
        ["endpoint t2 10.1.0.4/24 at 192.0.2.7 draining", "task t2"]
    );
    w2.report(8, "t2", TaskState::Shutdown).await;
    assert_eq!(summary(&w1.assignments().await), ["-endpoint t2"]);
    assert_eq!(summary(&w2.assignments().await), ["-network n", "-task t2"]);
    served.stop().await;
    assert_ne!(w1.end().await.code(), Code::DeadlineExceeded);
}

#[tokio::test]
async fn an_applied_withdrawal_is_reported_to_the_leader_at_once() {
    // The period is too long for a periodic report to deliver the acknowledgement.
    let served = Served::start(Duration::from_secs(3600), &["w1", "w2"]).await;
    let write = |actions: Vec<_>| served.consensus.write(actions).expect("valid");
    write(vec![
        create(network("n", "net", "10.1.0.0/24")),
        create(service("s", "web", &["n"])),
        create(assigned("t1", "s", &["n"], "w1")),
        create(assigned("t2", "s", &["n"], "w2")),
    ]);
    let mut w1 = served.agent("w1").await;
    let complete = w1.assignments().await.results_in;
    let ack = |revision| agent_message::Message::Ack(AssignmentsAck { revision });
    // The complete set's acknowledgement is also reported immediately.
    let heard = async |revision| {
        let waiting = async {
            while served.dispatcher.liveness().acknowledged("w1") < revision {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .expect("in time");
    };
    w1.send_message(ack(complete)).await;
    heard(complete).await;

    let mut ended = (**served.consensus.store().state().task("t2").expect("there")).clone();
    ended.desired_state = TaskState::Shutdown.into();
    write(vec![update(ended)]);
    let withdrawal = loop {
        let change = w1.assignments().await;
        if summary(&change).iter().any(|row| row.ends_with("draining")) {
            break change.results_in;
        }
    };
    w1.send_message(ack(withdrawal)).await;
    heard(withdrawal).await;
    served.stop().await;
}

#[tokio::test]
async fn an_agent_reports_on_its_own_tasks_in_its_own_states_only() {
    let served = Served::start(Duration::from_secs(5), &["w1", "w2"]).await;
    let made = [
        create(service("s", "web", &[])),
        create(assigned("t1", "s", &[], "w1")),
        create(assigned("t2", "s", &[], "w2")),
    ];
    served.consensus.write(made).expect("valid");
    let mut w1 = served.agent("w1").await;
    w1.report(1, "t2", TaskState::Failed).await;
    w1.report(2, "t1", TaskState::Orphaned).await;
    w1.report(3, "gone", TaskState::Failed).await;
    w1.report(4, "t1", TaskState::Preparing).await;
    let mut acknowledged = 0;
    while acknowledged < 4 {
        acknowledged = w1.acknowledged().await;
    }
    let state = served.consensus.store().state();
    let of = |id| {
        state
            .task(id)
            .expect("there")
            .status
            .as_ref()
            .expect("set")
            .state()
    };
    assert_eq!(of("t1"), TaskState::Preparing);
    assert_eq!(of("t2"), TaskState::Assigned);
    served.stop().await;
}

#[tokio::test]
async fn statuses_wait_for_a_leader() {
    let served = Served::start(Duration::from_secs(5), &["w1"]).await;
    let made = [
        create(service("s", "web", &[])),
        create(assigned("t1", "s", &[], "w1")),
    ];
    served.consensus.write(made).expect("valid");
    let mut w1 = served.agent("w1").await;
    let led = served.consensus.leadership().borrow().clone();
    served.consensus.set_leadership(Leadership {
        term: 2,
        ..Leadership::default()
    });
    w1.report(1, "t1", TaskState::Running).await;
    served
        .consensus
        .set_leadership(Leadership { term: 3, ..led });
    assert_eq!(w1.acknowledged().await, 1);
    served.stop().await;
}

#[tokio::test]
async fn non_members_get_no_session() {
    let served = Served::start(Duration::from_secs(5), &["w1"]).await;
    let mut stranger = served.caller("w9").await;
    stranger.register().await;
    let refused = stranger.end().await;
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert_eq!(
        refused.message(),
        "node w9 has been removed from the cluster"
    );

    let mut rude = served.caller("w1").await;
    rude.send_message(agent_message::Message::Heartbeat(Heartbeat::default()))
        .await;
    assert_eq!(rude.end().await.code(), Code::InvalidArgument);

    let mut client = DispatcherClient::new(served.channel().await);
    let nobody = client.session(tokio_stream::empty()).await;
    assert_eq!(nobody.expect_err("refused").code(), Code::Unauthenticated);

    let mut removed = served.agent("w1").await;
    served
        .consensus
        .write([remove(ObjectKind::Node, "w1")])
        .expect("valid");
    assert_eq!(removed.end().await.code(), Code::PermissionDenied);
    served.stop().await;
}

#[tokio::test]
async fn a_newer_session_of_a_node_ends_the_older() {
    let served = Served::start(Duration::from_secs(5), &["w1"]).await;
    let mut older = served.agent("w1").await;
    let mut newer = served.agent("w1").await;
    assert_eq!(older.end().await.code(), Code::Aborted);
    let set = newer.assignments().await;
    assert_eq!(set.r#type(), AssignmentsType::Complete);
    let made = [
        create(service("s", "web", &[])),
        create(assigned("t1", "s", &[], "w1")),
    ];
    served.consensus.write(made).expect("valid");
    assert_eq!(summary(&newer.assignments().await), ["task t1"]);
    served.stop().await;
}

#[tokio::test]
async fn a_session_is_notified_of_its_role_and_of_new_managers() {
    let served = Served::start(Duration::from_secs(5), &["w1", "m1"]).await;
    let mut w1 = served.agent("w1").await;
    served
        .until(|state| {
            let known = state.node("w1").and_then(|node| node.description.as_ref());
            known.is_some_and(|known| known.hostname == "host")
        })
        .await;
    let mut promoted = (**served.consensus.store().state().node("w1").expect("there")).clone();
    promoted.role = NodeRole::Manager.into();
    served.consensus.write([update(promoted)]).expect("valid");
    // An update with the node's own description may come first.
    w1.wait_for_info(|info| info.node.as_ref().map(Node::role) == Some(NodeRole::Manager))
        .await;
    let joined = swarm_proto::v1::AllocateRaftId {
        node_id: "m1".into(),
        addr: "192.0.2.9:2377".into(),
    };
    let joined = swarm_proto::v1::StoreAction {
        action: Some(swarm_proto::v1::store_action::Action::AllocateRaftId(
            joined,
        )),
    };
    served.consensus.write([joined]).expect("valid");
    let info = w1.wait_for_info(|info| !info.managers.is_empty()).await;
    assert_eq!(info.managers[0].addr, "192.0.2.9:2377");
    assert_eq!(info.data_path_port, 4789);
    served.stop().await;
}

fn is(state: &State, node: &str, wanted: NodeState, message: &str) -> bool {
    let status = state
        .node(node)
        .and_then(|node| node.status.clone())
        .unwrap_or_default();
    status.state() == wanted && status.message == message
}

#[tokio::test]
async fn acknowledgements_bring_a_lease_and_the_clusters_bounded_allowance() {
    let served = Served::start(Duration::from_millis(200), &["w1"]).await;
    let mut w1 = served.agent("w1").await;
    let exchange = async {
        for sequence in 1..u64::MAX {
            let heartbeat = Heartbeat {
                sequence,
                allowance_ms: Some(u32::MAX),
            };
            w1.send_message(agent_message::Message::Heartbeat(heartbeat))
                .await;
            let ack = loop {
                if let manager_message::Message::HeartbeatAck(ack) = w1.next().await {
                    break ack;
                }
            };
            assert_eq!(ack.sequence, sequence);
            if ack.lease_ms > 0 && ack.cluster_allowance_ms == 15_000 {
                break;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .expect("in time");
}

#[tokio::test]
async fn a_node_without_heartbeats_is_down_until_they_resume() {
    let served = Served::start(Duration::from_millis(200), &["w1", "w2"]).await;
    let w1 = served.agent("w1").await;
    drop(served.agent("w2").await);
    served
        .until(|state| is(state, "w1", NodeState::Down, "heartbeat failure"))
        .await;
    served
        .until(|state| is(state, "w2", NodeState::Down, "heartbeat failure"))
        .await;
    // The session is still open, so one heartbeat is enough.
    w1.send_message(agent_message::Message::Heartbeat(Heartbeat::default()))
        .await;
    served
        .until(|state| is(state, "w1", NodeState::Ready, ""))
        .await;
    w1.send_message(agent_message::Message::Ack(AssignmentsAck { revision: 41 }))
        .await;
    w1.send_message(agent_message::Message::Goodbye(Goodbye {}))
        .await;
    served
        .until(|state| is(state, "w1", NodeState::Down, "left"))
        .await;
    served.stop().await;
}

#[tokio::test]
async fn a_returning_node_keeps_its_departure_until_it_is_ready() {
    for departure in [Departure::Restart, Departure::Shutdown] {
        let served = Served::start(TIMEOUT, &[]).await;
        let mut away = node("w1", "192.0.2.7");
        away.status
            .get_or_insert_default()
            .set_state(NodeState::Down);
        away.description
            .get_or_insert_default()
            .set_departure(departure);
        served.consensus.write([create(away)]).expect("valid");
        let (_, mut changes) = served.consensus.store().watch();
        // The agent sends no heartbeat, as if its host had failed right after it returned.
        let _w1 = served.agent("w1").await;
        let is_over = |node: &Arc<Node>| node.departure() == Departure::None;
        served
            .until(|state| state.node("w1").is_some_and(is_over))
            .await;
        let mut described = Vec::new();
        while let Some(change) = changes.try_next().unwrap() {
            let node = change.state.node("w1").unwrap();
            assert!(node.is_ready() || node.departure() == departure);
            described.extend((node.hostname() == "host").then(|| node.departure()));
        }
        assert_eq!(described.first(), Some(&departure));
        served.stop().await;
    }
}

#[tokio::test]
async fn a_follower_reports_its_agents_to_the_leader() {
    let leader = Served::start(Duration::from_millis(200), &["m1", "w1"]).await;
    drop(leader.agent("w1").await);
    leader
        .until(|state| is(state, "w1", NodeState::Down, "heartbeat failure"))
        .await;
    // A manager that is not in the Raft group is rejected.
    let mut request = Request::new(LivenessReport::default());
    let caller = PeerIdentity {
        node_id: "m1".into(),
        role: NodeRole::Manager,
        cluster_id: ClusterId::from("c"),
        as_of: 0,
    };
    request.extensions_mut().insert(Caller::Peer(caller));
    let refused = leader.dispatcher.liveness().report(request).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    leader.admit_itself();
    let follower = leader.follower().await;
    let _w1 = follower.agent("w1").await;
    leader
        .until(|state| is(state, "w1", NodeState::Ready, ""))
        .await;
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test]
async fn heartbeats_count_while_reports_are_blocked() {
    let nodes = ["m1", "w1", "w2", "w3", "w4", "w5", "silent"];
    let leader = Served::start(Duration::from_millis(200), &nodes).await;
    leader.admit_itself();
    let tasks = nodes[1..6]
        .iter()
        .map(|node| create(assigned(&format!("t-{node}"), "s", &[], node)));
    let made = std::iter::once(create(service("s", "web", &[]))).chain(tasks);
    leader.consensus.write(made).expect("valid");
    let follower = leader.follower().await;
    let mut agents = Vec::new();
    for node in &nodes[1..6] {
        agents.push(follower.agent(node).await);
    }
    // More reports than the intake has room for.
    follower.consensus.hold(true);
    for (agent, node) in agents.iter().zip(&nodes[1..6]) {
        for sequence in 1..=REPORTS_AHEAD as u64 {
            let task = format!("t-{node}");
            agent.report(sequence, &task, TaskState::Running).await;
        }
    }
    let senders = agents.iter().map(|agent| agent.send.clone());
    let beating: Vec<_> = senders
        .map(|sender| {
            tokio::spawn(async move {
                let mut beat = tokio::time::interval(Duration::from_millis(50));
                let heartbeat = || AgentMessage {
                    message: Some(agent_message::Message::Heartbeat(Heartbeat::default())),
                };
                while sender.send(heartbeat()).await.is_ok() {
                    beat.tick().await;
                }
            })
        })
        .collect();
    // This node's only heartbeat comes after all the reports.
    drop(leader.agent("silent").await);
    let state = leader
        .until(|state| is(state, "silent", NodeState::Down, "heartbeat failure"))
        .await;
    for node in &nodes[1..6] {
        assert!(is(&state, node, NodeState::Ready, ""), "{node}");
    }
    follower.consensus.hold(false);
    for agent in &mut agents {
        while agent.acknowledged().await < REPORTS_AHEAD as u64 {}
    }
    beating.iter().for_each(tokio::task::JoinHandle::abort);
    follower.stop().await;
    leader.stop().await;
}
