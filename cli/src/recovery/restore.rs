//! `swarm restore`

use std::time::Instant;

use swarm_backup::destination::Destination;
use swarm_backup::inventory::Inventory;
use swarm_backup::layout::{CLUSTER_FILE, StateFile};
use swarm_proto::v1::{
    HistoryPoint, Node, PlanRestoreRequest, Recovered, RestoreRequest, RestoreScope,
};

use super::running::Running;
use super::states::{self, Inspected};
use super::{Addresses, contents_as_json, counted, hosts, rehearsal, resumed};
use crate::backup::location::{self, Access};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::{self, DryRunFormat};
use crate::passphrase::Passphrase;
use crate::volume::restore::Archive;

/// Restore a swarm from a backup, with this node as its manager; the node must not be in a swarm
///
/// Use this if all managers are lost, also if that was the only one. Surviving workers keep their
/// containers. A directory or an s3:// prefix restores the state, the pushed images and the lost
/// volumes; a file restores only the state. If the command is interrupted, run it again.
///
/// If a manager survives, use `swarm recover` or `swarm node restore`. To test a backup, add --rehearse.
#[derive(clap::Args, Debug)]
pub struct Restore {
    #[command(flatten)]
    addresses: Addresses,
    /// Treat the nodes in the backup as lost; the containers of a surviving one are stopped, and
    /// services still wait for their volumes
    #[arg(long)]
    forget_nodes: bool,
    /// With a directory or a prefix: do not remove the nodes that are still down at the end
    #[arg(long, conflicts_with = "forget_nodes")]
    keep_nodes: bool,
    /// With a directory or a prefix: the number of Ready nodes to wait for before volumes are
    /// restored (default: as many as were Ready in the backup)
    #[arg(long = "nodes", value_name = "N")]
    node_count: Option<usize>,
    /// With a directory or a prefix: the name of the state's backup (default: the one whose history
    /// includes the others); the volumes still get their newest data
    #[arg(long, value_name = "NAME")]
    state: Option<String>,
    /// Test the backup on a spare host: the copy has no egress, and affects neither the original swarm
    /// nor its backups
    #[arg(long, conflicts_with_all = ["keep_nodes", "dry_run"])]
    rehearse: bool,
    /// Only verify the backup and show its contents; works on any node
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    /// Restore even if a manager of the swarm is still reachable
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    running: Running,
    #[command(flatten)]
    passphrase: Passphrase,
    #[command(flatten)]
    access: Access,
    /// File, directory or s3:// URL written by `swarm backup create`, or "-" for STDIN
    #[arg(value_name = "LOCATION", value_hint = clap::ValueHint::AnyPath)]
    file: String,
}

impl Restore {
    fn options(&self) -> RestoreRequest {
        RestoreRequest {
            addresses: Some(self.addresses.clone().into()),
            forget_nodes: self.forget_nodes,
            dry_run: self.dry_run,
            force: self.force,
            rehearse: self.rehearse,
            ..RestoreRequest::default()
        }
    }
}

pub async fn run(flags: Restore, daemon: &Daemon) -> Result {
    let file = if flags.file == "-" {
        "/dev/stdin"
    } else {
        &flags.file
    };
    let keys = flags.passphrase.for_reading()?;
    let (parent, name) = location::open_parent(file, &flags.access, Some(daemon)).await?;
    let is_file = if location::is_url(file) {
        name == CLUSTER_FILE || StateFile::parse(&name).is_some() || name.ends_with(".backup")
    } else {
        let found = std::fs::metadata(file).map_err(|error| {
            format!("cannot read {file}: {error}; a path is read on the machine that runs this command, also with -H")
        })?;
        !found.is_dir()
    };
    if !is_file {
        let destination = location::open(file, &flags.access, Some(daemon)).await?;
        let archive = Archive::open(destination, keys).await?;
        let paths = match &flags.state {
            Some(name) => vec![name.clone()],
            None => states::candidates(&archive.destination, &archive.inventory),
        };
        return everything(&flags, &archive, paths, daemon).await;
    }
    if flags.node_count.is_some() || flags.state.is_some() {
        return Err(format!(
            "--nodes and --state need a directory or a prefix, and {file} is a file"
        )
        .into());
    }
    if flags.rehearse {
        let archive = Archive {
            keys,
            ..Archive::empty(parent)
        };
        return everything(&flags, &archive, vec![name], daemon).await;
    }
    let done =
        output::warned(states::send(daemon, (&parent, &name), &keys, flags.options()).await?);
    if flags.dry_run || flags.format.is_json(flags.dry_run) {
        return show_contents(&flags, &done);
    }
    show_join(&done)?;
    output::line("Then add managers with `swarm node promote`, and run `swarm rebalance`.")?;
    output::lines(&done.warnings)?;
    if !done.nodes.is_empty() {
        output::lines([
            format!(
                "The nodes in the backup ({}) have 30 seconds to reconnect before their tasks are rescheduled.",
                done.nodes.join(" ")
            )
            .as_str(),
            "If one is lost and `swarm node ls` shows it as Down, remove it with `swarm node rm NODE`.",
        ])?;
    }
    Ok(())
}

fn show_contents(flags: &Restore, found: &Recovered) -> Result {
    if flags.format.is_json(flags.dry_run) {
        return output::json(&contents_as_json(found));
    }
    let (objects, nodes) = (counted(&found.objects), found.nodes.join(" "));
    output::line(&format!(
        "The backup is valid. It contains {objects}, and the nodes {nodes}."
    ))
}

fn show_join(done: &Recovered) -> Result {
    output::lines([
        format!(
            "Swarm restored with {}. This node is its only manager.",
            counted(&done.objects)
        )
        .as_str(),
        "",
        "On new nodes, and on remaining nodes that do not become Ready automatically, run:",
        "",
        &format!("    swarm join --token {} {}", done.token, done.addr),
        "",
    ])
}

/// Restores the newest of the states at `paths` unless an earlier run has, and then the images, the nodes
/// and the volumes.
async fn everything(
    flags: &Restore,
    archive: &Archive,
    paths: Vec<String>,
    daemon: &Daemon,
) -> Result {
    let (began, destination, keys) = (Instant::now(), &archive.destination, &archive.keys);
    let mut inspected = states::inspect(daemon, (destination, paths), keys, flags.rehearse).await?;
    let earlier = nodes_before_restore(&inspected);
    let resumed = if flags.dry_run {
        None
    } else {
        origin(daemon, &mut inspected, flags.rehearse).await?
    };
    let state = if let Some(state) = resumed {
        output::line(
            "The state is already restored. `swarm join-token worker` shows how to add nodes.",
        )?;
        state
    } else {
        let state = choose(inspected, destination)?;
        let path = &state.path;
        if flags.dry_run {
            let Inventory {
                volumes, images, ..
            } = &archive.inventory;
            output::warn(&format!(
                "The newest state is {path}. `swarm backup verify` checks the {} backups of volumes and images.",
                volumes.len() + images.len()
            ));
            return show_contents(flags, &output::warned(state.found));
        }
        output::line(&format!("Restoring {}.", destination.show(path)))?;
        let done =
            output::warned(states::send(daemon, (destination, path), keys, flags.options()).await?);
        if flags.rehearse {
            rehearsal::show_start(&done, flags.node_count)?
        } else {
            show_join(&done)?
        }
        state
    };
    hosts::wait(daemon, 1).await?;
    let errors = archive.restore_images(daemon).await?;
    if flags.rehearse {
        hosts::wait(daemon, flags.node_count.unwrap_or(1)).await?;
        return rehearsal::run(
            daemon,
            (archive, &state.path),
            &flags.running,
            began,
            errors,
        )
        .await;
    }
    let own = state.found.into_inner().former_nodes;
    // An attempt that was abandoned has written a state with only its own node.
    let mut former = earlier.filter(|_| !has_several(&own)).unwrap_or_default();
    let is_other = |node: &Node| former.iter().all(|it| it.id != node.id);
    let others = Vec::from_iter(own.into_iter().filter(is_other));
    let count = if former.is_empty() { &others } else { &former };
    let count = count.iter().filter(|it| it.is_ready()).count();
    former.extend(others);
    hosts::wait(daemon, flags.node_count.unwrap_or(count)).await?;
    complete(flags, archive, &former, errors, daemon).await
}

/// Brings the hosts and the volumes of the `former` nodes back, and waits for the services.
async fn complete(
    flags: &Restore,
    archive: &Archive,
    former: &[Node],
    mut errors: Vec<Failure>,
    daemon: &Daemon,
) -> Result {
    hosts::settle(daemon, former).await?;
    let removable = if flags.keep_nodes { &[] } else { former };
    loop {
        let ready = hosts::ready(daemon).await?;
        hosts::forget(daemon, removable, false).await?;
        hosts::label(daemon, former).await?;
        // Constraints may name labels and roles, so both come before the choice of the volumes' nodes.
        let promoted = hosts::promote(daemon, former).await;
        let request = PlanRestoreRequest {
            scope: RestoreScope::Cluster.into(),
            keep_nodes: flags.keep_nodes,
            ..PlanRestoreRequest::default()
        };
        let plan = archive.plan(daemon, request).await?;
        let restored = archive.restore_volumes(&plan).await?;
        // A node that has joined meanwhile may be the one that was missing.
        if hosts::ready(daemon).await? <= ready {
            errors.extend(restored.errors);
            errors.extend(promoted.err());
            break;
        }
    }
    let running = async {
        output::list::finish(&errors)?;
        flags.running.wait(daemon).await?;
        // Only now is it certain that no service depends on the containers of a late survivor.
        hosts::forget(daemon, removable, true).await
    };
    let running = running.await;
    // A job may have run again although a service does not run.
    let resumed = resumed::report(daemon).await;
    if let (Err(_), Err(failure)) = (&running, &resumed) {
        output::warn(&failure.reason());
    }
    running.and(resumed)?;
    output::line("All services run. Run `swarm rebalance` to spread their tasks.")
}

fn has_several(nodes: &[Node]) -> bool {
    nodes.iter().filter(|it| it.is_ready()).count() > 1
}

/// Returns the nodes of the last state that has several, if a later epoch has continued from it.
fn nodes_before_restore(inspected: &[Inspected]) -> Option<Vec<Node>> {
    let is_continued = |point: HistoryPoint| {
        inspected
            .iter()
            .map(Inspected::point)
            .any(|it| it.epoch > point.epoch && it.has_seen(&point))
    };
    let several = inspected
        .iter()
        .filter(|it| has_several(&it.found.get_ref().former_nodes));
    let last = several.max_by_key(|it| (it.point().epoch, it.point().index))?;
    is_continued(last.point()).then(|| last.found.get_ref().former_nodes.clone())
}

/// Takes the backup from which this node's cluster was restored, if it is a manager of such a one.
async fn origin(
    daemon: &Daemon,
    inspected: &mut Vec<Inspected>,
    is_rehearsal: bool,
) -> Result<Option<Inspected>> {
    if !daemon.info().await?.control_available {
        return Ok(None);
    }
    let cluster = daemon.cluster().await?;
    if cluster.rehearsal != is_rehearsal {
        return Err(if is_rehearsal {
            "this node is a manager of a real swarm: rehearse on a host that is in none"
        } else {
            "this node runs a rehearsal: end it with `swarm leave --force`, and then restore"
        }
        .into());
    }
    let origins = inspected.iter().enumerate().filter(|(_, it)| {
        let point = it.point();
        point.epoch != cluster.epoch && cluster.has_seen(&point)
    });
    let last = origins.max_by_key(|(_, it)| (it.point().epoch, it.point().index));
    Ok(last.map(|(at, _)| at).map(|at| inspected.remove(at)))
}

fn choose(mut inspected: Vec<Inspected>, destination: &Destination) -> Result<Inspected> {
    let location = destination.show("");
    match states::newest(&Vec::from_iter(inspected.iter().map(Inspected::point)))[..] {
        [] => Err(location::lacks_backups(
            destination,
            "backup of a swarm's state; `swarm backup ls` shows its contents",
        )),
        [only] => Ok(inspected.swap_remove(only)),
        ref several => {
            let problem = format!(
                "{location} has states that have diverged, or are of different swarms: choose one with --state"
            );
            let choices = several.iter().map(|at| {
                let (path, found) = (&inspected[*at].path, inspected[*at].found.get_ref());
                format!(
                    "    {path}: {}; nodes {}",
                    counted(&found.objects),
                    found.nodes.join(" ")
                )
            });
            Err(Failure::Lines(
                [problem].into_iter().chain(choices).collect(),
            ))
        }
    }
}
