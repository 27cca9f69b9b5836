//! `swarm backup create`

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use clap::builder::BoolishValueParser;
use jiff::Timestamp;
use swarm_backup::destination::Destination;
use swarm_backup::encryption::Encryption;
use swarm_backup::file::NewFile;
use swarm_backup::layout::{CLUSTER_FILE, MANUAL, StateFile};
use swarm_proto::defaults::BACKUP_MAGIC;
use swarm_proto::v1::{BackupRecord, BackupRequest};

use super::images;
use super::location::{self, Access};
use super::ownership::{announce_writer, keep_state};
use super::record::record;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::passphrase::Passphrase;
use crate::volume::backup::{Volumes, until_interrupted};
use crate::{output, terminal};

/// Back up the swarm state, including secrets and keys, to an encrypted file, a directory or S3
#[derive(clap::Args, Debug)]
pub struct Create {
    #[command(flatten)]
    pub options: Options,
    /// Output file, or "-" for STDOUT. A directory or s3://BUCKET[/PATH][?endpoint=URL] also gets
    /// the pushed images that are in use
    pub path: PathBuf,
}

/// The options that single and scheduled backups share.
#[derive(clap::Args, Debug)]
pub struct Options {
    /// Back up the local volumes of all nodes, except those with the label swarm.backup=false; PATH
    /// is then a directory or a URL (default: true for a schedule, false for a single backup)
    #[arg(
        long,
        requires = "path",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = BoolishValueParser::new()
    )]
    volumes: Option<bool>,
    /// Like --volumes, but only the volumes of this name (repeatable)
    #[arg(
        long,
        value_name = "NAME",
        requires = "path",
        conflicts_with = "volumes"
    )]
    volume: Vec<String>,
    #[command(flatten)]
    pub passphrase: Passphrase,
    #[command(flatten)]
    pub access: Access,
}

/// The volumes that the command line asks for.
pub enum Coverage {
    /// It says nothing about them.
    Unspecified,
    /// No volume.
    Nothing,
    /// Those with these names. An empty list means all.
    Volumes(Vec<String>),
}

impl Options {
    pub fn coverage(&self) -> Coverage {
        match self.volumes {
            None if self.volume.is_empty() => Coverage::Unspecified,
            Some(false) => Coverage::Nothing,
            None | Some(true) => Coverage::Volumes(self.volume.clone()),
        }
    }
}

pub async fn run(Create { options, path }: Create, daemon: &Daemon) -> Result {
    let names = match options.coverage() {
        Coverage::Volumes(names) => Some(names),
        Coverage::Unspecified | Coverage::Nothing => None,
    };
    match names {
        None if !is_place(&path) => {
            write_state(&path, options.passphrase.for_writing()?, daemon).await
        }
        names => write_all(&path, names, &options, daemon).await,
    }
}

/// Whether `path` is a directory or a URL.
fn is_place(path: &Path) -> bool {
    let text = path.to_string_lossy();
    text != "-" && (path.is_dir() || text.ends_with('/') || text.contains("://"))
}

/// Writes the state, the volumes with these `names` and the images into a directory or a bucket.
async fn write_all(
    place: &Path,
    names: Option<Vec<String>>,
    flags: &Options,
    daemon: &Daemon,
) -> Result {
    let place = place.to_str().ok_or("the path is not valid UTF-8")?;
    if place == "-" {
        return Err("a backup with volumes is a directory, and cannot be written to STDOUT".into());
    }
    let destination = location::open(place, &flags.access, Some(daemon)).await?;
    let passphrase = flags.passphrase.for_writing()?;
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
    let failed = |error| format!("cannot write {shown}: {error}");
    if let (true, Destination::Directory(dir)) =
        (announce_writer(&destination, daemon).await?, &destination)
    {
        keep_state(dir).map_err(failed)?;
    }
    destination
        .put(&path, BACKUP_MAGIC, "", state)
        .await
        .map_err(failed)?;
    record(
        daemon,
        "",
        (&destination, &path),
        began,
        BackupRecord::default(),
    )
    .await;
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
        record(daemon, "", (&here, &shown), began, BackupRecord::default()).await;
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
