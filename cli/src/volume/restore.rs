//! `swarm volume restore`, and the restore of a whole destination for the commands that use it.

mod archive;
mod catalog;
mod images;
mod operation;
mod order;
mod reports;
mod reruns;
mod shown;
mod unmanaged;
mod upload;

use std::io::IsTerminal as _;

use swarm_backup::layout::VolumeFile;
use swarm_proto::v1::{PlanRestoreRequest, RestoreScope, RestoreStep, RestoreStepKind, WantedData};

pub use self::archive::{Archive, Outcome, Plan};
pub use self::operation::Restorer;
use self::reruns::Restored;
pub use self::shown::Shown;
use self::upload::Upload;
use super::companions;
use super::locations::Locations;
use crate::backup::location::{self, Access};
use crate::backup::record::unseen::with_recorded;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::passphrase::Passphrase;

/// Restore a volume from a backup; slots that wait for a lost volume of that name then use it
///
/// Use this if a volume's data is lost or damaged. If its whole node is lost, `swarm node restore`
/// finds the newest data of all its volumes. If a lost volume has a standby or a copy that is newer than
/// the backup, the command shows both and asks, or fails.
#[derive(clap::Args, Debug)]
pub struct Restore {
    /// Restore the newest backup of each lost volume and pushed image in a directory or an s3:// URL
    /// that `swarm backup create --volumes` has written
    #[arg(long, value_name = "LOCATION", value_hint = clap::ValueHint::DirPath, conflicts_with_all = ["volume", "file", "from"])]
    all: Option<String>,
    /// The node that gets the volume (default: the node that had it if that is Ready, or one that
    /// keeps its services spread)
    #[arg(long)]
    node: Option<String>,
    /// The node whose volume the restored one stands in for; required if several are lost
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Use the backup in place of an existing, unused volume or a newer copy; that data is kept until you
    /// remove it
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    passphrase: Passphrase,
    #[command(flatten)]
    access: Access,
    /// Volume name
    #[arg(required_unless_present = "all")]
    volume: Option<String>,
    /// File or s3:// URL written by `swarm volume backup`, or "-" for STDIN
    #[arg(required_unless_present = "all", value_hint = clap::ValueHint::FilePath)]
    file: Option<String>,
}

pub async fn run(flags: Restore, daemon: &Daemon) -> Result {
    let known = Locations::of_nodes(daemon).await?;
    let node = match &flags.node {
        Some(node) => known.resolve(daemon, node).await?,
        None => String::new(),
    };
    let request = PlanRestoreRequest {
        node,
        replace: flags.replace,
        ..PlanRestoreRequest::default()
    };
    match &flags.all {
        Some(location) => all(&flags, location, request, daemon).await,
        None => one(&flags, request, daemon).await,
    }
}

async fn all(
    flags: &Restore,
    location: &str,
    request: PlanRestoreRequest,
    daemon: &Daemon,
) -> Result {
    let destination = location::open(location, &flags.access, Some(daemon)).await?;
    let archive = Archive::open(destination, flags.passphrase.for_reading()?).await?;
    if archive.inventory.volumes.is_empty() && archive.inventory.images.is_empty() {
        let failure = location::lacks_backups(&archive.destination, "file of a volume's backup");
        return Err(with_recorded(failure, &archive.destination, daemon).await);
    }
    let mut errors = archive.restore_images(daemon).await?;
    let plan = archive.plan(daemon, request).await?;
    errors.extend(archive.restore_volumes(&plan).await?.errors);
    output::list::finish(&errors)
}

async fn one(flags: &Restore, request: PlanRestoreRequest, daemon: &Daemon) -> Result {
    let [name, shown] = [&flags.volume, &flags.file].map(|it| it.as_deref().unwrap_or_default());
    if shown == "-" && flags.passphrase.needs_stdin() {
        return Err("the backup is read from STDIN, so the passphrase cannot be: use --passphrase-file, or set SWARM_PASSPHRASE".into());
    }
    let keys = flags.passphrase.for_reading()?;
    let file = if shown == "-" { "/dev/stdin" } else { shown };
    let (destination, path) = location::open_parent(file, &flags.access, Some(daemon)).await?;
    let mut upload = Upload::open((&destination, &path), shown, &keys).await?;
    let manifest = upload.manifest.take().unwrap_or_default();
    let file = VolumeFile {
        time: manifest.time.parse().unwrap_or_default(),
        name: manifest.name,
        id: manifest.id,
        hostname: manifest.node,
    };
    let request = PlanRestoreRequest {
        scope: RestoreScope::Backup.into(),
        backups: vec![catalog::describe(&file, shown.to_owned(), manifest.lineage)],
        name: name.to_owned(),
        from: flags.from.clone().unwrap_or_default(),
        ..request
    };
    let restorer = Restorer::connect(daemon).await?;
    let step = restorer.plan(request.clone()).await?.pop();
    let step = step.ok_or("the managers have planned nothing")?;
    let mut wanted = agreed(&restorer, request, step).await?;
    if wanted.node_id.is_empty() && wanted.instead_of.is_empty() {
        restorer.own_id().clone_into(&mut wanted.node_id);
    }
    let restored = Restored::of(&wanted).filter(|_| file.name == name);
    let slots = wanted.slots.clone();
    restorer.run(wanted, Some(upload)).await?;
    companions::warn_of_restore(daemon, name, &slots).await;
    reruns::warn(daemon, restored.as_slice()).await
}

/// Returns the data of the only step of a plan, once the user knows what the slots lose with it. Without a
/// terminal, newer data is given up only if the command's flags say so.
pub(super) async fn agreed(
    restorer: &Restorer<'_>,
    request: PlanRestoreRequest,
    step: RestoreStep,
) -> Result<WantedData> {
    let wanted = step.data.clone().unwrap_or_default();
    if !step.newer_backup.is_empty() && !wanted.replace {
        let (name, location) = (&wanted.name, &step.newer_backup);
        output::warn(&format!(
            "WARNING: a newer backup of {name} was written to {location}"
        ));
    }
    match step.kind() {
        RestoreStepKind::Change => {
            for warning in &step.warnings {
                output::warn(&format!("WARNING: {warning}"));
            }
        }
        RestoreStepKind::Choice if std::io::stdin().is_terminal() => {
            let question = format!(
                "{}.\nWARNING! If you continue, the older data is used.",
                step.message
            );
            let shown = Shown::of(restorer.daemon(), std::slice::from_ref(&step)).await?;
            if !output::confirmed(&question)? {
                return Err("nothing was changed".into());
            }
            shown.check(restorer, request).await?;
        }
        _ => return Err(step.message.into()),
    }
    Ok(wanted)
}
