//! Answers `AssessServices`.

use std::collections::BTreeSet;
use std::time::Duration;

use super::assessment::{Assessment, Phase, failure};
use super::objects::{Objects, is_being_removed};
use super::slots::Scope;
use crate::defaults::STACK_LABEL;
use crate::time::{since_epoch, timestamp};
use crate::v1::{
    AssessServicesRequest, AssessServicesResponse, DeployedService, RunVerdict, ServiceAssessment,
};

/// How long a service may crash if it starts again together with others, beyond its own stack. Nothing
/// tells whether it needs them.
const PATIENCE: Duration = Duration::from_secs(60);

/// Judges the current versions of the requested services. `is_reconciled` says whether the
/// orchestrator has caught up with the service of an ID.
pub fn judge(
    request: &AssessServicesRequest,
    objects: &dyn Objects,
    now: Duration,
    is_reconciled: impl Fn(&str) -> bool,
) -> AssessServicesResponse {
    // Another manager's clock may be ahead.
    let since = request.since.as_ref().map_or(now, since_epoch).min(now);
    let (others, mut all, mut services) = (objects.all_services(), Vec::new(), Vec::new());
    let named = request
        .services
        .iter()
        .filter_map(|it| objects.find_service(&it.r#ref));
    let stacks = BTreeSet::from_iter(named.map(|it| it.labels().get(STACK_LABEL)));
    for wanted in &request.services {
        let Some(service) = objects.find_service(&wanted.r#ref) else {
            continue;
        };
        let stack = service.labels().get(STACK_LABEL);
        let has_strangers = request.any_version
            && request.services.len() > 1
            && (stack.is_none() || stacks.len() > 1)
            && service
                .task_spec()
                .is_some_and(|it| !it.networks.is_empty());
        let scope = Scope {
            awaits_run: true,
            patience: if has_strangers {
                PATIENCE
            } else {
                Duration::ZERO
            },
            slots: &wanted.slots,
            replaced: &wanted.replaced_task_ids,
            any_version: request.any_version,
            since,
        };
        let mut found =
            DeployedService::of(service, others.iter().copied()).assess_in(scope, objects, now);
        let has_surplus = || {
            objects
                .tasks_of(&service.id)
                .iter()
                .any(|it| is_being_removed(objects, it))
        };
        // A failure action may be about to roll the service back.
        let is_decided = [Phase::Done, Phase::Failed].contains(&found.phase);
        if (found.phase == Phase::Done && has_surplus())
            || (is_decided && !is_reconciled(&service.id))
        {
            found.phase = Phase::Waiting;
        }
        services.push(ServiceAssessment {
            id: service.id.clone(),
            verdict: verdict(std::slice::from_ref(&found)).into(),
            text: found.text.clone(),
            verifying: found.phase == Phase::Verifying && found.task_id.is_empty(),
            ready_slots: found.ready_slots,
            failed_task_ids: found.failed_tasks.clone(),
            absent_member: String::new(),
        });
        all.push(found);
    }
    let due = all.iter().filter_map(|it| it.due).min();
    AssessServicesResponse {
        verdict: verdict(&all).into(),
        failure: failure(&all).map(|it| it.text.clone()).unwrap_or_default(),
        services,
        recheck_after: due.and_then(|due| due.saturating_sub(now).try_into().ok()),
        since: Some(timestamp(since)),
    }
}

fn verdict(all: &[Assessment]) -> RunVerdict {
    match failure(all) {
        Some(_) => RunVerdict::Fails,
        None if all.iter().all(|it| it.phase == Phase::Done) => RunVerdict::Runs,
        None => RunVerdict::Undecided,
    }
}

#[cfg(test)]
mod tests;
