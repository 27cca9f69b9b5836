//! `swarm restore`

use std::path::Path;

use swarm_backup::layout::{CLUSTER_FILE, StateFile};
use swarm_proto::v1::{HistoryPoint, Node, Recovered, RestoreRequest};

use super::running::Running;
use super::states::{self, Inspected};
use super::{Addresses, contents_as_json, counted, hosts};
use crate::backup::inventory::Inventory;
use crate::backup::location::{self, Access};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::{self, DryRunFormat};
use crate::passphrase::Passphrase;
use crate::volume::restore::{Archive, Scope};

/// Restore a swarm from a backup, with this node as its manager; the node must not be in a swarm
///
/// A file restores the state. A directory or an s3:// prefix restores the whole swarm on new hosts:
/// its state, its pushed images and its volumes. If that is interrupted, run it again.
#[derive(clap::Args, Debug)]
pub struct Restore {
    #[command(flatten)]
    addresses: Addresses,
    /// Treat the nodes in the backup as lost; services still wait for their volumes (default for a
    /// directory or a prefix)
    #[arg(long)]
    forget_nodes: bool,
    /// With a directory or a prefix: let the surviving nodes reconnect
    #[arg(long, conflicts_with = "forget_nodes")]
    keep_nodes: bool,
    /// With a directory or a prefix: the number of Ready nodes to wait for before volumes are
    /// restored (default: as many as were Ready in the backup)
    #[arg(long = "nodes", value_name = "N")]
    node_count: Option<usize>,
    /// With a directory or a prefix: the name of the state's backup (default: the newest)
    #[arg(long, value_name = "NAME")]
    state: Option<String>,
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

pub async fn run(flags: Restore, daemon: &Daemon) -> Result {
    let file = if flags.file == "-" {
        "/dev/stdin"
    } else {
        &flags.file
    };
    let first = RestoreRequest {
        passphrase: flags.passphrase.get(false)?,
        addresses: Some(flags.addresses.clone().into()),
        forget_nodes: flags.forget_nodes,
        dry_run: flags.dry_run,
        force: flags.force,
        ..RestoreRequest::default()
    };
    let (parent, name) = location::open_parent(file, &flags.access, Some(daemon)).await?;
    let is_file = match location::is_url(file) {
        true => {
            name == CLUSTER_FILE || StateFile::parse(&name).is_some() || name.ends_with(".backup")
        }
        false => !Path::new(file).is_dir(),
    };
    if !is_file {
        let destination = location::open(file, &flags.access, Some(daemon)).await?;
        let archive = Archive::open(destination, &first.passphrase).await?;
        return everything(&flags, &archive, first, daemon).await;
    }
    if flags.node_count.is_some() || flags.state.is_some() {
        return Err(format!(
            "--nodes and --state need a directory or a prefix, and {file} is a file"
        )
        .into());
    }
    let done = output::warned(states::send(daemon, &parent, &name, first).await?);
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

/// Restores the state unless an earlier run has, and then the images, the nodes and the volumes.
async fn everything(
    flags: &Restore,
    archive: &Archive,
    mut first: RestoreRequest,
    daemon: &Daemon,
) -> Result {
    let destination = &archive.destination;
    let paths = match &flags.state {
        Some(name) => vec![name.clone()],
        None => states::candidates(&archive.inventory),
    };
    let mut inspected = states::inspect(daemon, destination, paths, &first.passphrase).await?;
    let earlier = nodes_before_restore(&inspected);
    let resumed = match flags.dry_run {
        true => None,
        false => origin(daemon, &mut inspected).await?,
    };
    let former = match resumed {
        Some(state) => {
            output::line(
                "The state is already restored. `swarm join-token worker` shows how to add nodes.",
            )?;
            state.found.into_inner().former_nodes
        }
        None => {
            let state = choose(inspected, &destination.show(""))?;
            let path = state.path;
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
            output::line(&format!("Restoring {}.", destination.show(&path)))?;
            first.forget_nodes = !flags.keep_nodes;
            show_join(&output::warned(
                states::send(daemon, destination, &path, first).await?,
            ))?;
            state.found.into_inner().former_nodes
        }
    };
    // An attempt that was abandoned has written a state with only its own node.
    let former = if former.len() > 1 {
        former
    } else {
        earlier.unwrap_or(former)
    };
    hosts::wait(daemon, 1).await?;
    let mut errors = archive.restore_images(daemon).await?;
    let count = flags
        .node_count
        .unwrap_or(former.iter().filter(|it| it.is_ready()).count());
    hosts::wait(daemon, count).await?;
    loop {
        let ready = hosts::ready(daemon).await?;
        hosts::label(daemon, &former).await?;
        let survey = archive.survey(daemon, Scope::Cluster).await?;
        let restored = archive
            .restore_volumes(daemon, &survey, Scope::Cluster, None)
            .await?;
        // A node that has joined meanwhile may be the one that was missing.
        if hosts::ready(daemon).await? <= ready {
            errors.extend(restored.errors);
            break;
        }
    }
    errors.extend(hosts::promote(daemon, &former).await.err());
    output::list::finish(&errors)?;
    flags.running.wait(daemon, |_| true).await?;
    output::line("All services run. Run `swarm rebalance` to spread their tasks.")
}

/// Returns the nodes of the last state that has several, if a later epoch has continued from it.
fn nodes_before_restore(inspected: &[Inspected]) -> Option<Vec<Node>> {
    let is_continued = |point: HistoryPoint| {
        (inspected.iter().map(Inspected::point))
            .any(|it| it.epoch > point.epoch && it.has_seen(&point))
    };
    let several = inspected
        .iter()
        .filter(|it| it.found.get_ref().former_nodes.len() > 1);
    let last = several.max_by_key(|it| (it.point().epoch, it.point().index))?;
    is_continued(last.point()).then(|| last.found.get_ref().former_nodes.clone())
}

/// Takes the backup from which this node's cluster was restored, if it is a manager of such a one.
async fn origin(daemon: &Daemon, inspected: &mut Vec<Inspected>) -> Result<Option<Inspected>> {
    if !daemon.info().await?.control_available {
        return Ok(None);
    }
    let cluster = daemon.cluster().await?;
    let origins = inspected.iter().enumerate().filter(|(_, it)| {
        let point = it.point();
        point.epoch != cluster.epoch && cluster.has_seen(&point)
    });
    let last = origins.max_by_key(|(_, it)| (it.point().epoch, it.point().index));
    Ok(last.map(|(at, _)| at).map(|at| inspected.remove(at)))
}

fn choose(mut inspected: Vec<Inspected>, location: &str) -> Result<Inspected> {
    match states::newest(&Vec::from_iter(inspected.iter().map(Inspected::point)))[..] {
        [] => Err(format!(
            "{location} has no backup of a swarm's state; `swarm backup ls` shows its contents"
        )
        .into()),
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
