//! Answers a request for a plan.

use std::time::Duration;

use swarm_proto::v1::{
    CopyState, PlanRestoreRequest, RestoreScope, RestoreStep, RestoreStepKind, WantedData,
};

use crate::error::PlanError;
use crate::inventory::Inventory;
use crate::selection::{Scope, select};
use crate::steps::{Giving, Skip, Step};
use crate::wording::Wording;
use crate::{explain, single};

/// Decides which data the slots in the request's scope get. The steps are in the order in which nodes
/// should be chosen for them. `now` is the time since the Unix epoch.
#[must_use]
pub fn plan(
    inventory: &Inventory,
    request: &PlanRestoreRequest,
    now: Duration,
) -> Vec<RestoreStep> {
    let words = Wording {
        inventory,
        now: Some(now),
    };
    let scope = match request.scope() {
        RestoreScope::Missing if request.replace => Scope::Replacing,
        RestoreScope::Missing => Scope::Missing,
        RestoreScope::Cluster => Scope::Cluster {
            keeps_nodes: request.keep_nodes,
        },
        RestoreScope::Node => Scope::Node(&request.node),
        RestoreScope::Backup => {
            let first = request.backups.first();
            let given = first.map(|it| single::backup(inventory, it, request));
            return Vec::from_iter(given.map(|it| of_single(&words, it, request)));
        }
        RestoreScope::Copy => {
            let given = single::copy(inventory, request).transpose();
            return Vec::from_iter(given.map(|it| of_single(&words, it, request)));
        }
    };
    let mut steps = select(inventory, &request.backups, scope);
    for step in &mut steps {
        if let Step::Give(given) = step {
            given.unseen = given.newer_elsewhere(&request.backups);
            // An intact volume is kept, and a rehearsal gives up nothing.
            given.needs_choice |= given.unseen.is_some()
                && scope != Scope::Replacing
                && !inventory.cluster.rehearsal
                && given
                    .instead_of
                    .is_some_and(|it| !inventory.is_available(it));
        }
    }
    if request.scope() == RestoreScope::Cluster {
        // Each earlier restore has left such a series of backups.
        steps.retain(|it| !matches!(it, Step::Skip(_, Skip::Succeeded(_))));
    }
    let is_of_node = request.scope() == RestoreScope::Node;
    // A slot's other volumes follow the first, and a standby is of use only where it is. Volumes whose
    // former host is Ready come next, so that they find it free.
    steps.sort_by_key(|step| match step {
        Step::Give(it) if it.source.state() == CopyState::Standby => 0,
        // No task waits for it, so it must be there before the slot's other volumes are.
        Step::Give(it) if it.instead_of.is_none() && !it.slots.is_empty() && is_of_node => 1,
        Step::Give(it) if it.source.is_backup() && inventory.has_host(&it.source.hostname) => 2,
        _ => 3,
    });
    let convert = |step: Step<'_>| {
        let mut converted = convert(&words, &step, request);
        if let Some(data) = &mut converted.data {
            let is_free = data.node_id.is_empty() && data.host.is_empty();
            if is_free && request.scope() == RestoreScope::Missing {
                data.node_id.clone_from(&request.node);
            }
            data.must_run =
                scope.starts_tasks() && !data.slots.is_empty() && !inventory.cluster.rehearsal;
        }
        converted
    };
    steps.into_iter().map(convert).collect()
}

fn of_single(
    words: &Wording<'_>,
    given: Result<Giving<'_>, PlanError>,
    request: &PlanRestoreRequest,
) -> RestoreStep {
    let mut given = match given {
        Ok(given) => given,
        Err(error) => {
            return RestoreStep {
                kind: RestoreStepKind::Problem.into(),
                message: error.to_string(),
                ..RestoreStep::default()
            };
        }
    };
    // Naming a file or a copy is a decision against other backups.
    given.unseen = given.newer_elsewhere(&request.backups);
    let mut step = convert(words, &Step::Give(given), request);
    if let Some(data) = &mut step.data {
        data.replace = request.replace;
    }
    step
}

fn convert(words: &Wording<'_>, step: &Step<'_>, request: &PlanRestoreRequest) -> RestoreStep {
    let mut converted = RestoreStep {
        message: explain::step(words, step, &request.location),
        ..RestoreStep::default()
    };
    let mut data = WantedData {
        slots: step.slots().to_vec(),
        ..WantedData::default()
    };
    let kind = match step {
        Step::Skip(..) | Step::Kept(_) => return converted,
        Step::Lost(..) | Step::OnlyPredecessor(..) | Step::Unreadable(_) | Step::Diverged(..) => {
            RestoreStepKind::Problem
        }
        Step::NoHost(backup, ..) => {
            data.source = Some((*backup).clone());
            RestoreStepKind::NoHost
        }
        Step::Give(given) => {
            data = wanted(words.inventory, given);
            converted.warnings = explain::warnings(words, given);
            converted.newer_backup = given
                .unseen
                .map(|it| it.location.clone())
                .unwrap_or_default();
            if given.needs_choice {
                RestoreStepKind::Choice
            } else {
                RestoreStepKind::Change
            }
        }
    };
    converted.set_kind(kind);
    converted.data = Some(data);
    converted
}

fn wanted(inventory: &Inventory, given: &Giving<'_>) -> WantedData {
    let is_intact = given
        .instead_of
        .is_some_and(|it| inventory.is_available(it));
    let mut passed_over = Vec::from_iter(given.newer.iter().map(|it| it.id.clone()));
    // Naming another volume is a decision against the intact one, which needs no question.
    let left = given
        .instead_of
        .filter(|_| is_intact && given.source.is_volume());
    passed_over.extend(
        left.map(|it| it.id.clone())
            .filter(|id| !passed_over.contains(id)),
    );
    WantedData {
        name: given.name.to_owned(),
        source: Some(given.source.clone()),
        slots: given.slots.clone(),
        instead_of: given.instead_of.map(|it| it.id.clone()).unwrap_or_default(),
        host: given.host.unwrap_or_default().to_owned(),
        node_id: given.node_id.unwrap_or_default().to_owned(),
        replace: is_intact && given.source.is_backup(),
        passed_over,
        must_run: false,
    }
}
