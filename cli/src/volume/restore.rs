//! `swarm volume restore`

mod plan;
mod upload;

use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_backup::directory;
use swarm_proto::v1::{
    AdoptVolumeRequest, ClusterVolume, PlaceVolumeRequest, RestoreVolumeRequest, RestoredVolume,
    VolumeRef,
};
use tonic::Code;

use self::plan::{Choice, Target};
use super::inventory::{hostname, slot_names};
use super::locations::{Locations, wait_for_record};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::passphrase::Passphrase;

/// How long to wait for the node to report the restored volume to the managers.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);

/// Restore a volume from a backup; slots that wait for a lost volume of that name then use it
#[derive(clap::Args, Debug)]
pub struct Restore {
    /// Restore the newest backup of each lost volume in a directory that `swarm backup --volumes`
    /// has written
    #[arg(long, value_name = "DIR", conflicts_with_all = ["volume", "file", "from"])]
    all: Option<PathBuf>,
    /// The node that gets the volume (default: the node that had it if that is Ready, or one that
    /// keeps its services spread)
    #[arg(long)]
    node: Option<String>,
    /// The node whose volume the restored one stands in for; required if several are lost
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Replace the data of an existing, unused volume; the old data is kept until it is pruned
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    passphrase: Passphrase,
    /// Volume name
    #[arg(required_unless_present = "all")]
    volume: Option<String>,
    /// File written by `swarm volume backup`, or "-" for STDIN
    #[arg(required_unless_present = "all")]
    file: Option<PathBuf>,
}

pub async fn run(flags: Restore, daemon: &Daemon) -> Result {
    let name = flags.volume.unwrap_or_default();
    let mut known = Locations::fetch(daemon, &name).await?;
    known.find_removed_services(daemon).await?;
    let node = match &flags.node {
        Some(node) => Some(known.resolve(daemon, node).await?),
        None => None,
    };
    let file = flags.file.unwrap_or_default();
    if file == Path::new("-") && flags.passphrase.needs_stdin() {
        return Err("the backup is read from STDIN, so the passphrase cannot be: use --passphrase-file, or set SWARM_PASSPHRASE".into());
    }
    let job = Job {
        daemon,
        known: &known,
        node: node.as_deref(),
        replace: flags.replace,
        passphrase: flags.passphrase.get(false)?,
    };
    if let Some(dir) = flags.all {
        return job.restore_all(&dir).await;
    }
    let target = plan::one(&known, &name, node.as_deref(), flags.from.as_deref())?;
    job.restore(&name, &file, target).await
}

struct Job<'a> {
    daemon: &'a Daemon,
    known: &'a Locations,
    /// The ID of the node that the user has chosen.
    node: Option<&'a str>,
    replace: bool,
    passphrase: String,
}

impl Job<'_> {
    /// Continues after a failure, and reports all at the end.
    async fn restore_all(&self, dir: &Path) -> Result {
        let shown = dir.display();
        let files = directory::newest(dir)
            .map_err(|error| format!("cannot read the backups of volumes in {shown}: {error}"))?;
        if files.is_empty() {
            return Err(format!("{shown} has no backups of volumes").into());
        }
        let choices = plan::all(self.known, &files, self.node, self.replace);
        for lost in plan::without_backup(self.known, &choices) {
            let (name, host) = (lost.name(), &lost.hostname);
            output::warn(&format!(
                "WARNING: volume {name} on {host} is unavailable, and no backup of it can be restored from {shown}"
            ));
        }
        let mut errors = Vec::new();
        for (file, choice) in choices {
            let (name, host) = (&file.name, &file.hostname);
            match choice {
                Choice::Restore(target) => {
                    let restored = self.restore(name, &file.path, target).await;
                    errors.extend(restored.err());
                }
                Choice::Skip(why) => output::line(&format!("Skipped {name} of {host}: {why}."))?,
                Choice::NoNode => errors.push(format!(
                    "cannot restore volume {name} of {host}: no available node is without a volume of that name; join another node, and run the command again"
                ).into()),
            }
        }
        output::list::finish(&errors)
    }

    /// Returns the ID of the node that gets the volume. The managers may overrule a planned node that
    /// is only a default: they know where the slots fit, and where the other replicas are.
    async fn place(&self, target: &Target<'_>) -> Result<String> {
        let planned = target.node_id.clone();
        let is_default = |lost: &&ClusterVolume| {
            let mut copies = self.known.named(lost.name());
            let replaces = self.replace && copies.any(|one| one.node_id == planned);
            self.node.is_none()
                && !replaces
                && lost.hostname != hostname(&self.known.nodes, &planned)
        };
        let Some(lost) = target.stands_in_for.filter(is_default) else {
            return Ok(planned);
        };
        let request = PlaceVolumeRequest {
            id: lost.id.clone(),
            preferred_node_id: planned.clone(),
        };
        let placed = self.daemon.volume_control().place_volume(request).await;
        match placed.map(|response| response.into_inner().node_id) {
            Ok(chosen) if chosen.is_empty() => Ok(planned),
            // An older manager does not know the method.
            Err(status)
                if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
            {
                Ok(planned)
            }
            chosen => Ok(chosen?),
        }
    }

    async fn restore(&self, name: &str, file: &Path, target: Target<'_>) -> Result {
        let first = RestoreVolumeRequest {
            name: name.to_owned(),
            node_id: self.known.address(&self.place(&target).await?),
            replace: self.replace,
            ..RestoreVolumeRequest::default()
        };
        let restored = upload::send(self.daemon, first, file, &self.passphrase).await?;
        let (own, host) = (&self.known.own, &restored.hostname);
        output::line(&format!("Volume {name} restored on {host}."))?;
        if restored.replaced {
            output::line("Its former data is kept as a superseded volume until that is pruned.")?;
        } else if !own.control_available && !own.node_id.is_empty() {
            output::line(&format!(
                "If a service waits for this volume, run on a manager: swarm volume adopt {name} {host}"
            ))?;
        }
        let Some(lost) = target.stands_in_for else {
            return Ok(());
        };
        if let Err(failure) = self.adopt(name, &restored, lost).await {
            let (why, from) = (failure.text().unwrap_or_default(), &lost.hostname);
            return Err(format!(
                "volume {name} is restored, but no slot uses it yet ({why}); run `swarm volume adopt {name} {host} --from {from}`"
            )
            .into());
        }
        match &self.known.users(lost)[..] {
            [] => output::line("Its services were removed; they use it if they are created again."),
            users => output::line(&format!("It is now used by {}.", slot_names(users))),
        }
    }

    /// Waits for the record of the restored volume, and gives it the slots of `lost`.
    async fn adopt(&self, name: &str, restored: &RestoredVolume, lost: &ClusterVolume) -> Result {
        let recorded = wait_for_record(self.daemon, name, |one| one.id == restored.id);
        let recorded = tokio::time::timeout(RECORD_TIMEOUT, recorded).await;
        recorded.map_err(|_| "its node has not reported it")??;
        let request = AdoptVolumeRequest {
            volume: Some(VolumeRef {
                r#ref: restored.id.clone(),
                node: String::new(),
            }),
            from: lost.node_id.clone(),
        };
        self.daemon.volume_control().adopt_volume(request).await?;
        Ok(())
    }
}
