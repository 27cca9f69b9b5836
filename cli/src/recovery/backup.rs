//! `swarm backup`

use std::fs::DirBuilder;
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use swarm_backup::encryption::ScheduleKey;
use swarm_backup::file::NewFile;
use swarm_proto::defaults::BACKUP_MAGIC;
use swarm_proto::v1::{
    BackupRequest, BackupSchedule, ListVolumesRequest, ScheduleBackupsRequest, VolumeBackupSchedule,
};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human::{parse_duration, show_duration};
use crate::passphrase::Passphrase;
use crate::volume::backup::{Directory, warn_of_unreported};
use crate::volume::inventory;
use crate::{output, terminal};

/// Name of the cluster's own backup in a directory that `--volumes` writes.
const CLUSTER_FILE: &str = "cluster.backup";

/// Back up the swarm state, including secrets and keys, to an encrypted file; without PATH, show
/// the backup schedule
#[derive(clap::Args, Debug)]
pub struct Backup {
    /// Schedule backups at this interval (e.g. "6h"); each manager writes to its local directory
    /// PATH
    #[arg(long, value_parser = parse_duration, requires = "path")]
    every: Option<Duration>,
    /// Number of scheduled backups to keep on each manager
    #[arg(long, default_value_t = 14, requires = "every")]
    keep: u32,
    /// Also back up the local volumes of all nodes; PATH is then a directory
    #[arg(long, requires = "path")]
    volumes: bool,
    /// Like --volumes, but only the volumes of this name (repeatable)
    #[arg(
        long,
        value_name = "NAME",
        requires = "path",
        conflicts_with = "volumes"
    )]
    volume: Vec<String>,
    /// Disable scheduled backups; existing files are kept
    #[arg(long, conflicts_with = "path")]
    off: bool,
    /// Format the schedule
    #[arg(long, value_parser = ["json"], conflicts_with_all = ["path", "off"])]
    format: Option<String>,
    #[command(flatten)]
    passphrase: Passphrase,
    /// Output file, "-" for STDOUT, or a directory with --every or --volumes
    path: Option<PathBuf>,
}

pub async fn run(flags: Backup, daemon: &Daemon) -> Result {
    let names = (flags.volumes || !flags.volume.is_empty()).then_some(flags.volume);
    let request = match (&flags.path, flags.every) {
        (Some(path), None) => {
            let passphrase = flags.passphrase.get(true)?;
            return match names {
                Some(names) => write_with_volumes(path, &names, passphrase, daemon).await,
                None => write_state(path, passphrase, daemon).await,
            };
        }
        (Some(dir), Some(every)) => {
            let passphrase = flags.passphrase.get(true)?;
            let volumes = match names {
                Some(names) => Some(volume_schedule(names, &passphrase, daemon).await?),
                None => None,
            };
            ScheduleBackupsRequest {
                schedule: Some(BackupSchedule {
                    dir: dir.display().to_string(),
                    every: every.try_into().ok(),
                    keep: flags.keep,
                    volumes,
                    ..BackupSchedule::default()
                }),
                passphrase,
            }
        }
        (None, _) if flags.off => ScheduleBackupsRequest::default(),
        (None, _) if flags.format.is_some() => {
            let schedule = daemon.cluster().await?.backup_schedule;
            return output::json(&json!({"Schedule": schedule.map(as_json)}));
        }
        (None, _) => return show(daemon.cluster().await?.backup_schedule),
    };
    show(
        daemon
            .control()
            .schedule_backups(request)
            .await?
            .into_inner()
            .backup_schedule,
    )
}

async fn volume_schedule(
    names: Vec<String>,
    passphrase: &str,
    daemon: &Daemon,
) -> Result<VolumeBackupSchedule> {
    // An older manager would ignore this part of the schedule, so fail here if it cannot list.
    inventory::volumes(daemon, ListVolumesRequest::default()).await?;
    warn_of_unreported(inventory::nodes(daemon).await?.values());
    let key = ScheduleKey::generate(passphrase)
        .map_err(|error| format!("cannot create the key for the backups: {error}"))?;
    Ok(VolumeBackupSchedule {
        names,
        recipient: key.recipient,
        key_file: key.key_file.into(),
    })
}

fn as_json(schedule: BackupSchedule) -> Value {
    json!({
        "Directory": schedule.dir,
        "EverySeconds": schedule.every.map(|every| every.seconds),
        "Keep": schedule.keep,
        "Volumes": schedule.volumes.map(|volumes| json!({"Names": volumes.names})),
    })
}

fn show(schedule: Option<BackupSchedule>) -> Result {
    let Some(BackupSchedule {
        dir,
        every,
        keep,
        volumes,
        ..
    }) = schedule
    else {
        return output::line(
            "No backups are scheduled. Run `swarm backup FILE` to create one now.",
        );
    };
    let every = show_duration(
        every
            .and_then(|every| every.try_into().ok())
            .unwrap_or_default(),
    );
    output::line(&format!(
        "Each manager writes a backup into {dir} every {every}, and keeps the newest {keep}. `swarm status` reports failed backups."
    ))?;
    let which = match volumes {
        None => return Ok(()),
        Some(volumes) if volumes.names.is_empty() => "All local volumes".to_owned(),
        Some(volumes) => format!("The volumes named {}", volumes.names.join(", ")),
    };
    output::line(&format!(
        "{which} are included. The first manager by hostname that does not hold a volume stores its backups."
    ))
}

async fn write_with_volumes(
    dir: &Path,
    names: &[String],
    passphrase: String,
    daemon: &Daemon,
) -> Result {
    if dir == Path::new("-") {
        return Err("a backup with volumes is a directory, and cannot be written to STDOUT".into());
    }
    let volumes = Directory::plan(names, daemon).await?;
    (DirBuilder::new().recursive(true).mode(0o700).create(dir))
        .map_err(|error| format!("cannot create the directory {}: {error}", dir.display()))?;
    let path = dir.join(CLUSTER_FILE);
    write(&path, passphrase.clone(), daemon).await?;
    output::line(&format!("Swarm state saved to {}.", path.display()))?;
    volumes.write(dir, &passphrase, daemon).await
}

async fn write_state(path: &Path, passphrase: String, daemon: &Daemon) -> Result {
    write(path, passphrase, daemon).await?;
    if path == Path::new("-") {
        return Ok(());
    }
    output::line(&format!(
        "Swarm state saved to {}. Volume data is not included.",
        path.display()
    ))
}

async fn write(path: &Path, passphrase: String, daemon: &Daemon) -> Result {
    let mut chunks = daemon
        .recovery()
        .backup(BackupRequest { passphrase })
        .await?
        .into_inner();
    let mut encrypted = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        if !chunk.warning.is_empty() {
            output::warn(&format!("WARNING: {}", chunk.warning));
        }
        encrypted.extend_from_slice(&chunk.data);
    }
    if path == Path::new("-") {
        return terminal::write(&encrypted);
    }
    replace(path, &encrypted)
        .map_err(|error| format!("cannot write {}: {error}", path.display()).into())
}

/// Writes the backup atomically. Refuses to overwrite a regular file that is not a backup.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    // Write directly to a device, a pipe or a symbolic link, instead of replacing it.
    if path.symlink_metadata().is_ok_and(|there| !there.is_file()) {
        return std::fs::write(path, content);
    }
    let mut file = NewFile::create(path, BACKUP_MAGIC)?;
    file.write_all(content)?;
    file.commit()
}
