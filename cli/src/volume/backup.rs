//! `swarm volume backup`, and the volumes of `swarm backup create --volumes`.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use futures::future::join_all;
use jiff::Timestamp;
use swarm_backup::destination::{Destination, Sink, Stream};
use swarm_backup::encryption::{Encryption, MAGIC};
use swarm_backup::file::NewFile;
use swarm_backup::layout::VolumeFile;
use swarm_backup::receive::{self, Error};
use swarm_backup::selection::{omitted_binds, select, unreported};
use swarm_backup::terms::Terms;
use swarm_backup::turns::{Turn, Turns};
use swarm_proto::v1::{
    BackupConsistency, BackupRecord, BackupVolumeRequest, ClusterVolume, ListServicesRequest,
    ListVolumesRequest, VolumeScope,
};
use tokio::signal::unix::{SignalKind, signal};
use tonic::Request;

use super::locations::{Locations, hostnames};
use super::{companions, inventory};
use crate::backup::location::{self, Access};
use crate::backup::ownership::announce_writer;
use crate::backup::record::record;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;
use crate::output::meter::Meter;
use crate::passphrase::Passphrase;

/// Back up a volume to an encrypted file or to S3; its containers are paused for a moment
#[derive(clap::Args, Debug)]
#[command(
    after_help = "To back up volumes on a schedule, see `swarm backup schedule --every 6h DIR`."
)]
pub struct Backup {
    /// Output file, s3://BUCKET[/PATH], or "-" for STDOUT (default: STDOUT)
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
    #[command(flatten)]
    access: Access,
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
    let volume = known
        .named(&name)
        .find(|one| one.node_id == node_id && !one.missing);
    if let Some(volume) = volume {
        companions::warn_of_backup(daemon, volume).await;
    }
    let asked = BackupConsistency {
        before: flags.before.unwrap_or_default(),
        after: flags.after.unwrap_or_default(),
        no_pause: flags.no_pause,
    };
    let mut request = Request::new(BackupVolumeRequest {
        name: name.clone(),
        node_id: known.address(&node_id),
        consistency: (asked != BackupConsistency::default()).then_some(asked),
        ..BackupVolumeRequest::default()
    });
    let encryption = Arc::new(Encryption::passphrase(&flags.passphrase.for_writing()?));
    let Some(path) = path else {
        let out = (Box::new(Stream(io::stdout())) as _, "the output");
        let written = download(daemon, request, &encryption, out, Turn::default());
        return written.await.map(drop);
    };
    let given = path.display().to_string();
    let failed = |error| cannot_write(&given, &error);
    // Write directly to a device or a pipe, instead of replacing it.
    if path.metadata().is_ok_and(|there| !there.is_file()) || path.starts_with("/dev/stdout") {
        let out = Box::new(Stream(File::create(&path).map_err(failed)?));
        let written = download(daemon, request, &encryption, (out, &given), Turn::default());
        return written.await.map(drop);
    }
    let place = given.split('?').next().unwrap_or_default();
    let mut filed = None;
    let (destination, file) = if !given.contains("://") {
        (Destination::Directory(PathBuf::new()), given.clone())
    } else if place.ends_with(".age") {
        location::open_parent(&given, &flags.access, Some(daemon)).await?
    } else {
        let unknown = format!(
            "this node has no record of a volume {name}: check the name, or give the URL of an object that ends with .age"
        );
        let (volume, message) = (volume.ok_or(unknown)?, request.into_inner());
        request = filed_under(volume, message)?;
        let destination = location::open(&given, &flags.access, Some(daemon)).await?;
        announce_writer(&destination, daemon).await?;
        (destination, filed.insert(file_for(volume)?).path())
    };
    let (shown, began) = (destination.show(&file), SystemTime::now());
    until_interrupted(async {
        let sink: Box<dyn Sink> = match (&destination, &filed) {
            (_, Some(filed)) => destination.create_kept(filed).await.map_err(failed)?,
            (Destination::S3(bucket), None) => Box::new(bucket.upload(&file)),
            (_, None) => Box::new(NewFile::create(&path, MAGIC).map_err(failed)?),
        };
        let written = download(
            daemon,
            request,
            &encryption,
            (sink, &shown),
            Turn::default(),
        );
        let details = written.await?;
        if let Some(volume) = volume {
            record(daemon, &volume.id, (&destination, &file), began, details).await;
        }
        output::line(&format!("Volume {name} saved to {shown}."))
    })
    .await
}

/// Names a backup that begins now.
fn file_for(volume: &ClusterVolume) -> Result<VolumeFile> {
    Ok(VolumeFile::of(volume, Timestamp::now())
        .map_err(|why| cannot_read(volume, &why.to_string()))?)
}

/// Makes the node refuse another volume of the same name.
fn filed_under(
    volume: &ClusterVolume,
    message: BackupVolumeRequest,
) -> Result<Request<BackupVolumeRequest>> {
    let terms = Terms {
        volume_id: Some(volume.id.clone()),
        interval: None,
    };
    Ok(terms.request(message)?)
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

/// The volumes to write into a directory or a bucket.
pub struct Volumes {
    /// Each with the reason why it cannot be read, if there is one.
    volumes: Vec<(ClusterVolume, Option<&'static str>)>,
    known: Locations,
}

impl Volumes {
    /// Selects the volumes with these names, or all local ones.
    pub async fn plan(names: &[String], daemon: &Daemon) -> Result<Self> {
        let known = Locations {
            own: daemon.info().await?,
            volumes: inventory::volumes(daemon, ListVolumesRequest::default()).await?,
            nodes: inventory::nodes(daemon).await?,
        };
        warn_of_omissions(daemon).await?;
        let services = daemon.services(ListServicesRequest::default()).await?;
        let selection = select(names, &known.volumes, &services, |id| known.nodes.get(id));
        if let Some(name) = selection.unknown.first() {
            return Err(format!("no node has a volume {name}").into());
        }
        let volumes = selection.volumes.into_iter();
        let volumes = volumes.map(|(one, why)| (one.clone(), why)).collect();
        Ok(Self { volumes, known })
    }

    /// Backs up the volumes in turn. Continues after a failure, and returns all of them.
    pub async fn write(
        self,
        destination: &Destination,
        encryption: &Arc<Encryption>,
        daemon: &Daemon,
    ) -> Vec<Failure> {
        let turns = Turns::default();
        let one = async |volume: &ClusterVolume| {
            let turn = turns.wait(volume).await;
            let (name, host) = (volume.name(), &volume.hostname);
            let message = BackupVolumeRequest {
                name: name.to_owned(),
                node_id: self.known.address(&volume.node_id),
                ..BackupVolumeRequest::default()
            };
            let (request, file) = (filed_under(volume, message)?, file_for(volume)?);
            let path = file.path();
            let (shown, began) = (destination.show(&path), SystemTime::now());
            let sink = destination.create_kept(&file).await;
            let sink = sink.map_err(|error| cannot_write(&shown, &error))?;
            let details = download(daemon, request, encryption, (sink, &shown), turn).await?;
            record(daemon, &volume.id, (destination, &path), began, details).await;
            output::line(&format!("Volume {name} on {host} saved to {shown}."))
        };
        let backups = self
            .volumes
            .iter()
            .map(async |(volume, problem)| match problem {
                Some(why) => Some(cannot_read(volume, why).into()),
                None => one(volume).await.err(),
            });
        join_all(backups).await.into_iter().flatten().collect()
    }
}

/// Warns of the data that a backup of the cluster cannot include.
pub async fn warn_of_omissions(daemon: &Daemon) -> Result {
    let tasks = daemon.tasks(Default::default()).await?;
    for service in daemon.services(Default::default()).await? {
        for bind in omitted_binds(&service, &tasks) {
            output::warn(&format!(
                "WARNING: the bind mount {bind} is not backed up: use a named volume, or back it up by other means"
            ));
        }
    }
    let hostnames = unreported(inventory::nodes(daemon).await?.values()).join(", ");
    if !hostnames.is_empty() {
        output::warn(&format!(
            "WARNING: the volumes of these nodes are not backed up until their swarmd is upgraded: {hostnames}"
        ));
    }
    Ok(())
}

/// Encrypts the volume's archive to `sink`, which errors call `shown`. Prints the node's warning, and
/// returns the details for the backup's record.
async fn download(
    daemon: &Daemon,
    request: Request<BackupVolumeRequest>,
    encryption: &Arc<Encryption>,
    (sink, shown): (Box<dyn Sink>, &str),
    turn: Turn<'_>,
) -> Result<BackupRecord> {
    let (name, mut meter) = (request.get_ref().name.clone(), Meter::new("Read"));
    let chunks = async {
        Ok(daemon
            .volume_backups()
            .backup_volume(request)
            .await?
            .into_inner())
    };
    let progress = move |read, total| meter.show(read, total);
    let received = receive::volume(chunks, (sink, encryption.clone()), turn, progress).await;
    let details = received.map_err(|error| match error {
        Error::Sink(error) => cannot_write(shown, &error),
        Error::Source(status) => match status.code() {
            tonic::Code::Unknown | tonic::Code::Internal
                if std::error::Error::source(&status).is_some() =>
            {
                format!(
                    "cannot back up volume {name}: the connection to swarmd was lost; try again"
                )
                .into()
            }
            tonic::Code::Aborted => {
                format!("cannot back up volume {name}: {}", status.message()).into()
            }
            _ => Failure::from(status),
        },
    })?;
    if !details.warning.is_empty() {
        output::warn(&format!("WARNING: volume {name}: {}", details.warning));
    }
    Ok(details)
}

/// Drops `work` on SIGINT or SIGTERM, so that its unfinished file is deleted.
pub async fn until_interrupted(work: impl Future<Output = Result>) -> Result {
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
