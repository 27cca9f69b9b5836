use std::collections::BTreeMap;

use swarm_proto::v1::{ObjectKind, TaskState, TaskStatus};
use swarm_store::testing::{LocalConsensus, create, node, remove, service, task, update};

use super::info::UNCERTAIN_SESSIONS;
use super::window::{UPDATE_OVERHEAD, WINDOW};
use super::*;
use crate::timing::UPDATE_MAX;

struct Running {
    consensus: Arc<LocalConsensus>,
    hub: Hub,
    leader_contact: watch::Sender<LeaderContact>,
    cancel: CancellationToken,
    run: tokio::task::JoinHandle<()>,
}

/// Starts a hub for a cluster with one node "w1" and one service "s".
fn running() -> Running {
    let consensus = LocalConsensus::new();
    let made = [
        create(node("w1", "192.0.2.1")),
        create(service("s", "web", &[])),
    ];
    consensus.write(made).expect("valid");
    let cancel = CancellationToken::new();
    let (leader_contact, contact) = watch::channel(LeaderContact::Connected);
    let (hub, run) = hub(consensus.clone(), contact, cancel.clone());
    Running {
        consensus,
        hub,
        leader_contact,
        cancel,
        run: tokio::spawn(run),
    }
}

fn assigned(id: &str, node: &str) -> swarm_proto::v1::Task {
    let mut made = task(id, "s", &[]);
    made.node_id = node.into();
    made.status = Some(TaskStatus {
        state: TaskState::Assigned.into(),
        ..TaskStatus::default()
    });
    made
}

/// The connection's side of a session.
struct Session {
    node: NodeId,
    id: SessionId,
    held: Registered,
}

/// A summary of an assignments update.
#[derive(Debug)]
struct Sent {
    applies_to: Option<u64>,
    results_in: u64,
    /// The number of changes for this node only.
    own: usize,
}

impl Session {
    async fn update(&mut self) -> Update {
        let update = self.held.updates.recv().await;
        update.expect("the session goes on")
    }

    async fn assignments(&mut self) -> Sent {
        match self.update().await {
            Update::Assignments {
                applies_to,
                results_in,
                own,
                ..
            } => Sent {
                applies_to,
                results_in,
                own: own.len(),
            },
            other => panic!("{other:?}"),
        }
    }
}

impl Running {
    async fn open(&self) -> Session {
        self.open_of("w1".into()).await
    }

    async fn open_of(&self, node: NodeId) -> Session {
        let id = SessionId::random();
        let opened = self.hub.open(node.clone(), id.clone()).await;
        let held = opened.expect("the hub runs");
        Session { node, id, held }
    }

    /// Opens a session that has sent its complete set.
    async fn opened(&self) -> Session {
        let mut session = self.open().await;
        assert_eq!(session.assignments().await.applies_to, None);
        self.ready(&session).await;
        session
    }

    /// Opens sessions for the nodes "n0", "n1"…, each with its complete set acknowledged.
    async fn many(&self, count: usize) -> Vec<Session> {
        let mut sessions = Vec::new();
        for number in 0..count {
            let mut session = self.open_of(format!("n{number}").into()).await;
            session.assignments().await;
            self.ready(&session).await;
            self.settle(&session).await;
            sessions.push(session);
        }
        sessions
    }

    async fn ready(&self, session: &Session) {
        let (node, id) = (session.node.clone(), session.id.clone());
        self.hub.ready(node, id).await;
    }

    async fn settle(&self, session: &Session) {
        let (node, id) = (session.node.clone(), session.id.clone());
        self.hub.settled(node, id).await;
    }

    /// Waits until the hub has processed all changes.
    async fn settled(&self) {
        loop {
            let other = self.hub.open("w2".into(), SessionId::random()).await;
            let mut other = other.expect("the hub runs");
            let informed = other.info.take().expect("new").leaderless;
            let update = other.updates.recv().await;
            let newest = self.consensus.store().state().index();
            if matches!(update, Some(Update::Assignments { results_in, .. }) if results_in == newest)
                && informed == (*self.leader_contact.borrow() == LeaderContact::Lost)
            {
                return;
            }
        }
    }

    fn assign(&self, id: &str) -> u64 {
        let made = create(assigned(id, "w1"));
        self.consensus.write([made]).expect("valid")
    }

    async fn stop(self) {
        self.cancel.cancel();
        self.run.await.expect("no panic");
    }
}

#[tokio::test]
async fn sessions_are_notified_when_leader_contact_changes() {
    let running = running();
    let mut session = running.opened().await;
    assert!(!session.held.info.as_ref().expect("new").leaderless);
    for (leader_contact, leaderless) in [
        (LeaderContact::Uncertain, true),
        (LeaderContact::Connected, false),
        (LeaderContact::Lost, true),
    ] {
        running.leader_contact.send_replace(leader_contact);
        match session.update().await {
            Update::Info(info) => assert_eq!(info.leaderless, leaderless),
            other => panic!("{other:?}"),
        }
        running.ready(&session).await;
    }
    assert!(running.open().await.held.info.expect("new").leaderless);
    running.stop().await;
}

#[tokio::test]
async fn only_a_few_sessions_are_notified_while_leader_contact_is_uncertain() {
    let running = running();
    let mut sessions = running.many(UNCERTAIN_SESSIONS + 20).await;
    let notified = |sessions: &mut Vec<Session>| {
        let notified = sessions
            .iter_mut()
            .map(|session| session.held.updates.try_recv());
        let notified = notified.map(|update| matches!(update, Ok(Update::Info(_))));
        notified.map(usize::from).sum::<usize>()
    };
    for (leader_contact, expected) in [
        (LeaderContact::Uncertain, UNCERTAIN_SESSIONS),
        (LeaderContact::Lost, 20),
        (LeaderContact::Connected, UNCERTAIN_SESSIONS + 20),
    ] {
        running.leader_contact.send_replace(leader_contact);
        let mut seen = 0;
        while seen < expected {
            tokio::task::yield_now().await;
            seen += notified(&mut sessions);
        }
        assert_eq!((seen, notified(&mut sessions)), (expected, 0));
        for session in &sessions {
            running.ready(session).await;
        }
    }
    running.stop().await;
}

#[tokio::test]
async fn changes_are_merged_into_one_update_while_a_session_is_busy() {
    let running = running();
    let mut slow = running.open().await;
    let first = slow.assignments().await;
    assert_eq!(first.applies_to, None);
    // These changes arrive while the session is still sending its first update.
    let mut index = 0;
    for number in 0..100 {
        index = running.assign(&format!("t{number}"));
        tokio::task::yield_now().await;
    }
    running.leader_contact.send_replace(LeaderContact::Lost);
    running.settled().await;
    assert!(slow.held.updates.try_recv().is_err());
    running.ready(&slow).await;
    match slow.update().await {
        Update::Info(info) => assert!(info.leaderless),
        other => panic!("{other:?}"),
    }
    running.settled().await;
    assert!(slow.held.updates.try_recv().is_err());
    running.ready(&slow).await;
    let rest = slow.assignments().await;
    assert_eq!(rest.applies_to, Some(first.results_in));
    assert_eq!((rest.results_in, rest.own), (index, 100));
    // A task that was created and removed in the meantime is not sent.
    let gone = running.assign("gone");
    running.settled().await;
    let removed = remove(ObjectKind::Task, "gone");
    running.consensus.write([removed]).expect("valid");
    running.settled().await;
    running.ready(&slow).await;
    let index = running.assign("t100");
    let next = slow.assignments().await;
    assert_eq!(next.applies_to, Some(rest.results_in));
    assert_eq!((next.results_in, next.own), (index, 1));
    assert!(index > gone);
    running.stop().await;
}

/// Whether the session has received an assignments update.
fn served(session: &mut Session) -> bool {
    let update = session.held.updates.try_recv();
    matches!(update, Ok(Update::Assignments { .. }))
}

#[tokio::test(start_paused = true)]
async fn the_window_limits_updates_until_they_are_acknowledged_or_expire() {
    let running = running();
    let mut sessions = running.many(WINDOW / UPDATE_OVERHEAD + 200).await;
    let began = Instant::now();
    let tasks = sessions.iter().map(|session| {
        let task = assigned(&format!("t-{}", session.node), &session.node);
        create(task)
    });
    running.consensus.write(tasks).expect("valid");
    let mut served_at = BTreeMap::new();
    let mut rounds = Vec::new();
    while served_at.len() < sessions.len() {
        // The paused clock advances only after everything that can be sent has been sent.
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        let mut round = Vec::new();
        for (number, session) in sessions.iter_mut().enumerate() {
            if served(session) {
                served_at.insert(number, began.elapsed());
                round.push(number);
            }
        }
        // Only the first ten agents acknowledge.
        if rounds.is_empty() {
            for number in &round[..10] {
                running.settle(&sessions[*number]).await;
            }
        }
        if !round.is_empty() {
            rounds.push((round.len(), began.elapsed()));
        }
    }
    let [(first, at_once), (second, settled), (third, overdue)] = rounds[..] else {
        panic!("{rounds:?}");
    };
    // Each update adds its own bytes to the fixed overhead.
    assert!((WINDOW / UPDATE_OVERHEAD - 20..=WINDOW / UPDATE_OVERHEAD).contains(&first));
    assert!(at_once < UPDATE_MAX / 10, "{rounds:?}");
    assert_eq!(second, 10);
    assert!(settled < UPDATE_MAX / 10, "{rounds:?}");
    assert_eq!(first + second + third, sessions.len());
    let late = overdue - UPDATE_MAX;
    assert!(late < UPDATE_MAX / 10, "{rounds:?}");
    running.stop().await;
}

#[test]
fn nodes_with_changed_tasks_go_first_without_starving_the_others() {
    let mut due = UpdateQueue::default();
    let push = |due: &mut UpdateQueue, id: &str, kind: &[ChangeKind]| {
        let mut queued = Queued::default();
        for kind in kind {
            due.push(&id.into(), &mut queued, *kind);
        }
    };
    let order = |due: &mut UpdateQueue| {
        let order = std::iter::from_fn(|| Some(due.pop()?.0.to_string()));
        order.collect::<Vec<_>>().concat()
    };
    push(&mut due, "a", &[ChangeKind::Tables, ChangeKind::Tables]);
    // A node moves to the priority queue when one of its own tasks changes.
    push(
        &mut due,
        "b",
        &[
            ChangeKind::Tables,
            ChangeKind::Own,
            ChangeKind::Own,
            ChangeKind::Tables,
        ],
    );
    push(&mut due, "c", &[ChangeKind::Own, ChangeKind::Tables]);
    assert_eq!(order(&mut due), "bcab");
    assert!(due.is_empty());
    let mut due = UpdateQueue::default();
    for id in ["1", "2", "3", "4", "5", "6", "7"] {
        push(&mut due, id, &[ChangeKind::Own]);
    }
    for id in ["x", "y", "z"] {
        push(&mut due, id, &[ChangeKind::Tables]);
    }
    assert_eq!(order(&mut due), "123x456y7z");
}

#[tokio::test]
async fn sessions_get_an_incremental_update_after_a_snapshot_is_installed() {
    let running = running();
    let mut session = running.opened().await;
    let mut ahead = State::clone(&running.consensus.store().state());
    let index = ahead.index() + 100;
    let made = create(assigned("t", "w1"));
    let transaction = swarm_store::testing::transaction([made]);
    ahead = ahead.apply(index, &transaction).expect("valid").state;
    running.consensus.store().replace(ahead);
    let sent = session.assignments().await;
    assert!(sent.applies_to.is_some());
    assert_eq!((sent.results_in, sent.own), (index, 1));
    running.ready(&session).await;
    let next = running.assign("t2");
    let sent = session.assignments().await;
    assert_eq!((sent.applies_to, sent.results_in), (Some(index), next));
    running.stop().await;
}

#[tokio::test]
async fn a_lagging_hub_catches_up_without_restarting_sessions() {
    let running = running();
    let mut session = running.opened().await;
    let first = running.consensus.store().state().index();
    // While the hub is not running, write more changes than the store's history holds.
    let mut made = 0;
    while running.consensus.store().watch_from(first).is_ok() {
        let some = (made..made + 2000).map(|number| {
            let node = if number % 1000 == 0 { "w1" } else { "w2" };
            create(assigned(&format!("t{number}"), node))
        });
        running.consensus.write(some).expect("valid");
        made += 2000;
    }
    let index = running.consensus.store().state().index();
    let sent = session.assignments().await;
    assert_eq!((sent.applies_to, sent.results_in), (Some(first), index));
    assert_eq!(sent.own, made / 1000);
    running.stop().await;
}

#[tokio::test]
async fn unrelated_changes_are_not_sent_to_a_node() {
    let running = running();
    let mut session = running.opened().await;
    let store = running.consensus.store();
    let mut seen = (**store.state().node("w1").expect("there")).clone();
    seen.status.as_mut().expect("set").message = "seen".into();
    running.consensus.write([update(seen)]).expect("valid");
    running
        .consensus
        .write([create(node("w2", ""))])
        .expect("valid");
    let index = running.assign("t");
    assert_eq!(session.assignments().await.results_in, index);
    running.stop().await;
}
