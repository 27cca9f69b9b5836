//! `swarm backup`, and the places that hold backups.

mod images;
pub mod inventory;
pub mod location;
mod ls;
pub mod record;
mod verify;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use serde_json::{Value, json};
use swarm_backup::destination::Destination;
use swarm_backup::encryption::{Encryption, ScheduleKey};
use swarm_backup::file::NewFile;
use swarm_backup::layout::{CLUSTER_FILE, MANUAL, StateFile};
use swarm_proto::defaults::BACKUP_MAGIC;
use swarm_proto::v1::{
    BackupRequest, BackupSchedule, ImageBackupKey, ListVolumesRequest, ScheduleBackupsRequest,
    VolumeBackupSchedule,
};

use self::location::{Access, is_url};
use self::record::record;
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::Result;
use crate::output::human::{parse_duration, show_duration};
use crate::passphrase::Passphrase;
use crate::volume::backup::{Volumes, until_interrupted, warn_of_unreported};
use crate::{output, terminal, volume};

/// Back up the swarm state, including secrets and keys, to an encrypted file, a directory or S3;
/// without PATH, show the backup schedule
#[derive(clap::Args, Debug)]
pub struct Backup {
    /// Schedule backups at this interval (e.g. "6h"); each manager writes to the bucket, or to its
    /// local directory PATH
    #[arg(long, value_parser = parse_duration, requires = "path")]
    every: Option<Duration>,
    /// Number of scheduled backups to keep on each manager
    #[arg(long, default_value_t = 14, requires = "every")]
    keep: u32,
    /// Also back up the local volumes of all nodes; PATH is then a directory or a URL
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
    #[command(flatten)]
    access: Access,
    /// Output file, or "-" for STDOUT. A directory or s3://BUCKET[/PATH][?endpoint=URL] also gets
    /// the pushed images that are in use
    path: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    #[command(alias = "list")]
    Ls(ls::Ls),
    Verify(verify::Verify),
}

impl Backup {
    /// Whether the command is one for [`read`].
    pub fn reads(&self) -> bool {
        self.command.is_some()
    }
}

/// Runs `backup ls` or `backup verify`.
pub async fn read(flags: Backup, target: &Target) -> Result {
    let is_given = flags.passphrase.names_file() || flags.access.is_given() || flags.off;
    match flags.command {
        _ if is_given || flags.format.is_some() || flags.path.is_some() => Err(
            "put the options after `ls` or `verify`; for a file of that name, use ./NAME".into(),
        ),
        Some(Command::Ls(flags)) => ls::run(flags, target).await,
        Some(Command::Verify(flags)) => verify::run(flags, target).await,
        None => Ok(()),
    }
}

pub async fn run(flags: Backup, daemon: &Daemon) -> Result {
    let names = (flags.volumes || !flags.volume.is_empty()).then(|| flags.volume.clone());
    let request = match (&flags.path, flags.every) {
        (Some(path), None) if names.is_some() || is_place(path) => {
            return write_all(path, names, &flags, daemon).await;
        }
        (Some(path), None) => return write_state(path, flags.passphrase.get(true)?, daemon).await,
        (Some(dir), Some(every)) => {
            let mut schedule = BackupSchedule {
                dir: dir.display().to_string(),
                every: every.try_into().ok(),
                keep: flags.keep,
                ..BackupSchedule::default()
            };
            if is_url(&schedule.dir) {
                let found = location::resolve(&schedule.dir, &flags.access, Some(daemon));
                let (address, credentials) = found.await?;
                (schedule.dir, schedule.credentials) = (address.to_string(), Some(credentials));
            }
            let passphrase = flags.passphrase.get(true)?;
            add_key(&mut schedule, names, &passphrase, daemon).await?;
            ScheduleBackupsRequest {
                schedule: Some(schedule),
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
    let cluster = daemon.control().schedule_backups(request).await?;
    show(output::warned(cluster).backup_schedule)
}

/// Whether `path` is a directory or a URL.
fn is_place(path: &Path) -> bool {
    let text = path.to_string_lossy();
    text != "-" && (path.is_dir() || text.ends_with('/') || text.contains("://"))
}

/// Gives the schedule a key for the images, and for the volumes with these `names`.
async fn add_key(
    schedule: &mut BackupSchedule,
    names: Option<Vec<String>>,
    passphrase: &str,
    daemon: &Daemon,
) -> Result {
    let key = ScheduleKey::generate(passphrase)
        .map_err(|error| format!("cannot create the key for the backups: {error}"))?;
    let (recipient, key_file) = (key.recipient, key.key_file.into());
    let Some(names) = names else {
        schedule.image_key = Some(ImageBackupKey {
            recipient,
            key_file,
        });
        return Ok(());
    };
    // An older manager would ignore this part of the schedule, so fail here if it cannot list.
    volume::inventory::volumes(daemon, ListVolumesRequest::default()).await?;
    warn_of_unreported(volume::inventory::nodes(daemon).await?.values());
    schedule.volumes = Some(VolumeBackupSchedule {
        names,
        recipient,
        key_file,
    });
    Ok(())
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
    let keeper = match is_url(&dir) {
        true => "",
        false => " The first manager by hostname that does not hold a volume stores its backups.",
    };
    output::line(&format!("{which} are included.{keeper}"))
}

/// Writes the state, the volumes with these `names` and the images into a directory or a bucket.
async fn write_all(
    place: &Path,
    names: Option<Vec<String>>,
    flags: &Backup,
    daemon: &Daemon,
) -> Result {
    let place = place.to_str().ok_or("the path is not valid UTF-8")?;
    if place == "-" {
        return Err("a backup with volumes is a directory, and cannot be written to STDOUT".into());
    }
    let destination = location::open(place, &flags.access, Some(daemon)).await?;
    let passphrase = flags.passphrase.get(true)?;
    let volumes = match &names {
        Some(names) => Some(Volumes::plan(names, daemon).await?),
        None => None,
    };
    let path = match destination {
        Destination::Directory(_) => CLUSTER_FILE.to_owned(),
        // Credentials without the right to delete must not replace an earlier backup either.
        Destination::S3(_) => {
            let (time, writer) = (Timestamp::now(), MANUAL.to_owned());
            StateFile { time, writer }.path()
        }
    };
    let (began, shown) = (SystemTime::now(), destination.show(&path));
    let state = fetch_state(passphrase.clone(), daemon).await?;
    let stored = destination.put(&path, BACKUP_MAGIC, "", state).await;
    stored.map_err(|error| format!("cannot write {shown}: {error}"))?;
    record(daemon, "", (&destination, &path), began, String::new()).await;
    let omitted = names.map_or(" Volume data is not included.", |_| "");
    output::line(&format!("Swarm state saved to {shown}.{omitted}"))?;
    let encryption = Arc::new(Encryption::passphrase(&passphrase));
    until_interrupted(async {
        let mut errors = match volumes {
            Some(volumes) => volumes.write(&destination, &encryption, daemon).await,
            None => Vec::new(),
        };
        errors.extend(images::write(&destination, &encryption, daemon).await);
        output::list::finish(&errors)
    })
    .await
}

async fn write_state(path: &Path, passphrase: String, daemon: &Daemon) -> Result {
    let (began, shown) = (SystemTime::now(), path.display().to_string());
    let state = fetch_state(passphrase, daemon).await?;
    if path == Path::new("-") {
        return terminal::write(&state);
    }
    replace(path, &state).map_err(|error| format!("cannot write {shown}: {error}"))?;
    if path.is_file() {
        let here = Destination::Directory(PathBuf::new());
        record(daemon, "", (&here, &shown), began, String::new()).await;
    }
    output::line(&format!(
        "Swarm state saved to {shown}. Volume data is not included."
    ))
}

/// Returns the encrypted state.
async fn fetch_state(passphrase: String, daemon: &Daemon) -> Result<Vec<u8>> {
    let response = daemon.recovery().backup(BackupRequest { passphrase }).await;
    let (mut chunks, mut encrypted) = (response?.into_inner(), Vec::new());
    while let Some(chunk) = chunks.message().await? {
        if !chunk.warning.is_empty() {
            output::warn(&format!("WARNING: {}", chunk.warning));
        }
        encrypted.extend_from_slice(&chunk.data);
    }
    Ok(encrypted)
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
