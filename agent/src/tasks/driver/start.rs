//! The steps between a container's creation and its start.

use swarm_proto::TaskId;
use swarm_runtime::Fence;
use swarm_sys::owner::Owner;

use super::{Done, Driver, runtime_failure, seed};
use crate::tasks::machine::Event;
use crate::tasks::waiting::Waiting;
use crate::tasks::warnings;

impl Driver {
    pub(super) fn await_writers(&mut self) {
        let (deps, task) = (self.deps.clone(), self.task());
        let (cancel, notes) = (self.prepare.clone(), self.notes.0.clone());
        let seeds = self.machine.seeds().iter();
        let sources = seeds.flat_map(|it| seed::writers(&deps, it));
        let sources = Vec::from_iter(sources.map(|it| TaskId::from(&it.task.id)));
        self.step("writers", async move {
            let notify = |other: &TaskId| drop(notes.send(Event::WaitingForWriter(other.clone())));
            let admitting = deps.writers.admit(&task, &sources, &*deps.volumes, notify);
            let admitted = cancel.run_until_cancelled(admitting);
            admitted
                .await
                .map_or(Done::Nothing, |()| Done::Event(Event::Admitted))
        });
    }

    pub(super) fn start(&mut self) {
        let (deps, task) = (self.deps.clone(), self.task());
        let (seeds, waiting) = (self.machine.seeds().to_vec(), Waiting(self.notes.0.clone()));
        let known = self.machine.warnings().to_vec();
        self.step("start", async move {
            let hidden = match Box::pin(seed::run(&deps, &task, &seeds, &waiting)).await {
                Ok(hidden) => hidden,
                Err(failure) => return Done::Event(Event::StartFailed(failure)),
            };
            if !hidden.is_empty() {
                let all = [&known[..], &hidden].concat();
                let notes = warnings::by_state(&*deps.volumes, &task, &all, &[]).await;
                deps.reporter.note(&TaskId::from(&task.id), notes);
            }
            let owner = Owner::from(&*task);
            let outcome = match deps.runtime.start(&owner).await {
                Ok(pid) if deps.runtime.fence(&owner) != Fence::Absent => Event::StartedFenced(pid),
                Ok(pid) => Event::Started(pid),
                Err(error) => Event::StartFailed(runtime_failure("start-failed", &error)),
            };
            if hidden.is_empty() {
                Done::Event(outcome)
            } else {
                Done::Seeded(hidden, outcome)
            }
        });
    }
}
