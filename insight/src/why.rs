//! `swarm why`: explains an object's state, from its spec to its current status.
//!
//! Explanations are pure functions of the cluster state and the current time. The caller adds
//! information that only a node has, such as the last lines of a log ([`LogSource`]).

mod advice;
mod network;
mod node;
mod service;
mod slot;
mod spec;
mod volume;

use std::cell::OnceCell;
use std::time::Duration;

use swarm_manager::scheduler::Scheduler;
use swarm_proto::v1::{Explanation, ExplanationPart, ObjectKind};
use swarm_store::{ResolveError, State};

pub(crate) use self::advice::of as advice_for;
pub(crate) use self::network::overlap;
pub(crate) use self::node::{draining, why_down};
pub use self::service::{Replica, ServiceHealth, service_health};
pub(crate) use self::service::{closed_ports, stopped};
pub use self::slot::ReplicaState;
pub(crate) use self::slot::ending;
pub(crate) use self::volume::{doubtful_copies, state_of as volume_state};

/// Machine-readable reason code for a cluster whose managers cannot commit changes.
pub const QUORUM_LOST: &str = "quorum-lost";

/// Object kinds that can be explained, in the order in which a name without a kind is looked up.
const KINDS: [ObjectKind; 5] = [
    ObjectKind::Service,
    ObjectKind::Task,
    ObjectKind::Node,
    ObjectKind::Network,
    ObjectKind::ClusterVolume,
];

/// The cluster's state at one point in time.
pub struct View<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The current time, as a duration since the Unix epoch.
    pub now: Duration,
    scheduler: OnceCell<Scheduler>,
}

impl<'a> View<'a> {
    /// Creates a view of `state` at time `now`.
    #[must_use]
    pub fn new(state: &'a State, now: Duration) -> Self {
        Self {
            state,
            now,
            scheduler: OnceCell::new(),
        }
    }

    /// Returns the scheduler's view of the state, built on first use to explain placement.
    pub(crate) fn scheduler(&self) -> &Scheduler {
        self.scheduler.get_or_init(|| Scheduler::new(self.state))
    }
}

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

/// Resolves a name or ID. Without a kind, tries services, tasks, nodes, networks and then volumes.
///
/// # Errors
/// Fails if no object matches, or if several do.
pub fn resolve(
    state: &State,
    kind: ObjectKind,
    reference: &str,
) -> Result<(ObjectKind, String), ResolveError> {
    if kind != ObjectKind::Unspecified {
        return Ok((kind, state.resolve(kind, reference)?));
    }
    let mut refused = None;
    for kind in KINDS {
        match state.resolve(kind, reference) {
            Ok(id) => return Ok((kind, id)),
            Err(error @ ResolveError::Ambiguous { .. }) => {
                refused.get_or_insert(error);
            }
            Err(ResolveError::NotFound { .. }) => {}
        }
    }
    Err(refused.unwrap_or_else(|| ResolveError::NotFound {
        kind: "service, task, node or network",
        reference: reference.to_owned(),
    }))
}

/// Explains an object that [`resolve`] has found; `None` for a kind that has nothing to explain.
#[must_use]
pub fn explain(view: &View<'_>, kind: ObjectKind, id: &str) -> Option<Explained> {
    let mut explained = match kind {
        ObjectKind::Service => service::explain(view, view.state.service(id)?),
        ObjectKind::Task => slot::explain(view, view.state.task(id)?),
        ObjectKind::Node => node::explain(view, view.state.node(id)?),
        ObjectKind::Network => network::explain(view, view.state.network(id)?),
        ObjectKind::ClusterVolume => volume::explain(view, view.state.volume(id)?),
        _ => return None,
    };
    explained.explanation.set_kind(kind);
    id.clone_into(&mut explained.explanation.id);
    Some(explained)
}

/// Explains all volumes of a name that [`resolve`] has found ambiguous; `None` for any other error.
pub(crate) fn explain_ambiguous(view: &View<'_>, error: &ResolveError) -> Option<Explained> {
    match error {
        ResolveError::Ambiguous {
            kind, reference, ..
        } if *kind == ObjectKind::ClusterVolume.word() => volume::explain_named(view, reference),
        _ => None,
    }
}

/// Builds a section of an explanation that reports `subject` as healthy.
fn good(subject: impl Into<String>, text: impl Into<String>) -> ExplanationPart {
    ExplanationPart {
        subject: subject.into(),
        well: true,
        text: text.into(),
        lines: Vec::new(),
    }
}

/// Builds a section of an explanation that reports a problem, with supporting detail lines.
fn bad(subject: impl Into<String>, text: impl Into<String>, lines: Vec<String>) -> ExplanationPart {
    ExplanationPart {
        subject: subject.into(),
        well: false,
        text: text.into(),
        lines,
    }
}
