//! `swarm volume restore`, and the restore of a whole destination for the commands that use it.

mod archive;
mod catalog;
mod explain;
mod images;
mod order;
mod place;
mod plan;
mod reports;
mod reruns;
mod selection;
mod slots;
mod standbys;
mod steps;
mod upload;

use std::io::{self, Read};

use swarm_backup::destination::Destination;
use swarm_proto::v1::{ClaimedSlot, ClusterVolume, RestoreVolumeRequest, VolumeBinding};

pub use self::archive::{Archive, Outcome, USE_STANDBY};
pub use self::explain::{ago, step as explain};
use self::reruns::Restored;
pub use self::selection::Scope;
pub use self::standbys::any_on as has_standby;
pub use self::steps::Step;
use super::inventory::hostname;
use super::locations::Locations;
use crate::backup::location::{self, Access};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::passphrase::Passphrase;

/// Restore a volume from a backup; slots that wait for a lost volume of that name then use it
///
/// Use this if a volume's data is lost or damaged. If its whole node is lost, `swarm node restore`
/// finds the newest data of all its volumes.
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
    /// Replace the data of an existing, unused volume; the old data is kept until you remove it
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
    let known = Locations::fetch(daemon, flags.volume.as_deref().unwrap_or_default()).await?;
    let node = match &flags.node {
        Some(node) => Some(known.resolve(daemon, node).await?),
        None => None,
    };
    match &flags.all {
        Some(location) => all(&flags, location, node.as_deref(), daemon).await,
        None => one(&flags, known, node.as_deref(), daemon).await,
    }
}

async fn all(flags: &Restore, location: &str, node: Option<&str>, daemon: &Daemon) -> Result {
    let destination = location::open(location, &flags.access, Some(daemon)).await?;
    let archive = Archive::open(destination, flags.passphrase.for_reading()?).await?;
    if archive.inventory.volumes.is_empty() && archive.inventory.images.is_empty() {
        return Err(location::lacks_backups(
            &archive.destination,
            "backups of volumes",
        ));
    }
    let scope = match flags.replace {
        true => Scope::Replacing,
        false => Scope::Missing,
    };
    let mut errors = archive.restore_images(daemon).await?;
    let survey = archive.survey(daemon, scope).await?;
    errors.extend(
        archive
            .restore_volumes(daemon, &survey, scope, node)
            .await?
            .errors,
    );
    output::list::finish(&errors)
}

/// The file of a single backup.
struct Source {
    destination: Destination,
    path: String,
}

impl Source {
    async fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        self.destination.open(&self.path).await
    }

    /// Whether it can be read twice, unlike a pipe.
    fn is_repeatable(&self) -> bool {
        match &self.destination {
            Destination::Directory(dir) => self.path != "stdin" && dir.join(&self.path).is_file(),
            Destination::S3(_) => true,
        }
    }
}

async fn one(flags: &Restore, mut known: Locations, node: Option<&str>, daemon: &Daemon) -> Result {
    let [name, shown] = [&flags.volume, &flags.file].map(|it| it.as_deref().unwrap_or_default());
    if shown == "-" && flags.passphrase.needs_stdin() {
        return Err("the backup is read from STDIN, so the passphrase cannot be: use --passphrase-file, or set SWARM_PASSPHRASE".into());
    }
    let keys = flags.passphrase.for_reading()?;
    let file = if shown == "-" { "/dev/stdin" } else { shown };
    let (destination, path) = location::open_parent(file, &flags.access, Some(daemon)).await?;
    let source = Source { destination, path };
    let mut manifest = None;
    if source.is_repeatable() {
        // The upload reports an error.
        let found = catalog::manifest(&source.destination, &source.path, &keys).await;
        manifest = found.ok().filter(|it| it.name == name);
    }
    let manifest = manifest.unwrap_or_default();
    let claim = manifest.lineage.unwrap_or_default().claim();
    let claimed = claim.slots;
    if known.own.control_available {
        known.find_removed_services(daemon, &claimed).await?;
    }
    let origin = plan::origin(&known, name, &manifest.id, &claimed).filter(|_| !flags.replace);
    let target = plan::one(&known, name, node, flags.from.as_deref().or(origin))?;
    let mut node_id = target.node_id.clone();
    let replaced = known
        .named(name)
        .find(|it| flags.replace && it.node_id == node_id && !it.missing);
    if let Some(lost) = target.stands_in_for
        && node.is_none()
        && replaced.is_none()
        && lost.hostname != hostname(&known.nodes, &node_id)
    {
        node_id = (slots::best_node(daemon, lost, &node_id).await?).unwrap_or(node_id);
    }
    let first = RestoreVolumeRequest {
        name: name.to_owned(),
        node_id: known.address(&node_id),
        replace: flags.replace,
        ..RestoreVolumeRequest::default()
    };
    let restored = upload::send(daemon, first, source.open().await, shown, &keys).await?;
    let slots = match target.stands_in_for.or(replaced) {
        Some(former) => movable_slots(former, &restored.hostname),
        None => free_slots(&known, name, claimed, manifest.node == restored.hostname),
    };
    slots::hand_over(
        daemon,
        &known,
        (name, &restored),
        &slots,
        target.stands_in_for,
    )
    .await?;
    let data = manifest.time.parse().ok().map(|time| Restored {
        name: name.to_owned(),
        slots,
        time,
        index: claim.as_of.map_or(0, |at| at.index),
    });
    reruns::warn(daemon, data.as_slice()).await
}

/// Returns the slots of `former` that can use a volume on `host`.
fn movable_slots(former: &ClusterVolume, host: &str) -> Vec<ClaimedSlot> {
    let slots = former.bindings.iter().map(VolumeBinding::claimed);
    slots
        .filter(|it| it.slot != 0 || former.hostname == host)
        .collect()
}

/// Returns those of a backup's slots that have no volume of this name.
fn free_slots(
    known: &Locations,
    name: &str,
    mut slots: Vec<ClaimedSlot>,
    is_same_host: bool,
) -> Vec<ClaimedSlot> {
    slots.retain(|slot| match slot.slot {
        0 => is_same_host,
        _ => known.named(name).all(|it| it.binding(slot).is_none()),
    });
    slots
}
