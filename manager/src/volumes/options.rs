//! Compares a mount's driver and options with those of an existing volume.

use swarm_proto::template::{Placeholders, SPEC_MAX};
use swarm_proto::v1::{Mount, Node, Task, VolumeDetails};
use swarm_proto::volume_record::is_built_in;

/// Maximum number of differences in a message.
const DIFFERENCES_MAX: usize = 8;

/// Whether the mount gives a driver or options.
pub(crate) fn are_explicit(mount: &Mount) -> bool {
    !mount.volume_driver.is_empty() || !mount.volume_options.is_empty()
}

/// Whether a restore has created the volume. It is then a plain directory, whatever its mounts say.
pub(super) fn is_restored(volume: &VolumeDetails) -> bool {
    !volume.restored_from.is_empty() && is_built_in(&volume.driver) && volume.options.is_empty()
}

/// Describes how the settings that a task's mount gives differ from those of a volume on `node`,
/// without the values of options. Settings that the mount omits never differ.
pub(super) fn difference(
    task: &Task,
    mount: &Mount,
    node: &Node,
    volume: &VolumeDetails,
) -> Option<String> {
    let (wanted, has) = (&mount.volume_driver, &volume.driver);
    if !wanted.is_empty() && wanted != has && !(is_built_in(wanted) && is_built_in(has)) {
        let has = if has.is_empty() { "local" } else { has };
        return Some(format!("the driver is {has:?}, not {wanted:?}"));
    }
    // A plugin does not reveal the options of a volume that was created without swarmd.
    if !is_built_in(has) && volume.options.is_empty() {
        return None;
    }
    let placeholders = Placeholders::of(task, &node.id, node.description.as_ref());
    let differences = mount.volume_options.iter().filter_map(|(key, value)| {
        let has = volume.options.get(key);
        let wanted = placeholders.expand(value, SPEC_MAX)?;
        if has == Some(&wanted) || has == Some(value) {
            return None;
        }
        Some(match has {
            None => format!("option {key} is unset"),
            Some(_) => format!("option {key} has another value"),
        })
    });
    let differences: Vec<String> = differences.take(DIFFERENCES_MAX).collect();
    (!differences.is_empty()).then(|| differences.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::testing::pairs;

    #[test]
    fn only_the_settings_that_a_mount_gives_are_compared() {
        let volume = VolumeDetails {
            driver: "local".to_owned(),
            options: pairs(&[("device", "/srv/1"), ("o", "password=a")]),
            ..VolumeDetails::default()
        };
        let differs = |driver: &str, options| {
            let mount = Mount {
                volume_driver: driver.to_owned(),
                volume_options: pairs(options),
                ..Mount::default()
            };
            let task = Task {
                slot: 1,
                ..Task::default()
            };
            difference(&task, &mount, &Node::default(), &volume).unwrap_or_default()
        };
        assert_eq!(differs("", &[]), "");
        assert_eq!(differs("local", &[("device", "/srv/{{.Task.Slot}}")]), "");
        assert_eq!(
            differs("rclone", &[]),
            r#"the driver is "local", not "rclone""#
        );
        assert_eq!(
            differs(
                "",
                &[("device", "/srv/2"), ("o", "password=b"), ("type", "nfs")]
            ),
            "option device has another value; option o has another value; option type is unset"
        );
    }
}
