//! The steps that watch a running container for the details of its task's status.

use futures::FutureExt as _;
use swarm_sys::owner::Owner;

use super::{Done, Driver, written};
use crate::tasks::health;
use crate::tasks::machine::Event;
use crate::timing::OOM_REPORT_INTERVAL;

impl Driver {
    pub(super) fn watch_writes(&mut self) {
        let mounts = self.machine.image_volumes();
        if mounts.is_empty() {
            return;
        }
        let (deps, task, running) = (self.deps.clone(), self.task(), self.running.clone());
        let (others, notes) = (self.machine.warnings().to_vec(), self.notes.0.clone());
        self.step("writes", async move {
            let report = || drop(notes.send(Event::Wrote));
            let watch = written::watch(&deps, &task, &mounts, &others, report);
            running.run_until_cancelled(watch).await;
            Done::Nothing
        });
    }

    pub(super) fn watch_memory(&mut self) {
        let (deps, owner) = (self.deps.clone(), Owner::Task(self.id.clone()));
        let (running, notes) = (self.running.clone(), self.notes.0.clone());
        let mut known = self.machine.status().oom_kills;
        let watch = async move {
            while let Some(count) = deps.runtime.oom_kills(&owner, known).await {
                known = count;
                drop(notes.send(Event::OomKills(count)));
                tokio::time::sleep(OOM_REPORT_INTERVAL).await;
            }
        };
        self.step(
            "memory",
            running
                .run_until_cancelled_owned(watch)
                .map(|_| Done::Nothing),
        );
    }

    pub(super) fn watch_ports(&mut self) {
        let (deps, task, running) = (self.deps.clone(), self.task(), self.running.clone());
        let expected = self.machine.status().listening();
        self.step("ports", async move {
            let watch = health::listening::wait(&*deps.runtime, &*deps.dataplane, &task, expected);
            running
                .run_until_cancelled(watch)
                .await
                .map_or(Done::Nothing, |it| Done::Event(Event::Listens(it)))
        });
    }
}
