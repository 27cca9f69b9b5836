//! Decides whether a backup may begin, and what it does to each running container that mounts the volume.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_backup::selection::consistency;
use swarm_backup::terms::Terms;
use swarm_engine::ContainerView;
use swarm_proto::v1::{BackupConsistency, BackupVolumeRequest, MountType, Volume, VolumeRole};
use swarm_sys::owner::Owner;
use tonic::Status;

use crate::timing::{BACKUP_COMMAND_TIMEOUT, BACKUP_COMMAND_TIMEOUT_MIN};

/// What is done to one container. It is stored during the backup, so that it can be undone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Step {
    id: String,
    is_task: bool,
    /// The container's name, for messages.
    pub name: String,
    pub pause: bool,
    /// Shell commands; empty for none.
    pub before: String,
    pub after: String,
}

impl Step {
    /// Plans the step for a container. `view` is `None` for a task while the agent is not running.
    pub fn new(request: &BackupVolumeRequest, owner: &Owner, view: Option<&ContainerView>) -> Self {
        let mut asked = match &request.consistency {
            // The commands are meant for the application, not for a container that only reads.
            Some(given) if has_commands(given) && view.is_some_and(|v| only_reads(v, request)) => {
                BackupConsistency {
                    no_pause: true,
                    ..BackupConsistency::default()
                }
            }
            Some(given) => given.clone(),
            None => view
                .and_then(|view| labelled(request, view))
                .unwrap_or_default(),
        };
        // The application does not run in a one-off task, and a hook may have privileges that the
        // author of the commands lacks.
        if view
            .and_then(|view| view.task.as_ref())
            .is_some_and(|task| task.is_one_off())
        {
            asked.before.clear();
            asked.after.clear();
        }
        Self {
            id: owner.as_str().to_owned(),
            is_task: matches!(owner, Owner::Task(_)),
            name: view.map_or_else(|| owner.to_string(), |view| view.container.name.clone()),
            pause: !asked.no_pause && !has_commands(&asked),
            before: asked.before,
            after: asked.after,
        }
    }

    pub fn has_commands(&self) -> bool {
        !self.before.is_empty() || !self.after.is_empty()
    }

    pub fn owner(&self) -> Owner {
        if self.is_task {
            Owner::Task(self.id.as_str().into())
        } else {
            Owner::Container(self.id.as_str().into())
        }
    }
}

/// Checks that `volume` is the one that the client means, and that no move needs it.
pub(super) fn check_volume(volume: &Volume, terms: &Terms) -> Result<(), Status> {
    let why = if terms
        .volume_id
        .as_ref()
        .is_some_and(|id| *id != volume.id())
    {
        "the node now has another volume of that name, and the recorded one may be lost; see `swarm volume ls --all-nodes`"
    } else if matches!(volume.role(), VolumeRole::Moving | VolumeRole::Frozen) {
        "it is being moved; try again when the move has ended"
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(why))
}

/// Returns the time limit for the commands before a backup, and for those after it. On a schedule,
/// they may together take only half of the interval.
pub(super) fn command_timeout(terms: &Terms) -> Duration {
    let share = terms.interval.map_or(Duration::MAX, |every| every / 4);
    share.clamp(BACKUP_COMMAND_TIMEOUT_MIN, BACKUP_COMMAND_TIMEOUT)
}

pub(super) fn has_commands(asked: &BackupConsistency) -> bool {
    !asked.before.is_empty() || !asked.after.is_empty()
}

fn only_reads(view: &ContainerView, request: &BackupVolumeRequest) -> bool {
    let mounts = view.container.spec.iter().flat_map(|spec| &spec.mounts);
    let mut own = mounts
        .filter(|mount| mount.r#type() == MountType::Volume && mount.source == request.name)
        .peekable();
    own.peek().is_some() && own.all(|mount| mount.read_only)
}

/// Returns what the labels of the container's service, or else its own, ask for. The volume's labels
/// do not count: their author could otherwise run commands in other users' containers.
fn labelled(request: &BackupVolumeRequest, view: &ContainerView) -> Option<BackupConsistency> {
    let of_service = view.task.as_ref().and_then(|task| {
        // A task keeps the labels that its service had when the task was created.
        let at_creation = || consistency(&task.service_annotations.as_ref()?.labels);
        let current = request.services.get(&task.service_id).cloned();
        current
            .or_else(at_creation)
            .filter(|asked| *asked != BackupConsistency::default())
    });
    of_service.or_else(|| consistency(&view.container.spec.as_ref()?.labels))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_proto::v1::{Container, ContainerSpec, Mount, Task};

    use super::*;

    fn step(request: &BackupVolumeRequest, read_only: bool, label: Option<(&str, &str)>) -> Step {
        let view = view(read_only, label);
        Step::new(request, &view.owner, Some(&view))
    }

    fn view(read_only: bool, label: Option<(&str, &str)>) -> ContainerView {
        let mount = Mount {
            r#type: MountType::Volume.into(),
            read_only,
            ..Mount::default()
        };
        let labels = label.map(|(key, value)| (key.to_owned(), value.to_owned()));
        ContainerView {
            owner: Owner::Task("t".into()),
            docker_id: String::new(),
            container: Arc::new(Container {
                spec: Some(ContainerSpec {
                    mounts: vec![mount],
                    labels: labels.into_iter().collect(),
                    ..ContainerSpec::default()
                }),
                ..Container::default()
            }),
            task: Some(Arc::new(Task::default())),
            env_template: None,
            is_task_healthy: false,
        }
    }

    #[test]
    fn flags_override_service_labels_which_override_container_labels() {
        let before = |command: &str| BackupConsistency {
            before: command.to_owned(),
            ..BackupConsistency::default()
        };
        let label = Some(("swarm.backup.before", "container"));
        let mut request = BackupVolumeRequest::default();
        assert!(step(&request, true, None).pause);
        assert!(!step(&request, false, Some(("swarm.backup.pause", "false"))).pause);
        assert_eq!(step(&request, false, label).before, "container");
        request.services.insert(String::new(), before("service"));
        assert_eq!(step(&request, false, label).before, "service");
        request.consistency = Some(before("flag"));
        let (writer, reader) = (step(&request, false, label), step(&request, true, label));
        assert_eq!((&*writer.before, writer.pause), ("flag", false));
        assert_eq!((&*reader.before, reader.pause), ("", false));
    }

    #[test]
    fn a_recreated_or_moving_volume_is_refused() {
        let volume = |identity: &str, role: VolumeRole| Volume {
            identity: identity.to_owned(),
            role: role.into(),
            ..Volume::default()
        };
        let terms = Terms {
            volume_id: Some(volume("old", VolumeRole::Active).id()),
            interval: None,
        };
        let is_allowed = |identity, role| check_volume(&volume(identity, role), &terms).is_ok();
        assert!(is_allowed("old", VolumeRole::Active));
        assert!(!is_allowed("new", VolumeRole::Active));
        assert!(!is_allowed("old", VolumeRole::Moving) && !is_allowed("old", VolumeRole::Frozen));
    }

    #[test]
    fn scheduled_commands_get_a_quarter_of_the_interval() {
        let timeouts = [None, Some(1), Some(600), Some(86_400)].map(|seconds| {
            let terms = Terms {
                volume_id: None,
                interval: seconds.map(Duration::from_secs),
            };
            command_timeout(&terms).as_secs()
        });
        assert_eq!(timeouts, [3600, 30, 150, 3600]);
    }

    #[test]
    fn a_one_off_task_is_paused_and_runs_no_commands() {
        let mut view = view(false, Some(("swarm.backup.before", "dump")));
        Arc::make_mut(view.task.as_mut().unwrap())
            .one_off
            .get_or_insert_default();
        let step = Step::new(&BackupVolumeRequest::default(), &view.owner, Some(&view));
        assert!(step.pause && !step.has_commands());
    }
}
