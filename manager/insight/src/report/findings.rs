//! Collects findings, and lets later checks add their effects to the finding of the root cause.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use swarm_proto::v1::{AffectedObject, Finding, Service, Severity, Task};
use swarm_store::State;

use super::code::Code;
use super::objects;

/// Maximum number of supporting lines per finding.
const DETAILS_MAX: usize = 16;
/// Maximum number of characters in a text, which may come from a node or a container.
const TEXT_MAX: usize = 2000;

/// A reference to a finding in [`Findings`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Handle(usize);

/// A finding that is being built.
pub(super) struct Draft {
    pub(super) code: Code,
    finding: Finding,
    affected_ids: BTreeSet<String>,
    details_omitted: usize,
}

impl Draft {
    pub(super) fn severity(&self) -> Severity {
        self.finding.severity()
    }

    pub(super) fn set_severity(&mut self, severity: Severity) {
        self.finding.set_severity(severity);
    }

    /// Raises the severity to at least `severity`.
    pub(super) fn raise(&mut self, severity: Severity) {
        self.set_severity(self.severity().max(severity));
    }

    pub(super) fn advice(&self) -> &str {
        &self.finding.advice
    }

    /// Replaces the advice.
    pub(super) fn advise(&mut self, advice: String) {
        self.finding.advice = bounded(advice);
    }

    /// Adds a supporting line.
    pub(super) fn detail(&mut self, line: impl Into<String>) {
        if self.finding.details.len() < DETAILS_MAX {
            self.finding.details.push(bounded(line.into()))
        } else {
            self.details_omitted += 1
        }
    }

    /// Adds an affected object, unless it is listed already.
    pub(super) fn affects(&mut self, object: AffectedObject) {
        if self.affected_ids.insert(object.id.clone()) {
            self.finding.affected.push(object);
        }
    }

    /// Adds a task and its service to the affected objects.
    pub(super) fn affects_task(&mut self, state: &State, task: &Task) {
        if let Some(service) = state.service(&task.service_id) {
            self.affects(objects::service(service));
            self.affects(objects::task(state, task));
        }
    }

    /// Adds a line about the effect on a service, and lists the service as affected.
    pub(super) fn effect_on(&mut self, service: &Service, effect: &str) {
        self.affects(objects::service(service));
        self.detail(format!("{}: {effect}", service.name()));
    }
}

/// The findings of one report.
#[derive(Default)]
pub(super) struct Findings {
    drafts: Vec<Draft>,
    /// The findings that several checks contribute to, by code and object ID.
    shared: BTreeMap<(Code, String), Handle>,
    /// The finding that explains why a node is unavailable, by node ID.
    unavailable: BTreeMap<String, Handle>,
}

impl Findings {
    /// Adds a finding whose root cause is in the object `subject`.
    pub(super) fn add(
        &mut self,
        code: Code,
        subject: AffectedObject,
        text: impl Into<String>,
        advice: impl Into<String>,
    ) -> Handle {
        let handle = self.add_general(code, subject.label(), text, advice);
        self[handle].affects(subject);
        handle
    }

    /// Adds a finding whose subject is not a single object, such as "managers".
    pub(super) fn add_general(
        &mut self,
        code: Code,
        subject: impl Into<String>,
        text: impl Into<String>,
        advice: impl Into<String>,
    ) -> Handle {
        self.drafts.push(Draft {
            code,
            finding: Finding {
                code: code.as_str().to_owned(),
                severity: code.severity().into(),
                subject: subject.into(),
                text: bounded(text.into()),
                advice: bounded(advice.into()),
                ..Finding::default()
            },
            affected_ids: BTreeSet::new(),
            details_omitted: 0,
        });
        Handle(self.drafts.len() - 1)
    }

    /// Returns the finding for a code and an object ID. The first call for a key creates it with `add`.
    pub(super) fn get_or_add(
        &mut self,
        key: (Code, String),
        add: impl FnOnce(&mut Self) -> Handle,
    ) -> Handle {
        if let Some(handle) = self.shared.get(&key) {
            return *handle;
        }
        let handle = add(self);
        self.shared.insert(key, handle);
        handle
    }

    /// Returns the first warning or error that affects an object and has one of the wanted codes.
    pub(super) fn affecting(&self, id: &str, is_wanted: impl Fn(Code) -> bool) -> Option<Handle> {
        let found = self.drafts.iter().position(|draft| {
            draft.severity() > Severity::Note
                && is_wanted(draft.code)
                && draft.affected_ids.contains(id)
        });
        found.map(Handle)
    }

    /// Records why a node is unavailable. The first cause that is recorded for a node stays.
    pub(super) fn set_node_cause(&mut self, node_id: &str, cause: Handle) {
        self.unavailable.entry(node_id.to_owned()).or_insert(cause);
    }

    /// Returns the finding that says that a node is down, unreachable, drained or paused.
    pub(super) fn node_cause(&self, node_id: &str) -> Option<Handle> {
        self.unavailable.get(node_id).copied()
    }

    /// Returns the finding that says that a node is down or unreachable.
    pub(super) fn outage(&self, node_id: &str) -> Option<Handle> {
        let cause = self.node_cause(node_id)?;
        (!matches!(self[cause].code, Code::Drained | Code::Paused)).then_some(cause)
    }

    /// Returns the findings, most severe first, and otherwise in the order of the checks.
    pub(super) fn finish(self) -> Vec<Finding> {
        let finish = |mut draft: Draft| {
            if draft.details_omitted > 0 {
                let more = format!("and {} more", draft.details_omitted);
                draft.finding.details.push(more);
            }
            draft.finding
        };
        let mut all: Vec<Finding> = self.drafts.into_iter().map(finish).collect();
        all.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        all
    }
}

impl Index<Handle> for Findings {
    type Output = Draft;

    fn index(&self, handle: Handle) -> &Draft {
        &self.drafts[handle.0]
    }
}

impl IndexMut<Handle> for Findings {
    fn index_mut(&mut self, handle: Handle) -> &mut Draft {
        &mut self.drafts[handle.0]
    }
}

/// Masks the secrets in a text, and shortens it.
fn bounded(text: String) -> String {
    let mut text = swarm_text::secrets::mask(&text).into_owned();
    if let Some((end, _)) = text.char_indices().nth(TEXT_MAX) {
        text.truncate(end);
        text.push('…');
    }
    text
}
