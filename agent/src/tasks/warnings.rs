//! The warnings about a task's volumes that its status carries.

use swarm_engine::tasks::spec::container_spec;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_proto::blocker::Blocker;
use swarm_proto::image_volumes;
use swarm_proto::v1::{Mount, Reason, Task, TaskState, Volume, WrittenVolume};
use swarm_proto::volume_record::{OPTIONS_DIFFER, is_built_in};
use swarm_proto::volumes::UNMOUNTED_VOLUME;
use swarm_proto::writers::bound_volume;

use super::mount_facts;
use crate::session::reporter::Notes;
use crate::timing::RESOLVE_TIMEOUT;

/// Maximum number of warnings in one status. Managers drop the reason of an oversized status.
const JOINED_MAX: usize = 6;

/// Returns the notes for the task's statuses. A running task has the warning about the `written`
/// `VOLUME`s that are not kept, if there are any, and then the `others`. The task's container must
/// exist.
pub(crate) async fn by_state(
    volumes: &dyn TaskVolumes,
    task: &Task,
    others: &[Reason],
    written: &[WrittenVolume],
) -> Notes {
    let mounts = container_spec(task).map_or(&[][..], |spec| &spec.mounts);
    let declared = volumes.image_volumes(&task.into()).await;
    let declared = declared.unwrap_or_default();
    // A leader below `Gate::DataRule` reads this reason for a task that lacks either flag.
    let bound = if task.binds_directories && task.keeps_data {
        None
    } else {
        bound_volume(&declared, mounts)
    };
    let facts = tokio::time::timeout(RESOLVE_TIMEOUT, mount_facts::of(task, &declared)).await;
    let facts = facts.ok().and_then(|mut facts| {
        if !written.is_empty() {
            facts.get_or_insert_default().written = written.to_vec();
        }
        facts
    });
    let unmounted = image_volumes::loss(written).map(|text| Reason {
        code: UNMOUNTED_VOLUME.to_owned(),
        message: format!("{text}: {}", image_volumes::REMEDY),
        ..Reason::default()
    });
    // This warning goes first, because rebalancing looks for its code.
    let mut running = join(unmounted.into_iter().chain(others.iter().cloned())).or(bound.clone());
    if let (Some(running), Some(bound)) =
        (running.as_mut().filter(|it| it.object.is_empty()), &bound)
    {
        running.object.clone_from(&bound.object);
    }
    let reasons = [(TaskState::Ready, bound), (TaskState::Running, running)].into_iter();
    Notes {
        reasons: reasons
            .filter_map(|(state, reason)| Some((state, reason?)))
            .collect(),
        mounts: facts,
    }
}

/// Joins warnings into one reason, which has the first code and the first object that is set.
pub(crate) fn join(warnings: impl Iterator<Item = Reason>) -> Option<Reason> {
    warnings.take(JOINED_MAX).reduce(|mut all, next| {
        all.message = format!("{}; {:.500}", all.message, next.message);
        if all.object.is_empty() {
            all.object = next.object;
        }
        all
    })
}

/// Returns a warning if the mount gives other options than the existing volume has. It names the
/// options but not their values, which may contain passwords.
pub(crate) fn options_differ(mount: &Mount, volume: &Volume) -> Option<Reason> {
    // A plugin does not reveal the options of a volume that was created without swarmd, and a
    // restore drops them.
    let is_unknown = volume.options.is_empty()
        && !(is_built_in(&volume.driver) && volume.restored_from.is_empty());
    let differing: Vec<&str> = mount
        .volume_options
        .iter()
        .filter(|(key, value)| volume.options.get(*key) != Some(value))
        .map(|(key, _)| key.as_str())
        .collect();
    if is_unknown || differing.is_empty() {
        return None;
    }
    let differing = differing.join(", ");
    let name = &volume.name;
    Some(Reason {
        code: OPTIONS_DIFFER.to_owned(),
        object: Blocker::Volume(name).to_string(),
        message: format!(
            "volume {name} already exists on this node with other options ({differing:.200}), so the mount's options are ignored: remove the volume or use another name"
        ),
        ..Reason::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_warnings_have_the_first_code_and_name_a_volume() {
        let reason = |code: &str, object: &str, message: &str| Reason {
            code: code.to_owned(),
            object: object.to_owned(),
            message: message.to_owned(),
            ..Reason::default()
        };
        let both = [
            reason(UNMOUNTED_VOLUME, "", "a"),
            reason(OPTIONS_DIFFER, "volume v", "b"),
        ];
        assert_eq!(
            join(both.into_iter()),
            Some(reason(UNMOUNTED_VOLUME, "volume v", "a; b"))
        );
    }

    #[test]
    fn only_explicit_options_that_differ_cause_a_warning() {
        let options = |device: &str| {
            let pairs = [("type", "nfs"), ("device", device)];
            pairs
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into()
        };
        let volume = Volume {
            driver: "local".to_owned(),
            options: options(":/one"),
            ..Volume::default()
        };
        let mut mount = Mount::default();
        assert_eq!(options_differ(&mount, &volume), None);
        mount.volume_options = options(":/one");
        assert_eq!(options_differ(&mount, &volume), None);
        mount.volume_options = options(":/two");
        let message = options_differ(&mount, &volume).unwrap().message;
        assert!(message.contains("other options (device)"), "{message}");
    }
}
