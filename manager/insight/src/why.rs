//! `swarm why`: explains an object's state, from its spec to its current status.
//!
//! The verdict, the code and the advice come from the findings of the [report](crate::report) that
//! affect the object; the files below add only descriptions. Everything is pure. The caller adds
//! the last lines of a log ([`LogSource`]).

mod details;
mod lookup;
mod network;
mod node;
mod service;
mod spec;
mod stack;
mod task;
mod volume;

use swarm_proto::v1::{Explanation, ExplanationPart, Finding, ObjectKind, Report, Severity};

pub use self::lookup::resolve;
pub(crate) use self::lookup::suggestion;
pub use crate::replica::ReplicaState;
pub(crate) use crate::replica::ending;
use crate::replica::replica_state;
use crate::report::{Code, affects};
pub use crate::service_health::{Replica, ServiceHealth, service_health};
pub use crate::view::View;

/// Maximum number of findings that get a section.
const FINDINGS_SHOWN: usize = 8;
/// Maximum number of supporting lines in the section of a finding.
const DETAILS_SHOWN: usize = 6;

/// A task whose last log lines should be added to an explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSource {
    /// ID of the node that ran the task.
    pub node_id: String,
    /// ID of the task.
    pub task_id: String,
    /// Index of the section in the explanation's `parts` to which the log lines are appended.
    pub part: usize,
}

/// An explanation, and the task whose log lines the caller should add to it.
#[derive(Clone, Debug, Default)]
pub struct Explained {
    /// The explanation to return to the client.
    pub explanation: Explanation,
    /// The task whose log should be added, if any.
    pub log_source: Option<LogSource>,
}

/// Explains an object that [`resolve`] has found; `None` for a kind that has nothing to explain.
#[must_use]
pub fn explain(view: &View<'_>, report: &Report, kind: ObjectKind, id: &str) -> Option<Explained> {
    let state = view.state;
    // A task that was replaced shares the verdict of its slot.
    let ids: Vec<&str> = match kind {
        ObjectKind::Task => {
            let tasks = task::slot_tasks(view, state.task(id)?);
            tasks.into_iter().map(|task| task.id.as_str()).collect()
        }
        _ => vec![id],
    };
    let findings = findings_for(report, &ids);
    let cause = cause(&findings);
    let mut explained = match kind {
        ObjectKind::Service => service::explain(view, state.service(id)?, cause),
        ObjectKind::Task => task::explain(view, state.task(id)?, cause),
        ObjectKind::Node => node::explain(view, state.node(id)?, cause),
        ObjectKind::Network => network::explain(view, state.network(id)?, cause),
        ObjectKind::ClusterVolume => volume::explain(view, state.volume(id)?, cause),
        _ => return None,
    };
    explained.explanation.set_kind(kind);
    id.clone_into(&mut explained.explanation.id);
    conclude(&mut explained.explanation, report, &findings);
    let codes = [Code::Starting, Code::Updating].map(Code::as_str);
    if codes.contains(&explained.explanation.code.as_str()) {
        explained.explanation.code = step(view, kind, id).unwrap_or_else(|| "replacing".to_owned());
    }
    Some(explained)
}

/// Returns the step of a service or task that is being deployed: "pending", "starting", "replacing"
/// or "stopping". Scripts of release 54d585f compare the code of an explanation with these. Returns
/// `None` between the steps of an update.
fn step(view: &View<'_>, kind: ObjectKind, id: &str) -> Option<String> {
    let state = match kind {
        ObjectKind::Task => replica_state(view, &task::slot_tasks(view, view.state.task(id)?)),
        _ => service_health(view, view.state.service(id)?)
            .worst()?
            .state
            .clone(),
    };
    state.is_transient().then_some(state.code)
}

/// Explains a stack; `None` if no service belongs to a stack of that name.
#[must_use]
pub fn explain_stack(view: &View<'_>, report: &Report, name: &str) -> Option<Explained> {
    let members = stack::members(view.state, name)?;
    let findings = findings_for(report, &members.ids());
    let mut explained = stack::explain(view, name, &members, &findings, cause(&findings));
    conclude(&mut explained.explanation, report, &findings);
    Some(explained)
}

/// Explains all volumes of one name; `None` if there is none.
pub(crate) fn volumes_named(view: &View<'_>, report: &Report, name: &str) -> Option<Explained> {
    let each = view.state.volumes_named(name).filter_map(|volume| {
        let explained = explain(view, report, ObjectKind::ClusterVolume, &volume.id)?;
        Some((&**volume, explained.explanation))
    });
    let mut all = volume::combine(name, each.collect())?;
    all.explanation.outdated.clone_from(&report.outdated);
    Some(all)
}

/// Returns the findings that affect one of the objects, most severe first. A lost quorum affects
/// every object.
fn findings_for<'a>(report: &'a Report, ids: &[&str]) -> Vec<&'a Finding> {
    let applies = |finding: &&Finding| {
        Code::of(finding) == Some(Code::QuorumLost) || ids.iter().any(|id| affects(finding, id))
    };
    report.findings.iter().filter(applies).collect()
}

/// Returns the finding that decides an object's last known state, if it is not healthy.
fn cause<'a>(findings: &[&'a Finding]) -> Option<&'a Finding> {
    let decides = |code: Code| code != Code::QuorumLost && !code.is_informational();
    let mut findings = findings.iter().copied();
    findings.find(|finding| Code::of(finding).is_some_and(decides))
}

/// Sets the verdict and the advice, and adds a section for each finding.
fn conclude(explanation: &mut Explanation, report: &Report, findings: &[&Finding]) {
    let mut all = findings.iter().copied();
    let quorum = all.find(|finding| Code::of(finding) == Some(Code::QuorumLost));
    // Report a lost quorum first, because no other problem can be fixed without one.
    let verdict = quorum.or(cause(findings));
    explanation.healthy = verdict.is_none();
    explanation.code = verdict.map_or_else(String::new, |finding| finding.code.clone());
    if let Some(quorum) = quorum {
        explanation.summary = format!(
            "{}; last known state, which may be stale: {}",
            quorum.text, explanation.summary
        );
    }
    let has_replicas = matches!(explanation.kind(), ObjectKind::Service | ObjectKind::Task);
    let is_stack = explanation.kind() == ObjectKind::Unspecified;
    for finding in findings.iter().take(FINDINGS_SHOWN) {
        let code = Code::of(finding);
        if !explanation.advice.contains(&finding.advice) {
            explanation.advice.push(finding.advice.clone());
        }
        // The sections about replicas already describe these findings, in more detail.
        if has_replicas && code.is_some_and(Code::describes_replicas) {
            continue;
        }
        let details = finding.details.iter().take(DETAILS_SHOWN).cloned();
        // A stack already has a section for each of its services.
        let service = finding
            .subject_object()
            .filter(|it| is_stack && it.kind() == ObjectKind::Service)
            .map(|it| it.name.as_str());
        let mut parts = explanation.parts.iter_mut();
        if let Some(part) = parts.find(|part| Some(part.subject.as_str()) == service) {
            part.lines.push(finding.text.clone());
            part.lines.extend(details);
            continue;
        }
        let is_own = is_subject(finding, &explanation.id);
        explanation.parts.push(ExplanationPart {
            subject: if is_own {
                &finding.code
            } else {
                &finding.subject
            }
            .clone(),
            healthy: finding.severity() == Severity::Note
                && code.is_some_and(Code::is_informational),
            text: finding.text.clone(),
            lines: details.collect(),
        });
    }
    explanation.findings = findings.iter().copied().cloned().collect();
    explanation.outdated.clone_from(&report.outdated);
}

/// Whether the object has the root cause of the finding.
fn is_subject(finding: &Finding, id: &str) -> bool {
    finding.subject_object().is_some_and(|it| it.id == id)
}

/// Words a finding as the summary of the object with this name and ID.
fn headline(name: &str, id: &str, cause: &Finding) -> String {
    let Finding { subject, text, .. } = cause;
    match Code::of(cause) {
        _ if !is_subject(cause, id) => format!("{name} is affected by {subject}: {text}"),
        Some(
            Code::NodeDown
            | Code::NodeUnreachable
            | Code::ManagerUnreachable
            | Code::Paused
            | Code::Drained,
        ) => format!("{name} is {text}"),
        Some(
            Code::AddressPoolExhausted
            | Code::Removing
            | Code::Missing
            | Code::Diverged
            | Code::EmptyCopy,
        ) => format!("{name} {text}"),
        _ => format!("{name}: {text}"),
    }
}

/// Builds a section of an explanation that reports `subject` as healthy.
fn good(subject: impl Into<String>, text: impl Into<String>) -> ExplanationPart {
    ExplanationPart {
        subject: subject.into(),
        healthy: true,
        text: text.into(),
        lines: Vec::new(),
    }
}

/// Builds a section of an explanation that reports a problem, with supporting detail lines.
fn bad(subject: impl Into<String>, text: impl Into<String>, lines: Vec<String>) -> ExplanationPart {
    ExplanationPart {
        subject: subject.into(),
        healthy: false,
        text: text.into(),
        lines,
    }
}
