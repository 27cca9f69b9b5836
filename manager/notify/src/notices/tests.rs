use std::collections::BTreeSet;

use proptest::prelude::*;
use swarm_proto::v1::{AffectedObject, Finding, ObjectKind, Severity};

use super::Status::{Firing, Resolved};
use super::*;
use crate::problems::of_finding;

const AFTER: Duration = Duration::from_secs(60);
/// Seconds between two rounds.
const ROUND: u64 = 5;

/// Builds an error about the first of `objects`. Those after it are services.
fn problem(code: &str, objects: &[&str]) -> Notice {
    let object = |id: &&str| AffectedObject {
        kind: ObjectKind::Service.into(),
        id: (*id).to_owned(),
        name: String::new(),
    };
    of_finding(&Finding {
        severity: Severity::Error.into(),
        code: code.into(),
        subject: objects[0].into(),
        affected: objects.iter().map(object).collect(),
        ..Finding::default()
    })
}

fn deployment(occurrence: u64) -> Notice {
    Notice {
        occurrence,
        ..problem("deployment-failed", &["web"])
    }
}

/// A webhook, and the messages that it has accepted.
#[derive(Default)]
struct History {
    notices: Vec<Notice>,
    now: u64,
    silent_nodes: BTreeSet<String>,
    is_down: bool,
    /// The leader dies between sending and recording.
    forgets: bool,
    received: Vec<(Notice, Status)>,
}

impl History {
    fn pass(&mut self, seconds: u64, all: &[Notice]) -> &mut Self {
        let problems = Problems {
            all: all.to_vec(),
            silent_nodes: self.silent_nodes.clone(),
        };
        for _ in 0..seconds / ROUND {
            self.now += ROUND;
            let now = Duration::from_secs(self.now);
            advance(&mut self.notices, &problems, AFTER, now);
            assert!(self.notices.len() <= NOTICES_MAX + 1);
            let stored = self.notices.clone();
            for (notice, status) in due(&stored).into_iter().filter(|_| !self.is_down) {
                self.received.push((notice.clone(), status));
                if !self.forgets {
                    accept(&mut self.notices, &notice.key, status);
                }
            }
        }
        self
    }

    /// Returns the codes that were received since the last call, with "-" before a resolution.
    fn take(&mut self) -> String {
        let word = |(notice, status): (Notice, Status)| match status {
            Firing => notice.code,
            Resolved => format!("-{}", notice.code),
        };
        let words: Vec<String> = self.received.drain(..).map(word).collect();
        words.join(" ")
    }
}

#[test]
fn an_outage_is_one_notification_whatever_its_findings_are() {
    let mut history = History::default();
    history.pass(10, &[problem("node-unreachable", &["h2", "db"])]);
    assert_eq!(
        history
            .pass(50, &[problem("node-down", &["h2", "db"])])
            .take(),
        ""
    );
    assert_eq!(
        history.pass(40, &[problem("node-down", &["h2"])]).take(),
        "node-down"
    );
    history.pass(100, &[problem("stalled", &["db"])]);
    history
        .pass(20, &[])
        .pass(100, &[problem("unhealthy", &["db"])]);
    assert_eq!(history.pass(60, &[]).take(), "");
    assert_eq!(history.pass(5, &[]).take(), "-node-down");
    assert!(history.notices.is_empty());
}

#[test]
fn another_cause_is_news_and_resolves_nothing_that_it_hides() {
    let mut history = History::default();
    let old = [problem("disk-full", &["h2"]), problem("unhealthy", &["db"])];
    assert_eq!(history.pass(90, &old).take(), "disk-full unhealthy");
    history.silent_nodes.insert("h2".into());
    let down = [problem("node-down", &["h2", "db"])];
    assert_eq!(history.pass(300, &down).take(), "node-down");
    history.silent_nodes.clear();
    assert_eq!(history.pass(300, &old).take(), "-node-down");
}

#[test]
fn a_warning_is_sent_again_only_when_it_first_becomes_an_error() {
    let (mut history, error) = (History::default(), [problem("disk-full", &["h2"])]);
    let warning = [Notice {
        is_error: false,
        ..error[0].clone()
    }];
    assert_eq!(history.pass(90, &warning).take(), "disk-full");
    assert_eq!(history.pass(5, &error).take(), "disk-full");
    assert_eq!(history.pass(90, &warning).pass(90, &error).take(), "");
}

#[test]
fn an_outage_is_sent_despite_an_old_warning() {
    let (mut history, error) = (History::default(), [problem("route-errors", &["web"])]);
    let warning = [Notice {
        is_error: false,
        ..problem("unhealthy", &["web"])
    }];
    assert_eq!(history.pass(90, &warning).take(), "unhealthy");
    assert_eq!(history.pass(90, &error).pass(300, &warning).take(), "");
    assert_eq!(history.pass(5, &error).take(), "route-errors");
    assert_eq!(history.pass(90, &warning).pass(90, &error).take(), "");
    assert_eq!(history.pass(90, &[]).take(), "-route-errors");
}

#[test]
fn only_an_outage_that_a_deployment_has_caused_stands_for_its_failure() {
    for (since_millis, expected) in [(0, ""), (80_000, "deployment-failed")] {
        let (mut history, outage) = (History::default(), [problem("route-errors", &["web"])]);
        assert_eq!(history.pass(90, &outage).take(), "route-errors");
        let both = [
            outage[0].clone(),
            Notice {
                since_millis,
                ..deployment(1)
            },
        ];
        assert_eq!(history.pass(5, &both).take(), expected);
    }
}

#[test]
fn each_failed_deployment_is_sent_at_once_and_only_once() {
    let mut history = History::default();
    for number in [1, 2] {
        let failed = [deployment(number)];
        assert_eq!(history.pass(5, &failed).take(), "deployment-failed");
        assert_eq!(history.pass(200, &failed).take(), "");
    }
    assert_eq!(history.pass(90, &[]).take(), "-deployment-failed");
    let both = [deployment(3), problem("non-zero-exit", &["web"])];
    assert_eq!(history.pass(5, &both).take(), "non-zero-exit");
    assert_eq!(
        history.pass(200, &both).pass(90, &[]).take(),
        "-non-zero-exit"
    );
    assert!(history.notices.is_empty());
}

#[test]
fn a_flood_of_findings_is_bounded_and_counted() {
    let all: Vec<Notice> = (0..100)
        .map(|n| problem("unhealthy", &[&n.to_string()]))
        .collect();
    let mut history = History::default();
    let sent = history.pass(200, &all).take();
    assert_eq!(sent, "unhealthy ".repeat(NOTICES_MAX) + MORE_FINDINGS);
    history.is_down = true;
    for _ in 0..3 {
        history.pass(90, &[]).pass(90, &all);
    }
    history.is_down = false;
    assert!(history.pass(90, &[]).notices.is_empty());
}

#[test]
fn a_clock_that_jumps_back_delays_a_message_by_a_minute_at_most() {
    let (mut history, down) = (History::default(), [problem("node-down", &["h2"])]);
    history.now = 99_000;
    history.pass(30, &down).now = 50_000;
    assert_eq!(history.pass(65, &down).take(), "node-down");
    history.pass(30, &[]).now = 1000;
    assert_eq!(history.pass(65, &[]).take(), "-node-down");
}

#[test]
fn a_lost_quorum_is_resolved_once_and_an_offline_manager_reports_none() {
    let lost = |stage: NoticeStage| Notice {
        key: "quorum-7".into(),
        stage: stage.into(),
        objects: Vec::new(),
        ..problem("quorum-lost", &["managers"])
    };
    let mut history = History::default();
    adopt(&mut history.notices, &lost(NoticeStage::Due), "h1");
    adopt(&mut history.notices, &lost(NoticeStage::Sent), "h2");
    assert_eq!(history.pass(90, &[]).take(), "-quorum-lost");
    history.pass(90, &[problem("node-down", &["h1"])]);
    adopt(&mut history.notices, &lost(NoticeStage::Due), "h1");
    assert_eq!(history.pass(90, &[]).take(), "node-down -node-down");
}

proptest! {
    /// Each phase has a length in rounds, a finding or none, and faults of the webhook and the leader.
    #[test]
    fn each_long_outage_is_announced_and_resolved_under_one_key(
        phases in prop::collection::vec((1..30u64, 0..6usize, any::<bool>(), any::<bool>()), 0..30),
    ) {
        let (mut history, mut expected) = (History::default(), 0);
        // The model counts rounds: those with a finding in this outage, and those since the last.
        let (mut present, mut gone, minute) = (0, 0, AFTER.as_secs() / ROUND);
        for (rounds, finding, is_down, forgets) in phases.into_iter().chain([(30, 9, false, false)]) {
            (history.is_down, history.forgets) = (is_down, forgets);
            let code = ["unhealthy", "non-zero-exit", "stalled"].get(finding);
            let all = Vec::from_iter(code.map(|code| problem(code, &["web"])));
            history.pass(rounds * ROUND, &all);
            (present, gone) = match code {
                Some(_) => (present + rounds, 0),
                None => (present, gone + rounds),
            };
            if gone > minute {
                expected += usize::from(present > minute);
                present = 0;
            }
        }
        let mut seen = BTreeSet::new();
        let mut received = history.received;
        received.retain(|(notice, status)| seen.insert((notice.key.clone(), *status == Firing)));
        prop_assert_eq!(received.len(), expected * 2);
        for pair in received.chunks(2) {
            prop_assert_eq!((pair[0].1, pair[1].1), (Firing, Resolved));
            prop_assert_eq!(&pair[0].0.key, &pair[1].0.key);
        }
        prop_assert!(history.notices.is_empty());
    }

    #[test]
    fn findings_that_stay_cause_no_writes(picks in prop::collection::btree_set(0..4usize, 0..4)) {
        let all = [
            problem("node-down", &["h2", "web", "db"]),
            problem("unhealthy", &["web"]),
            problem("disk-full", &["h1"]),
            deployment(1),
        ];
        let all: Vec<Notice> = picks.into_iter().map(|at| all[at].clone()).collect();
        let mut history = History::default();
        let settled = history.pass(90, &all).notices.clone();
        history.take();
        let reworded = all.into_iter().map(|it| Notice { text: "for 2m".into(), ..it });
        prop_assert_eq!(&history.pass(300, &Vec::from_iter(reworded)).notices, &settled);
        prop_assert_eq!(history.take(), "");
    }
}
