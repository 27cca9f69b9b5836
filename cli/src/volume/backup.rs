//! `swarm volume backup`, and the volumes of `swarm backup --volumes`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use futures::future::join_all;
use jiff::Timestamp;
use swarm_backup::directory::Series;
use swarm_backup::encryption::{Encryption, MAGIC};
use swarm_backup::file::NewFile;
use swarm_backup::selection::{select, unreported};
use swarm_backup::terms::Terms;
use swarm_backup::turns::{Turn, Turns};
use swarm_proto::v1::{
    BackupConsistency, BackupVolumeRequest, ClusterVolume, ListServicesRequest, ListVolumesRequest,
    Node, VolumeScope,
};
use tokio::signal::unix::{SignalKind, signal};
use tonic::Request;

use super::inventory;
use super::locations::{Locations, hostnames};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;
use crate::output::meter::Meter;
use crate::passphrase::Passphrase;

/// Back up a volume to an encrypted file; its containers are paused while it is read
#[derive(clap::Args, Debug)]
#[command(
    after_help = "To back up volumes on a schedule, see `swarm backup --every 6h --volumes DIR`."
)]
pub struct Backup {
    /// Output file, or "-" for STDOUT (default: STDOUT)
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The node that has the volume; required if several nodes have one of that name
    #[arg(long)]
    node: Option<String>,
    /// Instead of pausing the containers, run this shell command in them first
    #[arg(long, value_name = "COMMAND")]
    before: Option<String>,
    /// Instead of pausing the containers, run this shell command in them afterwards, even after a
    /// failure
    #[arg(long, value_name = "COMMAND")]
    after: Option<String>,
    /// Do not pause the containers; the backup may be inconsistent
    #[arg(long)]
    no_pause: bool,
    #[command(flatten)]
    passphrase: Passphrase,
    /// Volume name
    volume: String,
}

pub async fn run(flags: Backup, daemon: &Daemon) -> Result {
    let path = flags.output.filter(|path| path != Path::new("-"));
    if path.is_none() && io::stdout().is_terminal() {
        return Err("cannot write a backup to a terminal: use -o FILE, or redirect it".into());
    }
    let name = flags.volume;
    let known = Locations::fetch_for(daemon, &name, flags.node.as_deref()).await?;
    let node_id = match &flags.node {
        Some(node) => known.resolve(daemon, node).await?,
        None => holder(&known, &name)?,
    };
    let asked = BackupConsistency {
        before: flags.before.unwrap_or_default(),
        after: flags.after.unwrap_or_default(),
        no_pause: flags.no_pause,
    };
    let request = Request::new(BackupVolumeRequest {
        name: name.clone(),
        node_id: known.address(&node_id),
        consistency: (asked != BackupConsistency::default()).then_some(asked),
        ..BackupVolumeRequest::default()
    });
    let encryption = Encryption::passphrase(&flags.passphrase.get(true)?);
    let Some(path) = path else {
        let written = download(
            daemon,
            request,
            &encryption,
            io::stdout(),
            "the output",
            Turn::default(),
        );
        return written.await.map(drop);
    };
    // Write directly to a device or a pipe, instead of replacing it.
    if path.metadata().is_ok_and(|there| !there.is_file()) || path.starts_with("/dev/stdout") {
        let shown = path.display().to_string();
        let file = File::create(&path).map_err(|error| cannot_write(&shown, &error))?;
        let written = download(daemon, request, &encryption, file, &shown, Turn::default());
        return written.await.map(drop);
    }
    until_interrupted(save(daemon, request, &encryption, &path, Turn::default())).await?;
    output::line(&format!("Volume {name} saved to {}.", path.display()))
}

/// Returns the ID of the node from which to read the volume `name`.
fn holder(known: &Locations, name: &str) -> Result<String> {
    let mut all: Vec<&ClusterVolume> = known.named(name).collect();
    all.sort_by_key(|one| known.problem(one).is_some());
    let is_shared = all.iter().all(|one| one.scope() == VolumeScope::Shared);
    match all[..] {
        [] => Ok(known.own.node_id.clone()),
        [_, _, ..] if !is_shared => Err(format!(
            "several nodes have a volume {name}: choose one with --node ({})",
            hostnames(&all)
        )
        .into()),
        [volume, ..] => match known.problem(volume) {
            Some(why) => Err(cannot_read(volume, why).into()),
            None => Ok(volume.node_id.clone()),
        },
    }
}

/// The volumes to write into a directory of backups.
pub struct Directory {
    /// Each with the reason why it cannot be read, if there is one.
    volumes: Vec<(ClusterVolume, Option<&'static str>)>,
    known: Locations,
}

impl Directory {
    /// Selects the volumes with these names, or all local ones.
    pub async fn plan(names: &[String], daemon: &Daemon) -> Result<Self> {
        let known = Locations {
            own: daemon.info().await?,
            volumes: inventory::volumes(daemon, ListVolumesRequest::default()).await?,
            nodes: inventory::nodes(daemon).await?,
            ..Locations::default()
        };
        warn_of_unreported(known.nodes.values());
        let services = daemon.services(ListServicesRequest::default()).await?;
        let selection = select(names, &known.volumes, &services, |id| known.nodes.get(id));
        if let Some(name) = selection.unknown.first() {
            return Err(format!("no node has a volume {name}").into());
        }
        let volumes = selection.volumes.into_iter();
        let volumes = volumes.map(|(one, why)| (one.clone(), why)).collect();
        Ok(Self { volumes, known })
    }

    /// Backs up the volumes in turn. Continues after a failure, and reports all at the end.
    pub async fn write(self, dir: &Path, passphrase: &str, daemon: &Daemon) -> Result {
        let encryption = Encryption::passphrase(passphrase);
        let turns = Turns::default();
        let one = async |volume: &ClusterVolume| {
            let turn = turns.wait(volume).await;
            let (name, host) = (volume.name(), &volume.hostname);
            let series = Series::open(dir, volume);
            let series = series.map_err(|error| cannot_read(volume, &error.to_string()))?;
            let request = BackupVolumeRequest {
                name: name.to_owned(),
                node_id: self.known.address(&volume.node_id),
                ..BackupVolumeRequest::default()
            };
            let terms = Terms {
                volume_id: Some(volume.id.clone()),
                interval: None,
            };
            let path = series.path_at(Timestamp::now());
            save(daemon, terms.request(request)?, &encryption, &path, turn).await?;
            let path = path.display();
            output::line(&format!("Volume {name} on {host} saved to {path}."))
        };
        until_interrupted(async {
            let backups = self
                .volumes
                .iter()
                .map(async |(volume, problem)| match problem {
                    Some(why) => Some(cannot_read(volume, why).into()),
                    None => one(volume).await.err(),
                });
            let errors: Vec<_> = join_all(backups).await.into_iter().flatten().collect();
            output::list::finish(&errors)
        })
        .await
    }
}

/// Warns of the nodes whose volumes a backup of the cluster cannot include.
pub fn warn_of_unreported<'a>(nodes: impl IntoIterator<Item = &'a Node>) {
    let hostnames = unreported(nodes).join(", ");
    if !hostnames.is_empty() {
        output::warn(&format!(
            "WARNING: the volumes of these nodes are not backed up until their swarmd is upgraded: {hostnames}"
        ));
    }
}

/// Writes the backup to a file that appears only when it is complete.
async fn save(
    daemon: &Daemon,
    request: Request<BackupVolumeRequest>,
    encryption: &Encryption,
    path: &Path,
    turn: Turn<'_>,
) -> Result {
    let shown = path.display().to_string();
    let file = NewFile::create(path, MAGIC).map_err(|error| cannot_write(&shown, &error))?;
    let file = download(daemon, request, encryption, file, &shown, turn).await?;
    file.commit().map_err(|error| cannot_write(&shown, &error))
}

/// Encrypts the volume's archive to `out`, which errors call `shown`. After a failure, the output
/// lacks its final block, so no tool accepts it.
async fn download<W: Write>(
    daemon: &Daemon,
    request: Request<BackupVolumeRequest>,
    encryption: &Encryption,
    out: W,
    shown: &str,
    mut turn: Turn<'_>,
) -> Result<W> {
    let failed = |error| cannot_write(shown, &error);
    // Derive the key first, so that no container is paused meanwhile.
    let mut file = encryption.wrap(out).map_err(failed)?;
    let name = request.get_ref().name.clone();
    let response = daemon.volume_backups().backup_volume(request).await?;
    let (mut chunks, mut meter) = (response.into_inner(), Meter::new("Read"));
    let interrupted = |status: tonic::Status| match status.code() {
        tonic::Code::Unknown | tonic::Code::Internal
            if std::error::Error::source(&status).is_some() =>
        {
            format!("cannot back up volume {name}: the connection to swarmd was lost; try again")
                .into()
        }
        _ => Failure::from(status),
    };
    while let Some(chunk) = chunks.message().await.map_err(interrupted)? {
        file.write_all(&chunk.data).map_err(failed)?;
        turn.observe(chunk.read_bytes);
        meter.show(chunk.read_bytes, chunk.total_bytes);
        if chunk.complete {
            let mut out = file.finish().map_err(failed)?;
            return out.flush().map(|()| out).map_err(failed);
        }
    }
    Err(format!("cannot back up volume {name}: its node has aborted the backup").into())
}

/// Drops `work` on SIGINT or SIGTERM, so that its unfinished file is deleted.
async fn until_interrupted(work: impl Future<Output = Result>) -> Result {
    let watch = |kind| signal(kind).map_err(|error| format!("cannot handle signals: {error}"));
    let mut interrupt = watch(SignalKind::interrupt())?;
    let mut terminate = watch(SignalKind::terminate())?;
    tokio::select! {
        result = work => result,
        _ = interrupt.recv() => Err(Failure::Exit(130)),
        _ = terminate.recv() => Err(Failure::Exit(143)),
    }
}

fn cannot_read(volume: &ClusterVolume, why: &str) -> String {
    let (name, host) = (volume.name(), &volume.hostname);
    format!("cannot back up volume {name} on {host}: {why}")
}

fn cannot_write(what: &str, error: &io::Error) -> Failure {
    format!("cannot write {what}: {error}").into()
}
