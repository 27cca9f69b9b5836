//! Starts a task only after its predecessors on a volume or a bound directory have exited.
//!
//! The managers cannot ensure this: they do not know what runs on a node that was down, or what is
//! left of a removed service. Two tasks of a slot overlap only while the managers want both to run,
//! which is how they ask for a `start-first` update. A one-off task counts as a task of every slot,
//! and overlaps only on mounts that allow it.
//!
//! A task that is stopping also precedes the tasks of other slots and services, as after a rename.
//! Services that have shared the data, or will, do not wait for each other.
//!
//! A task that starts a volume from another task's files waits for that task, whatever the mounts allow.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use imbl::OrdMap;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_proto::TaskId;
use swarm_proto::bug_injection::Bug;
use swarm_proto::task_model::is_wanted;
use swarm_proto::v1::{Mount, MountConsistency, MountType, Task};
use swarm_proto::writers::are_nested;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::timing::RESOLVE_TIMEOUT;

/// The directory on the host of each mount source. One directory can have several names.
type Places = BTreeMap<String, PathBuf>;

type Tasks = OrdMap<TaskId, Arc<Task>>;

/// The node's tasks that write to mounts. All tasks must have their templates expanded.
#[derive(Debug, Default)]
pub(crate) struct Writers(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    /// The tasks whose containers run, or may start.
    admitted: Tasks,
    assigned: Tasks,
    /// For each admitted task that is not wanted, the tasks that were admitted when it began to stop.
    beside: BTreeMap<TaskId, Tasks>,
}

impl State {
    fn assign(&mut self, tasks: Tasks) {
        self.assigned = tasks;
        self.beside.retain(|id, _| self.admitted.contains_key(id));
        for (id, task) in &self.admitted {
            if !self.stays(task) && !self.beside.contains_key(id) {
                self.beside.insert(id.clone(), self.admitted.clone());
            }
        }
    }

    fn may_precede(&self, old: &Task, new: &Task) -> bool {
        old.id != new.id && (are_of_one_slot(old, new) || !self.stays(old))
    }

    /// Returns the possible predecessors of `new`.
    fn candidates(&self, new: &Task) -> Vec<Arc<Task>> {
        let admitted = self.admitted.values();
        admitted
            .filter(|old| self.may_precede(old, new))
            .cloned()
            .collect()
    }

    /// Returns a task that must exit before `new` starts. `sources` have the files that it copies.
    fn predecessor(&self, new: &Task, places: &Places, sources: &[TaskId]) -> Option<&TaskId> {
        let found = self.admitted.iter().find(|(id, old)| {
            self.blocks(old, new, places) || (sources.contains(id) && self.yields(old, new))
        });
        found
            .map(|(id, _)| id)
            .filter(|_| !Bug::SecondWriter.enabled())
    }

    /// Whether `old` is stopping, or the managers stop it once `new` waits for it.
    fn yields(&self, old: &Task, new: &Task) -> bool {
        let is_replaced = (&old.service_id, old.slot) == (&new.service_id, new.slot)
            && !old.is_one_off()
            && !new.is_one_off();
        old.id != new.id && (is_replaced || !self.stays(old))
    }

    fn blocks(&self, old: &Task, new: &Task, places: &Places) -> bool {
        let share_data = |one: &Mount, other: &Mount| {
            let paths = places.get(&one.source).zip(places.get(&other.source));
            one.source == other.source || paths.is_some_and(|(one, other)| are_nested(one, other))
        };
        let are_wanted = old.service_id == new.service_id && self.stays(old) && self.stays(new);
        let may_overlap =
            |of_old: &Mount, of_new: &Mount| match (old.is_one_off(), new.is_one_off()) {
                _ if !are_of_one_slot(old, new) => {
                    let chosen = [of_old, of_new].map(Mount::consistency);
                    !chosen.contains(&MountConsistency::Exclusive)
                        && (chosen.contains(&MountConsistency::Overlap)
                            || self.was_shared(old, new, of_new)
                            || self.stays_shared(old, new, of_old))
                }
                (_, true) => !of_new.excludes_one_offs(),
                (true, false) => !of_old.excludes_one_offs(),
                (false, false) => are_wanted,
            };
        let conflict =
            |one: &Mount, other: &Mount| share_data(one, other) && !may_overlap(one, other);
        self.may_precede(old, new)
            && old
                .written_mounts()
                .any(|one| new.written_mounts().any(|other| conflict(one, other)))
    }

    /// Whether the service of `new` wrote to `mount` while `old` ran.
    fn was_shared(&self, old: &Task, new: &Task, mount: &Mount) -> bool {
        let beside = self.beside.get(old.id.as_str()).into_iter();
        beside
            .flat_map(Tasks::values)
            .any(|it| it.id != old.id && writes_like(it, new, mount))
    }

    /// Whether the service of `old` will write to `mount` while `new` runs.
    fn stays_shared(&self, old: &Task, new: &Task, mount: &Mount) -> bool {
        self.assigned
            .values()
            .any(|it| it.id != new.id && writes_like(it, old, mount) && self.stays(it))
    }

    fn stays(&self, task: &Task) -> bool {
        self.assigned
            .get(task.id.as_str())
            .is_some_and(|it| is_wanted(it))
    }
}

/// Whether `task` belongs to the service of `other`, and writes to its `mount`.
fn writes_like(task: &Task, other: &Task, mount: &Mount) -> bool {
    task.service_id == other.service_id && task.written_mounts().any(|it| it.source == mount.source)
}

fn are_of_one_slot(old: &Task, new: &Task) -> bool {
    // A service that was created again may number its slots differently.
    (old.slot == new.slot
        || old.is_one_off()
        || new.is_one_off()
        || old.service_id != new.service_id)
        && old.service_name() == new.service_name()
}

/// Returns the directory on the host that has the mount's data.
async fn locate(volumes: &dyn TaskVolumes, mount: &Mount) -> Option<PathBuf> {
    let path = match mount.r#type() {
        MountType::Volume => volumes.directory(&mount.source)?,
        _ => PathBuf::from(&mount.source),
    };
    let resolved = timeout(RESOLVE_TIMEOUT, tokio::fs::canonicalize(&path)).await;
    Some(resolved.ok().and_then(Result::ok).unwrap_or(path))
}

/// Locates the data of the task and of its possible predecessors, if it has any.
async fn places(task: &Task, others: &[Arc<Task>], volumes: &dyn TaskVolumes) -> Places {
    let mut places = Places::new();
    for old in others {
        for mount in old.written_mounts().chain(task.written_mounts()) {
            if !places.contains_key(&mount.source)
                && let Some(path) = locate(volumes, mount).await
            {
                places.insert(mount.source.clone(), path);
            }
        }
    }
    places
}

impl Writers {
    /// Sets the node's assignments. Call it before any task acts on them.
    pub fn set_assigned(&self, tasks: &Tasks) {
        self.0.send_modify(|state| state.assign(tasks.clone()));
    }

    /// Registers a task that is already running.
    pub fn adopt(&self, task: Arc<Task>) {
        self.0
            .send_modify(|state| drop(state.admitted.insert((&task.id).into(), task)));
    }

    /// Waits until the task's predecessors have exited, and registers it. `sources` are the tasks
    /// whose files it copies. `on_wait` gets the one that it waits for.
    pub async fn admit(
        &self,
        task: &Arc<Task>,
        sources: &[TaskId],
        volumes: &dyn TaskVolumes,
        on_wait: impl Fn(&TaskId),
    ) {
        let mut changes = self.0.subscribe();
        loop {
            let others = self.0.borrow().candidates(task);
            let places = places(task, &others, volumes).await;
            let (mut predecessor, mut is_stale) = (None, false);
            self.0.send_if_modified(|state| {
                predecessor = state.predecessor(task, &places, sources).cloned();
                is_stale = state.candidates(task) != others;
                if predecessor.is_none() && !is_stale {
                    state.admitted.insert((&task.id).into(), task.clone());
                }
                // A further writer unblocks no task.
                false
            });
            // A task that was admitted during the lookup has not been located.
            if is_stale {
                continue;
            }
            let Some(predecessor) = predecessor else {
                return;
            };
            on_wait(&predecessor);
            // The sender is part of `self`, so this cannot fail.
            let _ = changes.changed().await;
        }
    }

    /// Records that the task's container does not run.
    pub fn release(&self, id: &TaskId) {
        self.0
            .send_if_modified(|state| state.admitted.remove(id).is_some());
    }
}

#[cfg(test)]
mod tests {
    use swarm_engine::ContainerError;
    use swarm_proto::v1::TaskState;
    use swarm_proto::v1::{Annotations, ContainerSpec, TaskSpec, Volume};

    use super::*;

    fn task(id: &str) -> Task {
        let mounts = vec![Mount {
            r#type: MountType::Volume.into(),
            source: "data".to_owned(),
            ..Mount::default()
        }];
        let container = Some(ContainerSpec {
            mounts,
            ..ContainerSpec::default()
        });
        Task {
            id: id.to_owned(),
            slot: 1,
            desired_state: TaskState::Running.into(),
            spec: Some(
                TaskSpec {
                    container,
                    ..TaskSpec::default()
                }
                .into(),
            ),
            ..Task::default()
        }
    }

    fn mount(task: &mut Task) -> &mut Mount {
        &mut task
            .spec
            .as_mut()
            .unwrap()
            .container
            .as_mut()
            .unwrap()
            .mounts[0]
    }

    fn blocks(is_assigned: bool, change: impl FnOnce(&mut Task)) -> bool {
        let (mut state, mut old) = (State::default(), task("old"));
        change(&mut old);
        state.assigned.insert("new".into(), task("new").into());
        if is_assigned {
            state.assigned.insert("old".into(), old.clone().into());
        }
        let places = [
            ("data", "/srv/db"),
            ("/link", "/srv/db/wal"),
            ("/srv", "/srv"),
            ("other", "/srv/db2"),
        ];
        let places = places.map(|(source, path)| (source.into(), path.into()));
        state.blocks(&old, &task("new"), &places.into())
    }

    /// Gives all volumes one directory, and admits a task while it is asked for it.
    struct Racing(Arc<Writers>, Arc<Task>);

    #[async_trait::async_trait]
    impl TaskVolumes for Racing {
        fn directory(&self, _: &str) -> Option<PathBuf> {
            if self
                .0
                .0
                .borrow()
                .admitted
                .contains_key(&TaskId::from("old"))
            {
                self.0.release(&"old".into());
                self.0.adopt(self.1.clone());
            }
            Some("/srv/db".into())
        }
        async fn ensure(&self, _: &Task, _: &Mount) -> Result<Volume, ContainerError> {
            unreachable!()
        }
        async fn acquire(&self, _: &Task, _: &Volume) -> Result<PathBuf, ContainerError> {
            unreachable!()
        }
        async fn release(&self, _: &Task) {}
    }

    #[tokio::test]
    async fn a_task_that_is_admitted_during_a_lookup_blocks_too() {
        let (writers, mut rival) = (Arc::new(Writers::default()), task("rival"));
        mount(&mut rival).source = "alias".into();
        writers.adopt(task("old").into());
        let volumes = Racing(writers.clone(), rival.into());
        let awaited = std::cell::RefCell::new(Vec::new());
        let on_wait = |id: &TaskId| {
            awaited.borrow_mut().push(id.clone());
            writers.release(id);
        };
        writers
            .admit(&task("new").into(), &[], &volumes, on_wait)
            .await;
        assert_eq!(awaited.take(), [TaskId::from("rival")]);
    }

    #[test]
    fn only_a_predecessor_on_the_same_data_blocks() {
        assert!(blocks(false, |_| {}));
        assert!(blocks(true, |old| old.set_desired_state(TaskState::Shutdown)));
        assert!(blocks(true, |old| (old.service_id, old.slot) =
            ("removed".into(), 2)));
        assert!(blocks(false, |old| mount(old).source = "/link".into()));
        assert!(blocks(false, |old| mount(old).source = "/srv".into()));
        assert!(!blocks(true, |_| {}));
        assert!(!blocks(true, |old| old.slot = 2));
        assert!(!blocks(false, |old| mount(old).read_only = true));
        assert!(!blocks(false, |old| mount(old).source = "other".into()));
    }

    #[test]
    fn a_task_waits_for_the_one_whose_files_it_copies_if_that_will_stop() {
        let waits = |sources: &[TaskId], change: fn(&mut Task)| {
            let (mut state, mut old) = (State::default(), task("old"));
            change(&mut old);
            state.admitted.insert("old".into(), old.clone().into());
            state.assigned.insert("old".into(), old.into());
            state.assigned.insert("new".into(), task("new").into());
            let found = state.predecessor(&task("new"), &Places::new(), sources);
            found.is_some()
        };
        assert!(!waits(&[], |_| {}));
        assert!(waits(&["old".into()], |_| {}));
        assert!(!waits(&["old".into()], |old| old.slot = 2));
    }

    fn rename(task: &mut Task) {
        let other = Annotations {
            name: "other".into(),
            ..Annotations::default()
        };
        (task.service_id, task.service_annotations) = ("other".into(), Some(other.into()));
    }

    #[test]
    fn a_stopping_task_blocks_whatever_its_service_and_slot() {
        let renamed = |is_assigned, change: fn(&mut Task)| {
            blocks(is_assigned, |old| {
                rename(old);
                change(old);
            })
        };
        assert!(blocks(false, |old| old.slot = 2));
        assert!(renamed(false, |_| {}));
        assert!(renamed(true, |old| old.set_desired_state(TaskState::Remove)));
        assert!(renamed(false, |old| mount(old).source = "/link".into()));
        assert!(!renamed(true, |_| {}));
        assert!(!renamed(false, |old| mount(old).source = "other".into()));
        assert!(!renamed(false, |old| mount(old)
            .set_consistency(MountConsistency::Overlap)));
    }

    #[test]
    fn tasks_that_already_share_their_data_do_not_delay_each_others_updates() {
        let changes: [fn(&mut Task); 2] = [rename, |old| old.slot = 2];
        for change in changes {
            for (source, is_blocked) in [("data", false), ("other", true)] {
                let (writers, mut slow, mut former) =
                    (Writers::default(), task("slow"), task("former"));
                change(&mut slow);
                mount(&mut former).source = source.into();
                writers.adopt(slow.into());
                writers.adopt(former.into());
                writers.set_assigned(&Tasks::new());
                writers.release(&"former".into());
                writers.set_assigned(&Tasks::unit("new".into(), task("new").into()));
                let state = writers.0.borrow();
                let found = state.predecessor(&task("new"), &Places::new(), &[]);
                assert_eq!(found.is_some(), is_blocked, "{source}");
            }
        }
    }

    #[test]
    fn a_job_does_not_wait_for_the_update_of_a_service_unless_its_mount_is_exclusive() {
        for (consistency, is_blocked) in [
            (MountConsistency::Default, false),
            (MountConsistency::Exclusive, true),
        ] {
            let (mut state, mut old, mut job) = (State::default(), task("old"), task("job"));
            rename(&mut job);
            mount(&mut old).set_consistency(consistency);
            state.assigned.insert("next".into(), task("next").into());
            assert_eq!(state.blocks(&old, &job, &Places::new()), is_blocked);
        }
    }

    #[test]
    fn a_one_off_task_and_any_replica_exclude_each_other_unless_they_may_overlap() {
        for (consistency, is_blocked) in [
            (MountConsistency::Default, true),
            (MountConsistency::Overlap, false),
        ] {
            let (mut state, mut run, replica) = (State::default(), task("run"), task("replica"));
            run.one_off.get_or_insert_default();
            run.slot = 2;
            mount(&mut run).set_consistency(consistency);
            state.assigned.insert("run".into(), run.clone().into());
            state
                .assigned
                .insert("replica".into(), replica.clone().into());
            assert_eq!(state.blocks(&run, &replica, &Places::new()), is_blocked);
            assert_eq!(state.blocks(&replica, &run, &Places::new()), is_blocked);
        }
    }
}
