//! Decides which messages a webhook gets, from its notices, the problems and the time. Pure.

use std::time::Duration;

use swarm_insight::report::Code;
use swarm_proto::v1::{Notice, NoticeStage};

use crate::problems::{OBJECTS_MAX, Problems, TEXT_MAX, bounded};

/// Maximum number of notices of one webhook, apart from the one that counts the other problems.
const NOTICES_MAX: usize = 64;
/// The number at which warnings leave the remaining places to errors.
const WARNINGS_MAX: usize = 48;
/// How many times `after` the warning of an outage must have lasted before an error is news.
const ESCALATION_AGE: u64 = 5;
const MORE_FINDINGS: &str = "more-findings";

/// What a message says about its problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Firing,
    Resolved,
}

/// Updates the notices. A problem is due once it has been present for `after` in total, and it ends
/// once it has been gone for `after` without a break. Nothing changes while the problems stay as
/// they are, so that a lasting problem causes no writes.
pub(crate) fn advance(
    notices: &mut Vec<Notice>,
    problems: &Problems,
    after: Duration,
    now: Duration,
) {
    let (after, now) = (millis(after), millis(now).max(1));
    let found = assign(notices, &problems.all);
    let more = found.iter().zip(&problems.all).filter(|it| it.0.is_none());
    let mut new: Vec<&Notice> = more.map(|(_, problem)| problem).collect();
    // A failed deployment goes last, because it looks for the notices of its services.
    new.sort_by_key(|problem| problem.occurrence != 0);
    let mut failed_again = Vec::new();
    for (at, notice) in notices.iter_mut().enumerate() {
        // The clock has jumped back.
        if notice.since_millis > now {
            (notice.since_millis, notice.absent_millis) = (now, 0);
        }
        notice.gone_since_millis = notice.gone_since_millis.min(now);
        match found.iter().position(|it| *it == Some(at)) {
            Some(problem) => {
                let problem = &problems.all[problem];
                // An announced deployment stays so, because it needs its resolution.
                if notice.occurrence != problem.occurrence && !is_announced(notice) {
                    failed_again.push((at, problem));
                }
                present(notice, problem, after, now);
            }
            None if notice.ended || notice.code == MORE_FINDINGS || is_hidden(notice, problems) => {
            }
            None => absent(notice, after, now),
        }
    }
    for (at, problem) in failed_again {
        cover(notices, at, problem);
    }
    let mut others = 0;
    for (number, problem) in new.into_iter().enumerate() {
        let max = if problem.is_error {
            NOTICES_MAX
        } else {
            WARNINGS_MAX
        };
        if !make_room(notices, max) {
            others += 1;
            continue;
        }
        notices.push(opened(problem, number, now));
        if problem.occurrence != 0 {
            let at = notices.len() - 1;
            cover(notices, at, problem);
        }
    }
    count_others(notices, others, after, now);
    notices.retain(|notice| !notice.ended || is_announced(notice));
}

/// Returns the messages to send, in order.
pub(crate) fn due(notices: &[Notice]) -> Vec<(&Notice, Status)> {
    let mut due = Vec::new();
    for notice in notices {
        if notice.stage() == NoticeStage::Due {
            due.push((notice, Status::Firing));
        }
        if notice.ended {
            due.push((notice, Status::Resolved));
        }
    }
    due
}

/// Records that the webhook has accepted a message.
pub(crate) fn accept(notices: &mut Vec<Notice>, key: &str, status: Status) {
    match status {
        Status::Resolved => notices.retain(|notice| notice.key != key),
        Status::Firing => notices
            .iter_mut()
            .filter(|notice| notice.key == key)
            .for_each(|notice| notice.set_stage(NoticeStage::Sent)),
    }
}

/// Adds the notice of a lost quorum that the manager on the node `own` has kept.
pub(crate) fn adopt(notices: &mut Vec<Notice>, lost: &Notice, own: &str) {
    let is_sent = lost.stage() == NoticeStage::Sent;
    let is_same =
        |it: &&mut Notice| it.key == lost.key || it.identity == lost.identity && !it.ended;
    if let Some(known) = notices.iter_mut().find(is_same) {
        if is_sent {
            known.set_stage(NoticeStage::Sent);
        }
        return;
    }
    // The manager was offline, and the others had a quorum with which they reported that.
    let was_alone = notices
        .iter()
        .any(|it| it.is_outage && is_announced(it) && it.objects.iter().any(|id| id == own));
    if is_sent || !was_alone {
        make_room(notices, NOTICES_MAX);
        notices.push(lost.clone());
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn is_announced(notice: &Notice) -> bool {
    matches!(notice.stage(), NoticeStage::Due | NoticeStage::Sent)
}

/// Returns the position of each problem's notice, if it has one.
fn assign(notices: &[Notice], problems: &[Notice]) -> Vec<Option<usize>> {
    let same = |problem: &Notice| {
        notices
            .iter()
            .position(|it| !it.ended && it.identity == problem.identity)
    };
    let mut found: Vec<Option<usize>> = problems.iter().map(same).collect();
    for (number, problem) in problems.iter().enumerate() {
        if found[number].is_none() {
            let heirs = (0..notices.len())
                .filter(|at| continues(&notices[*at], problem) && !found.contains(&Some(*at)));
            let heir = heirs.min_by_key(|at| !is_announced(&notices[*at]));
            found[number] = heir;
        }
    }
    found
}

/// Whether `problem` is the outage of `notice` under another subject. Once an outage is announced,
/// a cause elsewhere is news, even if it affects the same service.
fn continues(notice: &Notice, problem: &Notice) -> bool {
    let compared = if is_announced(notice) { 1 } else { OBJECTS_MAX };
    let mut objects = problem.objects.iter().take(compared);
    !notice.ended
        && notice.is_outage
        && problem.is_outage
        && objects.any(|id| notice.objects.contains(id))
}

/// Whether the notice has no finding only because another outage hides it.
fn is_hidden(notice: &Notice, problems: &Problems) -> bool {
    let Some(subject) = notice.objects.first() else {
        return false;
    };
    let hides = |other: &Notice| other.is_outage && other.objects.contains(subject);
    is_announced(notice)
        && if notice.is_outage {
            problems.all.iter().any(hides)
        } else {
            problems.silent_nodes.contains(subject)
        }
}

fn opened(problem: &Notice, number: usize, now: u64) -> Notice {
    let mut notice = problem.clone();
    if notice.key.is_empty() {
        notice.key = format!("{now:x}-{number}");
    }
    notice.since_millis = now;
    if problem.occurrence != 0 {
        notice.set_stage(NoticeStage::Due);
    }
    notice
}

fn present(notice: &mut Notice, problem: &Notice, after: u64, now: u64) {
    if notice.gone_since_millis != 0 {
        notice.absent_millis += now - notice.gone_since_millis;
        notice.gone_since_millis = 0;
    }
    notice.identity.clone_from(&problem.identity);
    let is_waiting = notice.stage() == NoticeStage::Waiting;
    // Keep the earlier objects, because an outage can outlive its cause.
    let (first, second) = if is_waiting || !notice.is_outage {
        (&problem.objects, &notice.objects)
    } else {
        (&notice.objects, &problem.objects)
    };
    let mut objects = first.clone();
    if notice.is_outage {
        objects.extend(second.iter().filter(|id| !first.contains(id)).cloned());
    }
    objects.truncate(OBJECTS_MAX);
    notice.objects = objects;
    let lasted = (now - notice.since_millis).saturating_sub(notice.absent_millis);
    // An outage often begins as a warning, which then stands for it.
    let is_news = !notice.is_outage || lasted >= after.saturating_mul(ESCALATION_AGE);
    let is_worse = is_news && problem.is_error && !notice.is_error;
    let is_due = if is_waiting {
        lasted >= after
    } else {
        is_worse || notice.occurrence != problem.occurrence
    };
    if is_due || is_waiting && (&notice.code, &notice.subject) != (&problem.code, &problem.subject)
    {
        notice.code.clone_from(&problem.code);
        notice.subject.clone_from(&problem.subject);
        notice.text.clone_from(&problem.text);
        notice.advice.clone_from(&problem.advice);
        (notice.is_error, notice.occurrence) = (problem.is_error, problem.occurrence);
    }
    if is_due {
        notice.set_stage(NoticeStage::Due);
    }
}

fn absent(notice: &mut Notice, after: u64, now: u64) {
    if notice.gone_since_millis == 0 {
        notice.gone_since_millis = now;
    }
    notice.ended = now - notice.gone_since_millis >= after;
}

/// Lets the notice of a failing service stand for the failed deployment at `at`, if there is one. A
/// message about a problem that is older than the deployment does not.
fn cover(notices: &mut [Notice], at: usize, deployment: &Notice) {
    let covers = |it: &&mut Notice| {
        (it.is_outage || it.code == Code::UpdateStopped.as_str())
            && !it.ended
            && if is_announced(it) {
                it.since_millis >= deployment.since_millis
            } else {
                it.gone_since_millis == 0
            }
            && it
                .objects
                .first()
                .is_some_and(|id| deployment.objects.contains(id))
    };
    let Some(service) = notices.iter_mut().find(covers) else {
        return;
    };
    if service.stage() == NoticeStage::Waiting {
        let text = format!("{}: {}", deployment.subject, deployment.text);
        service.text = bounded(&text, TEXT_MAX);
        service.is_error = true;
        service.set_stage(NoticeStage::Due);
    }
    notices[at].set_stage(NoticeStage::Covered);
}

/// Drops the oldest ended notices until there are fewer than `max`. Returns whether there are.
fn make_room(notices: &mut Vec<Notice>, max: usize) -> bool {
    if notices.iter().filter(|notice| !notice.ended).count() >= max {
        return false;
    }
    while notices.len() >= NOTICES_MAX
        && let Some(oldest) = notices.iter().position(|notice| notice.ended)
    {
        notices.remove(oldest);
    }
    true
}

/// Updates the notice that stands for the `count` problems without one.
fn count_others(notices: &mut Vec<Notice>, count: usize, after: u64, now: u64) {
    let problem = Notice {
        key: format!("{now:x}-more"),
        identity: MORE_FINDINGS.to_owned(),
        code: MORE_FINDINGS.to_owned(),
        subject: "swarm".to_owned(),
        text: format!("too many findings to send: {count} more"),
        advice: "run `swarm status`".to_owned(),
        ..Notice::default()
    };
    let known = notices
        .iter()
        .position(|it| it.code == MORE_FINDINGS && !it.ended);
    match known {
        Some(at) if count == 0 => absent(&mut notices[at], after, now),
        Some(at) => present(&mut notices[at], &problem, after, now),
        None if count == 0 => {}
        None => {
            notices.retain(|it| it.code != MORE_FINDINGS);
            notices.push(opened(&problem, 0, now));
        }
    }
}

#[cfg(test)]
mod tests;
