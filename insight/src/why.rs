//! Why an object is as it is: the chain from what somebody wants to what happens now.
//!
//! Pure functions of the state and a time. What only a node knows (the last lines of a log, its disks) is put in by the
//! caller, who is told where it is ([`Said`]).

mod advice;
mod network;
mod node;
mod service;
mod slot;

use std::cell::OnceCell;
use std::time::Duration;

use swarm_manager::scheduler::Scheduler;
use swarm_proto::v1::{Explanation, ExplanationPart, ObjectKind};
use swarm_store::{ResolveError, State};

pub(crate) use self::advice::of as advice_for;
pub(crate) use self::network::overlap;
pub(crate) use self::node::why_down;
pub use self::service::{Place, Standing, standing};
pub(crate) use self::service::{closed_ports, stopped};
pub use self::slot::Situation;
pub(crate) use self::slot::ending;

/// The code of a cluster that cannot decide anything.
pub const QUORUM_LOST: &str = "quorum-lost";

/// Kinds that can be explained, in the order in which a bare name is looked for.
const KINDS: [ObjectKind; 4] = [
    ObjectKind::Service,
    ObjectKind::Task,
    ObjectKind::Node,
    ObjectKind::Network,
];

/// What there is to look at.
pub struct View<'a> {
    /// The cluster.
    pub state: &'a State,
    /// Since the Unix epoch.
    pub now: Duration,
    scheduler: OnceCell<Scheduler>,
}

impl<'a> View<'a> {
    /// The state at a time.
    #[must_use]
    pub fn new(state: &'a State, now: Duration) -> Self {
        Self {
            state,
            now,
            scheduler: OnceCell::new(),
        }
    }

    /// The scheduler's own view of the state: made when somebody asks why a task has no node.
    pub(crate) fn scheduler(&self) -> &Scheduler {
        self.scheduler.get_or_init(|| Scheduler::new(self.state))
    }
}

/// A task whose last lines say more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    /// Where it ran.
    pub node_id: String,
    /// The task.
    pub task_id: String,
    /// The part of the explanation to which the lines belong.
    pub part: usize,
}

/// An explanation, and whose last lines belong into it.
#[derive(Clone, Debug, Default)]
pub struct Explained {
    /// As it is told.
    pub explanation: Explanation,
    /// Nobody, if there is nothing to read.
    pub said: Option<Said>,
}

/// The object that people mean. Without a kind: a service of this name, or else a task, node or network.
///
/// # Errors
/// There is none, or several.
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
        _ => return None,
    };
    explained.explanation.set_kind(kind);
    id.clone_into(&mut explained.explanation.id);
    Some(explained)
}

/// A part that says something good.
fn good(subject: impl Into<String>, text: impl Into<String>) -> ExplanationPart {
    ExplanationPart {
        subject: subject.into(),
        well: true,
        text: text.into(),
        lines: Vec::new(),
    }
}

/// A part that says something bad, with what it goes by.
fn bad(subject: impl Into<String>, text: impl Into<String>, lines: Vec<String>) -> ExplanationPart {
    ExplanationPart {
        subject: subject.into(),
        well: false,
        text: text.into(),
        lines,
    }
}
