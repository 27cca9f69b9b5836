//! `swarm node restore`

use serde_json::{Value, json};
use swarm_backup::destination::Destination;
use swarm_proto::v1::{ListMovesRequest, MoveRequest, Node, NodeRole, TaskState, VolumeBinding};

use crate::backup::location::{self, Access};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::{self, DryRunFormat};
use crate::passphrase::Passphrase;
use crate::recovery::running::Running;
use crate::tasks::is_wanted;
use crate::volume::inventory;
use crate::volume::locations::Locations;
use crate::volume::restore::{Archive, Scope, Step, USE_STANDBY, explain, has_standby};

/// Restore the volumes of a lost node onto other nodes, and start their tasks
///
/// Use this if a node with volumes is lost for good, and a manager still works. Each volume gets its
/// newest data: a standby, a backup, or a copy that a move has left on another node.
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
    /// Hostname or ID of a node that is down or removed, or has lost a volume with a standby
    node: String,
    /// Directory or s3:// URL with the backups (default: that of the backup schedule)
    #[arg(value_hint = clap::ValueHint::DirPath)]
    location: Option<String>,
}

pub async fn run(flags: Restore, daemon: &Daemon) -> Result {
    let (name, id) = (&flags.node, lost_node(daemon, &flags.node).await?);
    let has_backups = flags.location.is_some() || daemon.cluster().await?.backup_schedule.is_some();
    let none = || Archive::empty(Destination::Directory("any known location".into()));
    let (archive, unopened) = match has_backups {
        false => (none(), None),
        true => match open_backups(&flags, daemon).await {
            Ok(archive) => (archive, None),
            Err(failure)
                if flags.location.is_none()
                    && has_standby(&Locations::fetch(daemon, "").await?, &id) =>
            {
                (none(), Some(failure.reason()))
            }
            Err(failure) => return Err(failure),
        },
    };
    let scope = Scope::Node(&id);
    let survey = archive.survey(daemon, scope).await?;
    let steps = survey.plan(scope);
    let describe = |step| explain(step, &archive.destination);
    let is_change = |step: &&Step<'_>| step.is_change();
    if !has_backups
        && !steps.iter().any(Step::is_change)
        && !steps.iter().any(|it| match it {
            Step::Lost(.., obstacle) => obstacle.is_some(),
            other => matches!(other, Step::Diverged(..)),
        })
    {
        return Err(location::NO_SCHEDULE.into());
    }
    let (problems, others): (Vec<_>, Vec<_>) = steps.iter().partition(|it| it.is_problem());
    if let Some(newer) = steps
        .iter()
        .find_map(Step::newer_elsewhere)
        .filter(|_| flags.location.is_none())
    {
        if let Some(why) = unopened {
            return Err(format!(
                "the backup {newer} is newer than the standby, but cannot be read: {why}; or {USE_STANDBY}"
            ).into());
        }
        return Err(format!(
            "a newer backup than those in {} was written to {newer}: run the command where that is, or name the location to use the older ones",
            archive.destination.show("")
        )
        .into());
    }
    if let Some(why) = unopened {
        output::warn(&format!("WARNING: going on without the backups: {why}"));
    }
    if flags.dry_run {
        match flags.format.is_json(true) {
            true => output::json(&others.into_iter().filter_map(as_json).collect())?,
            false => output::lines(others.into_iter().map(describe))?,
        }
        let mut errors = archive.unplaceable(daemon, &survey, scope).await;
        errors.extend(problems.into_iter().map(|step| describe(step).into()));
        errors.extend(lost_directories(daemon, &id).await?);
        return output::list::finish(&errors);
    }
    if !flags.yes && others.iter().any(is_change) {
        output::lines(steps.iter().map(describe))?;
        let warning = format!(
            "WARNING! The tasks continue without the changes since these backups and copies. If {name} returns, its volumes are kept and not used."
        );
        if !output::confirmed(&warning)? {
            return Err("nothing was restored: answer y, or add --yes".into());
        }
    }
    cancel_moves(daemon, &steps).await?;
    let mut errors = archive.restore_images(daemon).await?;
    let restored = archive
        .restore_volumes(daemon, &survey, scope, None)
        .await?;
    errors.extend(restored.errors);
    errors.extend(lost_directories(daemon, &id).await?);
    output::list::finish(&errors)?;
    (flags.running)
        .wait(daemon, |it| {
            restored
                .served
                .iter()
                .any(|slot| slot.service_name == it.name())
        })
        .await?;
    if !others.iter().any(is_change) {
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

async fn open_backups(flags: &Restore, daemon: &Daemon) -> Result<Archive> {
    let destination = match &flags.location {
        Some(location) => location::open(location, &flags.access, Some(daemon)).await?,
        None => location::open_scheduled(&flags.access, daemon).await?,
    };
    let mut archive = Archive::empty(destination);
    archive.inventory = swarm_backup::inventory::read(&archive.destination).await?;
    if !archive.inventory.volumes.is_empty() || !archive.inventory.images.is_empty() {
        archive.keys = flags.passphrase.for_reading()?;
    }
    Ok(archive)
}

/// Cancels the moves of the volumes that the steps replace. They would wait for the lost node.
async fn cancel_moves(daemon: &Daemon, steps: &[Step<'_>]) -> Result {
    let listed = daemon
        .volume_moves()
        .list_moves(ListMovesRequest {})
        .await?;
    for moving in listed.into_inner().moves {
        let mut replaced = steps.iter().filter_map(Step::replaced);
        if moving.is_active() && replaced.any(|it| moving.includes(&it.id)) {
            let request = MoveRequest { id: moving.id };
            daemon.volume_moves().cancel_move(request).await?;
        }
    }
    Ok(())
}

/// Returns an error for each bind mount on the lost node that a replica waits for.
async fn lost_directories(daemon: &Daemon, node_id: &str) -> Result<Vec<Failure>> {
    let tasks = daemon.tasks(Default::default()).await?;
    let mut lost = inventory::volumes(daemon, Default::default()).await?;
    lost.retain(|it| it.is_directory() && it.node_id == node_id);
    let waits = |slot: &VolumeBinding| {
        tasks.iter().any(|it| {
            (it.service_name(), it.slot) == (&slot.service_name, slot.slot)
                && is_wanted(it)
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

fn as_json(step: &Step<'_>) -> Option<Value> {
    let slots = step.slots().iter();
    let slots = Vec::from_iter(slots.map(|slot| VolumeBinding::from(slot.clone()).slot_name()));
    match step {
        Step::Restore(it) => Some(json!({
            "Volume": it.backup.file.name,
            "Backup": it.backup.path,
            "CreatedAt": it.backup.file.time.to_string(),
            "Slots": slots,
        })),
        Step::Revive(it) => Some(json!({
            "Volume": it.lost.name(),
            "Backup": "",
            "CopyOn": it.copy.hostname,
            "Standby": it.copy.is_standby,
            "CreatedAt": output::human::rfc3339(it.copy.time.as_ref()),
            "Slots": slots,
        })),
        _ => None,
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
            .filter(|it| is_wanted(it) && it.state() < TaskState::Running);
        waiting.any(|task| {
            volumes
                .iter()
                .any(|it| it.node_id == id && it.is_bound_to(task.service_name(), task.slot))
        })
    };
    // A node that has lost only its data disk is Ready.
    let known = Locations::fetch(daemon, "").await?;
    let lost = named
        .iter()
        .filter(|(id, _)| nodes.get(*id).is_none_or(|it| !it.is_ready()) || has_standby(&known, id))
        .min_by_key(|(id, _)| (!is_needed(id), !nodes.contains_key(*id)));
    match lost {
        Some((id, _)) => Ok((*id).clone()),
        None if named.is_empty() => Err(format!("node {name} not found").into()),
        None => Err(format!(
            "node {name} is Ready: to move its volumes, run `swarm node drain --move-volumes {name}`; to restore missing ones, run `swarm volume restore --all`"
        )
        .into()),
    }
}
