//! Compares a mount's driver and options with those of an existing volume, and masks passwords.

use swarm_proto::template::{Placeholders, SPEC_MAX};
use swarm_proto::v1::{ClusterVolume, Mount, Node, Task, VolumeDetails};
use swarm_proto::volume_record::is_built_in;
use swarm_text::secrets::{MASK, is_secret_name};

/// Maximum number of characters of an option's value in a message.
const SHOWN_MAX: usize = 200;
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
/// with passwords masked. Settings that the mount omits never differ.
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
        let shown =
            |value: &str| -> String { masked(key, value).chars().take(SHOWN_MAX).collect() };
        Some(match (has.map(|has| shown(has)), shown(&wanted)) {
            (None, wanted) => format!("option {key} is unset, not {wanted:?}"),
            (Some(has), wanted) if has == wanted => format!("option {key} has another value"),
            (Some(has), wanted) => format!("option {key} is {has:?}, not {wanted:?}"),
        })
    });
    let differences: Vec<String> = differences.take(DIFFERENCES_MAX).collect();
    (!differences.is_empty()).then(|| differences.join("; "))
}

/// Masks the passwords in a volume's options.
pub(crate) fn mask(volume: &mut ClusterVolume) {
    for (key, value) in volume.details.iter_mut().flat_map(|all| &mut all.options) {
        *value = masked(key, value);
    }
}

/// Masks a secret option, or the passwords in a list such as "addr=host,password=x".
fn masked(key: &str, value: &str) -> String {
    if is_secret_name(key) {
        return MASK.to_owned();
    }
    let mut parts = Vec::new();
    let mut in_secret = false;
    for part in mask_url(value).split(',') {
        match part.split_once('=') {
            Some((name, _)) if is_secret_name(name) => {
                parts.push(format!("{name}={MASK}"));
                in_secret = true;
            }
            // CIFS accepts "user=name%password".
            Some((name @ ("user" | "username"), user)) if user.contains('%') => {
                let user = user.split('%').next().unwrap_or_default();
                parts.push(format!("{name}={user}%{MASK}"));
                in_secret = true;
            }
            // A password may contain commas, so it ends only at the next "name=value".
            None if in_secret => {}
            _ => {
                parts.push(part.to_owned());
                in_secret = false;
            }
        }
    }
    parts.join(",")
}

/// Masks the password in "//user:password@host".
fn mask_url(value: &str) -> String {
    let masked = value.split_once("//").and_then(|(scheme, rest)| {
        let (credentials, host) = rest.rsplit_once('@')?;
        let (user, _) = credentials.split_once(':')?;
        Some(format!("{scheme}//{user}:{MASK}@{host}"))
    });
    masked.unwrap_or_else(|| value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::testing::pairs;

    #[test]
    fn passwords_are_masked_wherever_drivers_accept_them() {
        for (key, value, expected) in [
            ("device", ":/export", ":/export"),
            ("s3-secret-access-key", "x", "********"),
            (
                "o",
                "ro,Password=a,,b,vers=3",
                "ro,Password=********,vers=3",
            ),
            ("o", "username=ann%x", "username=ann%********"),
            ("device", "//ann:x@host/share", "//ann:********@host/share"),
        ] {
            assert_eq!(masked(key, value), expected);
        }
    }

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
            r#"option device is "/srv/1", not "/srv/2"; option o has another value; option type is unset, not "nfs""#
        );
    }
}
