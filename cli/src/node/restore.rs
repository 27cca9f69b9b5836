//! `swarm node restore`

use serde_json::{Value, json};
use swarm_backup::destination::Destination;
use swarm_proto::task_model::fills_slot;
use swarm_proto::v1::{
    CopyState, Node, NodeRole, PlanRestoreRequest, RestoreScope, RestoreStep, RestoreStepKind,
    TaskState, VolumeBinding, WantedData,
};

use crate::backup::location::{self, Access};
use crate::backup::record::unseen::with_recorded;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::{self, DryRunFormat};
use crate::passphrase::Passphrase;
use crate::recovery::running::Running;
use crate::volume::inventory;
use crate::volume::restore::{Archive, Plan, Shown};

/// Restore the volumes of a lost node onto other nodes, and start their tasks
///
/// Use this if a node with volumes is lost for good, and a manager still works. Each volume gets its
/// newest data: a standby, a backup, or a copy that a move has left on another node. If a newer copy is
/// on a node that is down, or a newer backup in another location, the command shows both and asks; with
/// --yes, it fails for that volume.
#[derive(clap::Args, Debug)]
pub struct Restore {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Only show which standbys and backups would be restored
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    #[command(flatten)]
    running: Running,
    #[command(flatten)]
    passphrase: Passphrase,
    #[command(flatten)]
    access: Access,
    /// Hostname or ID of a node that is down or removed, or has lost a volume
    node: String,
    /// Directory on this machine or s3:// URL with the backups (default: that of the backup schedule)
    #[arg(value_hint = clap::ValueHint::DirPath)]
    location: Option<String>,
}

pub async fn run(flags: Restore, daemon: &Daemon) -> Result {
    let (name, id) = (&flags.node, lost_node(daemon, &flags.node).await?);
    let (archive, mut plan) = plan(&flags, &id, daemon).await?;
    if flags.dry_run {
        return dry_run(&flags, &plan, &id, daemon).await;
    }
    if !flags.yes && gives_data(&plan) {
        let shown = Shown::of(daemon, &plan.steps).await?;
        confirm(name, &plan)?;
        plan.check_unchanged(&shown).await?;
        plan.accept_choices();
    }
    let mut errors = archive.restore_images(daemon).await?;
    let restored = archive.restore_volumes(&plan).await?;
    errors.extend(restored.errors);
    errors.extend(lost_directories(daemon, &id).await?);
    output::list::finish(&errors)?;
    flags
        .running
        .wait_for_slots(daemon, &restored.served)
        .await?;
    if !gives_data(&plan) {
        output::line("No volume was restored.")?;
    }
    let node = inventory::nodes(daemon).await?.remove(&id);
    if node.as_ref().is_some_and(Node::is_ready) {
        return output::line(&format!("No task waits for a volume of {name}."));
    }
    let is_manager = node.is_some_and(|it| it.role() == NodeRole::Manager);
    let demote = if is_manager {
        format!("`swarm node demote {name}` and ")
    } else {
        String::new()
    };
    output::line(&format!(
        "No task waits for a volume of {name}. If it is still in `swarm node ls`, remove it with {demote}`swarm node rm {name}`."
    ))
}

fn gives_data(plan: &Plan<'_>) -> bool {
    let mut kinds = plan.steps.iter().map(RestoreStep::kind);
    kinds.any(|it| matches!(it, RestoreStepKind::Change | RestoreStepKind::Choice))
}

/// Decides about the volumes of the node with this ID. Copies can do without the schedule's backups,
/// unless one of those is newer.
async fn plan<'a>(flags: &Restore, id: &str, daemon: &'a Daemon) -> Result<(Archive, Plan<'a>)> {
    let is_named = flags.location.is_some();
    let has_backups = is_named || daemon.cluster().await?.backup_schedule.is_some();
    let none = || Archive::empty(Destination::Directory("any known location".into()));
    let (archive, unopened) = if has_backups {
        match open_backups(flags, daemon).await {
            Ok(archive) => (archive, None),
            Err(failure) if is_named => return Err(failure),
            Err(failure) => (none(), Some(failure)),
        }
    } else {
        (none(), None)
    };
    let request = PlanRestoreRequest {
        scope: RestoreScope::Node.into(),
        node: id.to_owned(),
        ..PlanRestoreRequest::default()
    };
    let plan = archive.plan(daemon, request).await?;
    let lacks_backups = unopened.is_some() || (!has_backups && !plan.steps.is_empty());
    let needs_unopened =
        unopened.is_some() && plan.steps.iter().any(|it| !it.newer_backup.is_empty());
    if needs_unopened || (lacks_backups && !gives_data(&plan)) {
        let mut lines = Vec::from_iter(plan.steps.into_iter().map(|it| it.message));
        lines.extend(
            unopened
                .unwrap_or_else(|| location::NO_SCHEDULE.into())
                .lines(),
        );
        return Err(Failure::Lines(lines));
    }
    if let Some(why) = unopened.map(|it| it.reason()) {
        output::warn(&format!("WARNING: going on without the backups: {why}"));
    }
    Ok((archive, plan))
}

async fn dry_run(flags: &Restore, plan: &Plan<'_>, id: &str, daemon: &Daemon) -> Result {
    let (fine, problems): (Vec<_>, Vec<_>) = plan
        .steps
        .iter()
        .partition(|it| matches!(it.kind(), RestoreStepKind::Change | RestoreStepKind::Note));
    if flags.format.is_json(true) {
        output::json(&plan.changes().filter_map(|it| as_json(plan, it)).collect())?;
    } else {
        output::lines(fine.iter().map(|it| &it.message))?;
    }
    let mut errors = plan.refusals().await?;
    errors.extend(problems.iter().map(|it| it.message.as_str().into()));
    errors.extend(lost_directories(daemon, id).await?);
    output::list::finish(&errors)
}

fn confirm(name: &str, plan: &Plan<'_>) -> Result {
    output::lines(plan.steps.iter().map(|it| &it.message))?;
    let has_choice = plan
        .steps
        .iter()
        .any(|it| it.kind() == RestoreStepKind::Choice);
    let choice = if has_choice {
        " Where newer data may exist, they get the older data."
    } else {
        ""
    };
    let warning = format!(
        "WARNING! The tasks continue without the changes since these backups and copies.{choice} If {name} returns, its volumes are kept and not used."
    );
    if output::confirmed(&warning)? {
        Ok(())
    } else {
        Err("nothing was restored: answer y, or add --yes".into())
    }
}

async fn open_backups(flags: &Restore, daemon: &Daemon) -> Result<Archive> {
    let destination = match &flags.location {
        Some(location) => location::open(location, &flags.access, Some(daemon)).await?,
        None => location::open_scheduled(&flags.access, daemon).await?,
    };
    let mut archive = Archive::empty(destination);
    archive.inventory = swarm_backup::inventory::read(&archive.destination).await?;
    if flags.location.is_some() && archive.inventory.is_empty() {
        let failure = format!(
            "{} has no file of a backup: name the location of the backups, or omit it",
            archive.destination.show("")
        );
        return Err(with_recorded(failure.into(), &archive.destination, daemon).await);
    }
    if !archive.inventory.volumes.is_empty() || !archive.inventory.images.is_empty() {
        archive.keys = flags.passphrase.for_reading()?;
    }
    Ok(archive)
}

/// Returns an error for each bind mount on the lost node that a replica waits for.
async fn lost_directories(daemon: &Daemon, node_id: &str) -> Result<Vec<Failure>> {
    let tasks = daemon.tasks(Default::default()).await?;
    let mut lost = inventory::volumes(daemon, Default::default()).await?;
    lost.retain(|it| it.is_directory() && it.node_id == node_id);
    let waits = |slot: &VolumeBinding| {
        tasks.iter().any(|it| {
            (it.service_name(), it.slot) == (&slot.service_name, slot.slot)
                && fills_slot(it)
                && (it.node_id.is_empty() || it.node_id == node_id)
                && it.directories().next().is_some()
        })
    };
    lost.iter_mut().for_each(|it| it.bindings.retain(waits));
    let errors = lost.iter().filter(|it| !it.bindings.is_empty()).map(|it| {
        let (slots, advice) = (inventory::slot_names(&it.bindings), it.release_advice());
        format!("no backup includes the bind mount of {slots}: {advice}").into()
    });
    Ok(errors.collect())
}

fn as_json(plan: &Plan<'_>, wanted: &WantedData) -> Option<Value> {
    let (slots, source) = (wanted.slots.iter().cloned(), wanted.source());
    let slots = Vec::from_iter(slots.map(|slot| VolumeBinding::from(slot).slot_name()));
    let created_at = output::human::rfc3339(source.time.as_ref());
    match plan.backup(wanted) {
        Some(backup) => Some(json!({
            "Volume": wanted.name,
            "Backup": backup.path,
            "CreatedAt": created_at,
            "Slots": slots,
        })),
        None if source.is_volume() => None,
        None => Some(json!({
            "Volume": wanted.name,
            "Backup": "",
            "CopyOn": source.hostname,
            "Standby": source.state() == CopyState::Standby,
            "CreatedAt": created_at,
            "Slots": slots,
        })),
    }
}

/// Returns the ID of the node that is meant. Its hostname may also be that of a new node, and of
/// earlier ones that no task needs.
async fn lost_node(daemon: &Daemon, name: &str) -> Result<String> {
    let nodes = inventory::nodes(daemon).await?;
    let volumes = inventory::volumes(daemon, Default::default()).await?;
    let holders = volumes
        .iter()
        .filter(|it| !it.bindings.is_empty())
        .map(|it| (&it.node_id, &*it.hostname));
    let mut named = Vec::from_iter(holders.chain(nodes.values().map(|it| (&it.id, it.hostname()))));
    named.retain(|(id, hostname)| inventory::refers_to_node(name, id, hostname));
    let tasks = daemon.tasks(Default::default()).await?;
    let is_needed = |id: &str| {
        let mut waiting = tasks
            .iter()
            .filter(|it| fills_slot(it) && it.state() < TaskState::Running);
        waiting.any(|task| {
            volumes
                .iter()
                .any(|it| it.node_id == id && it.is_bound_to(task.service_name(), task.slot))
        })
    };
    // A node that has lost only its data disk is Ready.
    let has_lost_one = |id: &str| {
        let mut own = volumes.iter().filter(|it| it.node_id == id);
        own.any(|it| it.missing && !it.bindings.is_empty())
    };
    let lost = named
        .iter()
        .filter(|(id, _)| nodes.get(*id).is_none_or(|it| !it.is_ready()) || has_lost_one(id))
        .min_by_key(|(id, _)| (!is_needed(id), !nodes.contains_key(*id)));
    match lost {
        Some((id, _)) => Ok((*id).clone()),
        None if named.is_empty() => Err(format!("node {name} not found").into()),
        None => Err(format!(
            "node {name} is Ready: to move its volumes, run `swarm node drain --move-volumes {name}`"
        )
        .into()),
    }
}
