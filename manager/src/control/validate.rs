//! Stateless validation of Control API requests.
//!
//! Pure. Each function takes an untrusted message and returns either the parsed values or an error
//! that names the invalid part. Sizes and counts are bounded here, so later code need not check
//! them again. Checks that need the cluster state are in each object kind's file, or in the state
//! machine. The rules for container options are in [`swarm_proto::validate`].

mod file;
mod load;
mod network;
mod service;

use std::time::Duration;

pub use file::file;
pub(super) use network::is_known_option;
pub use network::{network_spec, pools, rule};
pub use service::{attachment, service_spec, service_update};
use swarm_proto::defaults::{HEARTBEAT_MIN, NODE_CERT_LIFE_MIN};
use swarm_proto::v1::{
    BackupSchedule, ClusterSpec, NodeAvailability, NodeRole, NodeSpec, PersonRole, Rights,
    VolumeBackupSchedule,
};
pub use swarm_proto::validate::Invalid;
use swarm_proto::validate::{duration, text};

use super::privileges::NAMES as PRIVILEGES;

/// Maximum encoded size of a spec. A service's spec is copied into each of its tasks, and a
/// network's spec is sent to each node on the network.
const SPEC_MAX: usize = 960 << 10;
/// Maximum heartbeat period.
const HEARTBEAT_MAX: Duration = Duration::from_secs(3600);
/// Largest number of old tasks kept per slot.
const TASK_HISTORY_MAX: u64 = 1000;

/// Checks that the spec leaves room in a transaction for the rest of its object.
fn bounded(whose: &str, spec: &impl prost::Message) -> Result<(), Invalid> {
    match spec.encoded_len() {
        size if size <= SPEC_MAX => Ok(()),
        size => Err(Invalid::argument(format!(
            "the {whose}'s spec has {size} bytes, more than the limit of {SPEC_MAX}"
        ))),
    }
}

/// Validates a node spec.
///
/// # Errors
/// Fails if the name, a label, the role or the availability is invalid.
pub fn node_spec(spec: &NodeSpec) -> Result<(), Invalid> {
    bounded("node", spec)?;
    if let Some(annotations) = &spec.annotations {
        if !annotations.name.is_empty() {
            text::name(&annotations.name)?;
        }
        text::labels("label", &annotations.labels)?;
    }
    NodeRole::try_from(spec.desired_role)
        .map_err(|_| Invalid::argument(format!("unknown role {}", spec.desired_role)))?;
    NodeAvailability::try_from(spec.availability)
        .map_err(|_| Invalid::argument(format!("unknown availability {}", spec.availability)))?;
    Ok(())
}

/// Validates a user's role and access scope.
///
/// # Errors
/// Fails if the role is unknown, or if the access scope is invalid or is set for an admin.
pub fn rights(rights: &Rights) -> Result<(), Invalid> {
    /// Maximum encoded size of one user's rights. Kept small because every node receives the rights
    /// of all users.
    const BYTES_MAX: usize = 512;
    match PersonRole::try_from(rights.role) {
        Err(_) => Err(Invalid::argument(format!("unknown role {}", rights.role))),
        Ok(PersonRole::Admin) if rights.are_limited() => Err(Invalid::argument(
            "the admin role cannot be limited to labels: use the role deploy or read",
        )),
        Ok(_) if prost::Message::encoded_len(rights) > BYTES_MAX => Err(Invalid::argument(
            format!("the role's limits exceed the maximum size of {BYTES_MAX} bytes"),
        )),
        Ok(_) => text::labels("limit", &rights.labels),
    }
}

/// Validates a backup schedule.
///
/// # Errors
/// Fails if a value is out of range.
pub fn backup_schedule(schedule: &BackupSchedule) -> Result<(), Invalid> {
    text::line("directory", &schedule.dir)?;
    let every = duration("time between backups", schedule.every.as_ref())?;
    if let Some(key) = &schedule.image_key {
        backup_key("images", &key.recipient, &key.key_file)?;
    }
    if !schedule.dir.starts_with('/') && !schedule.dir.starts_with(swarm_s3::SCHEME) {
        Err(Invalid::argument(
            "the directory for backups must be an absolute path, or an s3:// URL",
        ))
    } else if every.is_none_or(|every| every.as_secs() == 0) {
        Err(Invalid::argument(
            "the time between backups must be at least 1s",
        ))
    } else if schedule.keep == 0 {
        Err(Invalid::argument("at least one backup must be kept"))
    } else {
        schedule.volumes.iter().try_for_each(volume_backup_schedule)
    }
}

fn volume_backup_schedule(schedule: &VolumeBackupSchedule) -> Result<(), Invalid> {
    const NAMES_MAX: usize = 1000;
    if schedule.names.len() > NAMES_MAX {
        return Err(Invalid::argument(format!(
            "a backup schedule can name at most {NAMES_MAX} volumes"
        )));
    }
    backup_key("volumes", &schedule.recipient, &schedule.key_file)?;
    schedule
        .names
        .iter()
        .try_for_each(|name| text::line("volume name", name))
}

fn backup_key(what: &str, recipient: &str, key_file: &[u8]) -> Result<(), Invalid> {
    const KEY_SIZE: std::ops::RangeInclusive<usize> = 1..=4096;
    if KEY_SIZE.contains(&recipient.len()) && KEY_SIZE.contains(&key_file.len()) {
        Ok(())
    } else {
        Err(Invalid::argument(format!(
            "the schedule needs a public key and a key file for the backups of {what}"
        )))
    }
}

/// Validates the cluster settings.
///
/// # Errors
/// Fails if a setting is out of range.
pub fn cluster_spec(spec: &ClusterSpec) -> Result<(), Invalid> {
    bounded("cluster", spec)?;
    if let Some(annotations) = &spec.annotations {
        if !annotations.name.is_empty() {
            text::name(&annotations.name)?;
        }
        text::labels("label", &annotations.labels)?;
    }
    if let Some(unknown) = spec
        .allowed
        .iter()
        .find(|name| !PRIVILEGES.contains(&name.as_str()))
    {
        return Err(Invalid::argument(format!(
            "{} is not a known privilege: expected one of {}",
            text::quoted(unknown),
            PRIVILEGES.join(", ")
        )));
    }
    if let Some(limit) = spec.task_history_limit
        && limit > TASK_HISTORY_MAX
    {
        return Err(Invalid::argument(format!(
            "task history limit {limit} exceeds the maximum of {TASK_HISTORY_MAX}"
        )));
    }
    if let Some(period) = duration("heartbeat period", spec.heartbeat_period.as_ref())?
        && !(HEARTBEAT_MIN..=HEARTBEAT_MAX).contains(&period)
    {
        return Err(Invalid::argument(
            "heartbeat period must be between 100ms and 1h",
        ));
    }
    if let Some(life) = duration("certificate expiry", spec.node_cert_expiry.as_ref())?
        && life < NODE_CERT_LIFE_MIN
    {
        return Err(Invalid::argument(
            "minimum allowed certificate expiry duration is 1h0m0s",
        ));
    }
    if spec.snapshot_interval == Some(0) {
        return Err(Invalid::argument("snapshot interval must be at least 1"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_settings_out_of_range_are_refused() {
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        let refused = |spec: ClusterSpec| cluster_spec(&spec).unwrap_err().to_string();
        assert_eq!(cluster_spec(&ClusterSpec::default()), Ok(()));
        assert!(
            refused(ClusterSpec {
                node_cert_expiry: seconds(60),
                ..Default::default()
            })
            .contains("1h0m0s")
        );
        assert!(
            refused(ClusterSpec {
                heartbeat_period: seconds(-1),
                ..Default::default()
            })
            .contains("negative")
        );
        assert!(
            refused(ClusterSpec {
                heartbeat_period: seconds(0),
                ..Default::default()
            })
            .contains("100ms")
        );
        assert!(
            refused(ClusterSpec {
                snapshot_interval: Some(0),
                ..Default::default()
            })
            .contains("at least 1")
        );
        assert!(
            refused(ClusterSpec {
                task_history_limit: Some(1 << 40),
                ..Default::default()
            })
            .contains("exceeds the maximum of 1000")
        );
    }

    #[test]
    fn specs_of_every_kind_are_bounded_in_size() {
        let labels = |bytes: usize| {
            // Eight labels, each below the size limit of one value.
            let value = "x".repeat(bytes / 8);
            let labels = (0..8).map(|n| (n.to_string(), value.clone())).collect();
            Some(swarm_proto::v1::Annotations {
                name: "name".into(),
                labels,
            })
        };
        let results = |bytes| {
            [
                node_spec(&NodeSpec {
                    annotations: labels(bytes),
                    ..Default::default()
                }),
                cluster_spec(&ClusterSpec {
                    annotations: labels(bytes),
                    ..Default::default()
                }),
                network_spec(&swarm_proto::v1::NetworkSpec {
                    annotations: labels(bytes),
                    ..Default::default()
                })
                .map(drop),
            ]
        };
        for result in results(SPEC_MAX - 1024) {
            assert_eq!(result, Ok(()));
        }
        for result in results(SPEC_MAX + 1024) {
            assert!(
                result
                    .unwrap_err()
                    .to_string()
                    .contains("more than the limit of 983040")
            );
        }
    }

    #[test]
    fn an_unknown_role_or_availability_is_refused() {
        assert!(
            node_spec(&NodeSpec {
                desired_role: 7,
                ..Default::default()
            })
            .is_err()
        );
        assert!(
            node_spec(&NodeSpec {
                availability: -1,
                ..Default::default()
            })
            .is_err()
        );
        assert_eq!(node_spec(&NodeSpec::default()), Ok(()));
    }
}
