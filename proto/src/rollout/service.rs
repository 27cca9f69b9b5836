//! Assesses a service from its slots, its hooks and its update.

use std::time::Duration;

use super::assessment::{Assessment, Phase, worst};
use super::awaited::{Overridden, fixed_replicas};
use super::model::{created_at, has_failed, is_scheduled};
use super::needs::{excuse, excuse_of_hook, has_health_check, suspect};
use super::objects::Objects;
use super::slots::{SKEW_MAX, Scope, Subject};
use crate::defaults::UPDATE_MONITOR;
use crate::task_model::is_counted;
use crate::time::{since_epoch, span};
use crate::v1::service_mode::Mode;
use crate::v1::{
    DependencyCondition, DeployedService, RunState, Service, ServiceSpec, Task, TaskState,
    TaskStatus, UpdateState,
};

impl DeployedService {
    /// Describes the current version of `service`. `others` include the services that depend on it.
    pub fn of<'a>(service: &Service, others: impl Iterator<Item = &'a Service>) -> Self {
        let mut dependencies = others
            .flat_map(|other| &other.spec)
            .flat_map(|spec| &spec.depends_on);
        let is_awaited = service.may_complete()
            && dependencies.any(|it| {
                it.service == service.name() && it.condition() == DependencyCondition::Completed
            });
        Self {
            id: service.id.clone(),
            name: service.name().to_owned(),
            image: service
                .container()
                .map(|it| it.image.clone())
                .unwrap_or_default(),
            revision: service.revision,
            mode: service.spec.as_ref().and_then(|spec| spec.mode),
            force_update: service.spec.as_ref().map_or(0, ServiceSpec::force_update),
            must_complete: service.is_job() || is_awaited,
        }
    }

    /// Whether `service` has another spec for a reason other than the rollback of this version.
    #[must_use]
    pub fn is_superseded(&self, service: &Service) -> bool {
        service.id != self.id || service.revision > self.revision + u64::from(service.rolled_back)
    }

    /// Describes a later change of the number of replicas, if there is one.
    fn scaled_since(&self, service: &Service) -> Option<Overridden> {
        let deployed = fixed_replicas(self.mode?.mode?)?;
        let current = fixed_replicas(service.mode())?;
        (current != deployed).then_some(Overridden::Scaled(current))
    }

    /// Assesses the service and its tasks against this version. The text names the service.
    #[must_use]
    pub fn assess(&self, objects: &dyn Objects, now: Duration) -> Assessment {
        self.assess_in(Scope::default(), objects, now)
    }

    pub(super) fn assess_in(
        &self,
        scope: Scope<'_>,
        objects: &dyn Objects,
        now: Duration,
    ) -> Assessment {
        let (service, tasks) = (objects.find_service(&self.id), &objects.tasks_of(&self.id));
        let mut found = match service {
            None => Assessment::new(Phase::Superseded, "removed", ""),
            Some(service) if self.is_superseded(service) => {
                Assessment::new(Phase::Superseded, "changed by a later request", "")
            }
            Some(service) if service.revision > self.revision => match &service.update_status {
                Some(status) => Assessment::of_failed_update(status, tasks),
                None => Assessment::new(Phase::Failed, "rolled back", ""),
            },
            Some(service)
                if is_scheduled(service)
                    && !(scope.awaits_run && service.current_run().is_some()) =>
            {
                Assessment::new(Phase::Done, "scheduled", "")
            }
            Some(service) if service.is_dormant() => {
                Assessment::new(Phase::Done, "not run again", "")
            }
            Some(service) => Subject {
                objects,
                scope,
                service,
                tasks,
                must_complete: self.must_complete,
                now,
            }
            .assess(),
        };
        // Scaling creates no version, so a failure still counts against this one.
        if let Some(overridden) = service.and_then(|service| self.scaled_since(service))
            && found.phase == Phase::Done
        {
            found = Assessment::new(Phase::Superseded, &overridden.to_string(), "");
        }
        let failed = tasks
            .iter()
            .find(|it| it.id == found.task_id && it.state() == TaskState::Failed);
        if let Some((service, failed)) = service
            .zip(failed)
            .filter(|_| found.phase >= Phase::Failing)
        {
            blame(&mut found, objects, service, failed);
        }
        found.text = format!("{}: {}", self.name, found.text);
        found
    }
}

/// Names the other service that may have caused a failure.
fn blame(found: &mut Assessment, objects: &dyn Objects, service: &Service, failed: &Task) {
    if let Some((text, task)) = suspect(objects, service) {
        found.text = format!("{}; {text}", found.text);
        found.task_id.clone_from(&task.id);
        found.is_consequence = true;
    } else if let Some(excuse) = excuse(objects, service, failed)
        && !waits_until_healthy(service, excuse.service)
    {
        found.text = format!(
            "{}; {excuse}: to wait for it, give it a health check such as `x-tcp`, and name it in `depends_on` with `condition: service_healthy`",
            found.text
        );
    }
}

/// Whether the tasks of `service` start only once `other` has passed a health check.
fn waits_until_healthy(service: &Service, other: &Service) -> bool {
    let mut dependencies = service.spec.iter().flat_map(|it| &it.depends_on);
    has_health_check(other)
        && dependencies
            .any(|it| it.service == other.name() && it.condition() == DependencyCondition::Healthy)
}

impl Subject<'_> {
    fn assess(&self) -> Assessment {
        if let Some(hook) = self.hook() {
            return hook;
        }
        let run = self.service.current_run();
        if run.is_some_and(|run| run.state() == RunState::Complete) {
            return Assessment::new(Phase::Done, "complete", "");
        }
        let slots = self.slots();
        let total = match self.service.mode() {
            _ if !self.scope.slots.is_empty() => slots.len() as u64,
            Mode::Replicated(mode) => mode.replicas.unwrap_or(1),
            Mode::ReplicatedJob(job) => job.total(),
            Mode::Global(_) | Mode::GlobalJob(_) => slots.len() as u64,
        };
        let ready = slots
            .iter()
            .filter(|slot| slot.phase == Phase::Done)
            .count() as u64;
        let mut found = worst(&slots).cloned().unwrap_or_default();
        if found.phase == Phase::Done && (ready != total || run.is_some()) {
            found = Assessment::new(Phase::Waiting, "waiting", "");
        }
        // An update stays paused even if all of its tasks recover.
        if let Some(paused) = self.update_in([UpdateState::Paused, UpdateState::RollbackPaused])
            && (found.phase != Phase::Done || self.has_old_placement())
        {
            return Assessment::of_failed_update(paused, self.tasks);
        }
        if let Some(stalled) = self
            .stalled_update()
            .filter(|_| found.phase < Phase::Failing)
        {
            found = stalled;
        }
        if let Some(run) = run.filter(|run| run.state() == RunState::Failed) {
            if found.task_id.is_empty() {
                return self.interrupted(run.number);
            }
            found.phase = Phase::Failed;
        } else if found.phase == Phase::Done {
            self.verify(&mut found);
        }
        found.text = format!("{ready}/{total} {}", found.text);
        found.due = slots.iter().filter_map(|it| it.due).chain(found.due).min();
        found.ready_slots = slots
            .iter()
            .filter(|it| it.phase <= Phase::Verifying)
            .count() as u64;
        found.failed_tasks = slots
            .into_iter()
            .filter(|it| it.phase >= Phase::Failing && !it.task_id.is_empty())
            .map(|it| it.task_id)
            .collect();
        found
    }

    /// Assesses an update that waits for a member which is failing, or whose node is down.
    fn stalled_update(&self) -> Option<Assessment> {
        let status = self
            .update()
            .filter(|it| it.blocked && !it.awaited_member.is_empty())?;
        Some(self.obstacle(&status.message, Duration::ZERO))
    }

    /// Describes a failed run that no slot accounts for, as when a global job's node has rebooted.
    fn interrupted(&self, run: u64) -> Assessment {
        let unfinished = self
            .tasks
            .iter()
            .filter(|task| task.run == run && task.state() != TaskState::Complete);
        let Some(task) = unfinished.max_by_key(|task| created_at(task)) else {
            return Assessment::new(Phase::Failed, "the job has failed", "");
        };
        let mut found = Assessment::of_task(Phase::Failed, task);
        found.text = format!("a task did not complete: {}", found.text);
        found
    }

    /// Assesses the `pre_start` hook that the service waits for, once that has a task.
    fn hook(&self) -> Option<Assessment> {
        let step = self
            .service
            .pending_hook
            .filter(|_| !self.scope.any_version)?;
        let attempts = self.tasks.iter().filter(|task| {
            task.hook() == Some(step) && task.spec_version == self.service.spec_version
        });
        let task = *attempts.max_by_key(|task| created_at(task))?;
        let was_interrupted = task.status.iter().any(TaskStatus::is_ended_by_host);
        let (mut found, verb) = if has_failed(task) && !was_interrupted {
            match excuse_of_hook(self.objects, self.service, task) {
                Some(excuse) => (
                    Assessment::new(Phase::Waiting, &excuse.to_string(), &task.id),
                    " will run again",
                ),
                None => (Assessment::of_task(Phase::Failed, task), " has failed"),
            }
        } else {
            (self.unready(task, &[], true), "")
        };
        found.text = format!("pre_start hook {}{verb}: {}", step.number(), found.text);
        Some(found)
    }

    /// Holds back a service whose slots are all ready until its update and monitor period end.
    fn verify(&self, found: &mut Assessment) {
        let monitor = span(
            self.service.rollout_config().monitor.as_ref(),
            UPDATE_MONITOR,
        );
        let revised = self
            .service
            .revised_at
            .as_ref()
            .map_or(Duration::ZERO, since_epoch);
        let since = found.at.max(revised);
        let due = since.saturating_add(monitor);
        found.due = (due > self.now && since <= self.now + SKEW_MAX).then_some(due);
        let text = if found.due.is_some() || self.update().is_some() {
            found.phase = Phase::Verifying;
            "verifying that tasks are stable"
        } else {
            "converged"
        };
        text.clone_into(&mut found.text);
    }

    /// Whether a task predates the placement rules, so that an update may have yet to move it.
    fn has_old_placement(&self) -> bool {
        let wanted = self
            .tasks
            .iter()
            .filter(|task| is_counted(task) && !task.is_one_off());
        wanted
            .flat_map(|task| &task.spec)
            .any(|spec| spec.placement.as_ref() != self.service.placement())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::Listed;
    use crate::v1::{GlobalJob, JobRun};

    #[test]
    fn a_failed_hook_fails_its_service_and_another_one_off_task_does_not() {
        let step = Some(crate::v1::HookStep::default());
        let service = Service {
            pending_hook: step,
            ..Service::default()
        };
        for (hook, expected) in [(step, (Phase::Failed, "t")), (None, (Phase::Waiting, ""))] {
            let mut task = Task {
                id: "t".to_owned(),
                slot: 1,
                ..Task::default()
            };
            task.one_off.get_or_insert_default().hook = hook;
            task.status
                .get_or_insert_default()
                .set_state(TaskState::Failed);
            let found = DeployedService::default().assess(
                &Listed {
                    services: vec![service.clone()],
                    tasks: vec![task],
                },
                Duration::ZERO,
            );
            assert_eq!((found.phase, found.task_id.as_str()), expected);
        }
    }

    #[test]
    fn a_global_job_that_a_reboot_has_failed_names_the_cause() {
        let mut service = Service::default();
        let spec = service.spec.get_or_insert_default();
        spec.mode.get_or_insert_default().mode = Some(Mode::GlobalJob(GlobalJob::default()));
        service.runs.push(JobRun {
            number: 1,
            state: RunState::Failed.into(),
            ..JobRun::default()
        });
        let mut task = Task {
            run: 1,
            ..Task::default()
        };
        task.set_desired_state(TaskState::Shutdown);
        let status = task.status.get_or_insert_default();
        status.set_state(TaskState::Shutdown);
        status.err = "its host restarted".to_owned();
        let found = DeployedService::default().assess(
            &Listed {
                services: vec![service.clone()],
                tasks: vec![task],
            },
            Duration::ZERO,
        );
        assert_eq!(found.phase, Phase::Failed);
        assert_eq!(found.text, ": a task did not complete: its host restarted");
    }
}
