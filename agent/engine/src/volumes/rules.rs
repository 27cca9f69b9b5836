//! The rules for a volume's name, identity and role, and their errors. No I/O.

use std::collections::BTreeSet;

use rand::RngExt as _;
use swarm_proto::ContainerId;
use swarm_proto::id::docker_id;
use swarm_proto::names::is_container_name;
use swarm_proto::v1::{CopyState, Volume, VolumeRole};
use swarm_proto::volume_record::is_built_in;

use crate::copies::records::{self, NAME_MAX};
use crate::error::ContainerError;

/// The built-in driver.
pub(crate) const LOCAL: &str = "local";
/// Label of anonymous volumes, which `docker volume prune` looks for.
pub(super) const ANONYMOUS: &str = "com.docker.volume.anonymous";

/// The kind of user that mounts a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Task,
    Standalone { read_only: bool },
    Backup,
}

/// Whether the volume is an ordinary directory, as opposed to a mount.
pub(crate) fn is_plain(volume: &Volume) -> bool {
    is_built_in(&volume.driver) && volume.options.is_empty()
}

/// Whether pruning may remove the volume if it is unused. As in Docker, it never removes a mount.
pub(crate) fn is_prunable(volume: &Volume) -> bool {
    match volume.role() {
        _ if !is_plain(volume) => false,
        VolumeRole::Active => volume.reserved_for.is_empty() && retained_for(volume).is_none(),
        VolumeRole::Moving | VolumeRole::Frozen => false,
        VolumeRole::Superseded => volume.reserved_for.is_empty(),
    }
}

/// Returns the ID of the task whose anonymous volume this is, and with whose history it is deleted.
pub(crate) fn retained_for(volume: &Volume) -> Option<&str> {
    (volume.anonymous && !volume.created_for.is_empty()).then_some(&volume.created_for)
}

/// Returns 256 random bits in hexadecimal, for an identity or the name of an anonymous volume.
pub(super) fn random_hex() -> String {
    hex::encode(rand::rng().random::<[u8; 32]>())
}

/// Returns the record with a new identity, and without the managers' decisions about the old one.
pub(super) fn renewed(volume: Volume) -> Volume {
    records::renewed(volume, random_hex())
}

/// Checks that the volume's role allows this access.
pub(super) fn check_access(volume: &Volume, access: Access) -> Result<(), ContainerError> {
    let name = &volume.name;
    match (volume.role(), access) {
        (VolumeRole::Active, _)
        | (VolumeRole::Moving, Access::Task)
        | (VolumeRole::Superseded, Access::Standalone { read_only: true }) => Ok(()),
        (VolumeRole::Moving | VolumeRole::Frozen, _) => Err(moving("mount", volume)),
        (VolumeRole::Superseded, _) => Err(ContainerError::conflict(format!(
            "mount {name}: {}: mount it read-only in a standalone container, give it back to its slots with `swarm volume adopt {name} NODE` on a manager, make it a volume of its own with `swarm volume revive {name}`, or remove it with `swarm volume rm {name}` (from another machine, both with `--node NODE`)",
            why_superseded(volume)
        ))),
    }
}

fn why_superseded(copy: &Volume) -> String {
    match copy.origin.as_ref().map(|it| (it.state(), &it.name)) {
        Some((CopyState::Standby, of)) => {
            format!("this copy is superseded, and was the standby of volume {of}")
        }
        Some((CopyState::Diverged, of)) => {
            format!("this copy is superseded, and has diverged from volume {of}")
        }
        _ if !copy.moved_to.is_empty() => {
            let node = destination(copy);
            format!("the volume has moved to {node}, and this copy is superseded")
        }
        _ => "this copy is superseded".to_owned(),
    }
}

/// Checks that no move needs the volume.
pub(super) fn check_removable(volume: &Volume) -> Result<(), ContainerError> {
    match volume.role() {
        VolumeRole::Moving | VolumeRole::Frozen => Err(moving("remove", volume)),
        VolumeRole::Active | VolumeRole::Superseded => Ok(()),
    }
}

/// Returns the error for an operation that must wait for the end of a move.
pub(super) fn moving(operation: &str, volume: &Volume) -> ContainerError {
    let name = &volume.name;
    ContainerError::conflict(format!(
        "{operation} {name}: the volume is being moved to {}: wait for the move, or run `swarm volume move --cancel {name}` on a manager",
        destination(volume)
    ))
    .temporary()
}

fn destination(volume: &Volume) -> String {
    match volume.moved_to.as_str() {
        "" => "another node".to_owned(),
        hostname => format!("node {hostname}"),
    }
}

pub(super) fn no_such_volume(name: &str) -> ContainerError {
    ContainerError::not_found(format!("get {name}: no such volume"))
}

/// Returns Docker's "volume is in use" error, which lists the containers that use the volume.
pub(crate) fn in_use(name: &str, users: &BTreeSet<ContainerId>) -> ContainerError {
    let users: Vec<String> = users.iter().map(|id| docker_id(id)).collect();
    ContainerError::conflict(format!(
        "remove {name}: volume is in use - [{}]",
        users.join(", ")
    ))
}

pub(super) fn check_name(name: &str) -> Result<(), ContainerError> {
    if name.len() == 1 {
        return Err(ContainerError::invalid(format!(
            "create {name}: volume name is too short, names should be at least two alphanumeric characters"
        )));
    }
    if name.len() <= NAME_MAX && !is_container_name(name) {
        return Err(ContainerError::invalid(format!(
            "create {name}: {name:?} includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
        )));
    }
    if name.len() > NAME_MAX {
        let text = format!(
            "create {name}: the volume name is too long: at most {NAME_MAX} characters are allowed"
        );
        return Err(ContainerError::invalid(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_superseded_copy_is_valid_for_the_longest_name() {
        let volume = Volume {
            name: "a".repeat(NAME_MAX),
            generation: u64::MAX,
            ..Volume::default()
        };
        let mut taken = BTreeSet::new();
        for _ in 0..3 {
            let is_free = |name: &str| !taken.contains(name);
            let kept = records::set_aside(&volume, records::Aside::Replaced, random_hex(), is_free);
            assert_eq!(check_name(&kept.name), Ok(()));
            assert!(taken.insert(kept.name));
        }
    }

    #[test]
    fn volume_names_must_be_valid_directory_names() {
        for good in ["v1", "a.b-c_d", "0x"] {
            assert_eq!(check_name(good), Ok(()));
        }
        for bad in ["a", "..", "-a", "a/b", "a b", "é1"] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
        assert!(check_name(&"a".repeat(256)).is_err());
    }
}
