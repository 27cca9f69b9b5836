//! `swarm backup`

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_proto::defaults::BACKUP_MAGIC;
use swarm_proto::v1::{BackupRequest, BackupSchedule, ScheduleBackupsRequest};

use super::Passphrase;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::human::{parse_duration, show_duration};
use crate::terminal;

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
    /// Disable scheduled backups; existing files are kept
    #[arg(long, conflicts_with = "path")]
    off: bool,
    #[command(flatten)]
    passphrase: Passphrase,
    /// Output file, "-" for STDOUT, or a directory with --every
    path: Option<PathBuf>,
}

pub async fn run(flags: Backup, daemon: &Daemon) -> Result {
    let request = match (&flags.path, flags.every) {
        (Some(path), None) => return write(path, flags.passphrase.get(true)?, daemon).await,
        (Some(dir), Some(every)) => ScheduleBackupsRequest {
            schedule: Some(BackupSchedule {
                dir: dir.display().to_string(),
                every: every.try_into().ok(),
                keep: flags.keep,
                ..BackupSchedule::default()
            }),
            passphrase: flags.passphrase.get(true)?,
        },
        (None, _) if flags.off => ScheduleBackupsRequest::default(),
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

fn show(schedule: Option<BackupSchedule>) -> Result {
    let Some(BackupSchedule {
        dir, every, keep, ..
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
        .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    output::line(&format!(
        "Swarm state saved to {}. Volume data is not included.",
        path.display()
    ))
}

/// Writes the backup atomically. Refuses to overwrite a regular file that is not a backup.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    // Write directly to a device, a pipe or a symbolic link, instead of replacing it.
    if path.symlink_metadata().is_ok_and(|there| !there.is_file()) {
        return std::fs::write(path, content);
    }
    if let Ok(there) = File::open(path) {
        let mut head = Vec::new();
        there
            .take(BACKUP_MAGIC.len() as u64)
            .read_to_end(&mut head)?;
        if !BACKUP_MAGIC.starts_with(&head) {
            return Err(io::Error::other("the file exists and is not a backup"));
        }
    }
    let path = std::path::absolute(path)?;
    let dir = path.parent().unwrap_or(&path);
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    File::open(dir)?.sync_all()
}
