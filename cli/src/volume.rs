//! `swarm volume …`: commands for the volumes on this node, and for the cluster's records of all
//! volumes.

pub mod advice;
mod all_nodes;
pub mod backup;
mod bindings;
mod companions;
pub mod inventory;
pub mod json;
pub mod locations;
pub mod moves;
mod owners;
mod prune;
pub mod restore;
mod revive;

use std::collections::BTreeMap;

use swarm_docker_api::engine::volume::{Volume, VolumeCreateRequest, VolumeList};
use swarm_flag_values::key_values;

use self::all_nodes::with_location;
use crate::container::filters;
use crate::daemon::Daemon;
use crate::engine::{ApiRequest, Engine, Target};
use crate::failure::Result;
use crate::node_choice::{Nodes, OneNode};
use crate::output;
use crate::output::list::{self, Columns, Format, Row};

const COLUMNS: Columns = &[("Driver", "DRIVER"), ("Name", "VOLUME NAME")];

/// Manage volumes
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Adopt(bindings::Adopt),
    Assign(owners::Assign),
    Backup(backup::Backup),
    Create(Create),
    Forget(bindings::Forget),
    Inspect(Inspect),
    #[command(alias = "list")]
    Ls(Ls),
    Move(moves::Move),
    Owners(owners::Owners),
    Prune(prune::Prune),
    Restore(restore::Restore),
    Revive(revive::Revive),
    #[command(alias = "remove")]
    Rm(Rm),
}

/// Create a volume
#[derive(clap::Args, Clone, Debug)]
pub struct Create {
    /// Specify volume driver name
    #[arg(short, long, default_value = "local")]
    driver: String,
    /// Set metadata for a volume
    #[arg(long)]
    label: Vec<String>,
    /// Set driver specific options
    #[arg(short, long)]
    opt: Vec<String>,
    /// Volume name (default: a random name)
    volume: Option<String>,
}

/// Display detailed information on one or more volumes
#[derive(clap::Args, Clone, Debug)]
pub struct Inspect {
    #[command(flatten)]
    nodes: Nodes,
    /// Format output using a Go template, or 'json'
    #[arg(short, long)]
    format: Option<String>,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// List volumes
#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "With --all-nodes or --node, the filters are dangling, driver, id, label, name, node, scope,\n\
    service and state."
)]
pub struct Ls {
    #[command(flatten)]
    nodes: Nodes,
    /// Provide filter values (e.g. "dangling=true")
    #[arg(short, long)]
    filter: Vec<String>,
    #[command(flatten)]
    format: Format,
}

/// Remove one or more volumes
#[derive(clap::Args, Clone, Debug)]
pub struct Rm {
    #[command(flatten)]
    node: OneNode,
    /// Force the removal of one or more volumes
    #[arg(short, long)]
    force: bool,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// Runs the subcommand.
pub async fn run(command: Command, target: &Target) -> Result {
    let engine = &Engine::of(target);
    let daemon = || Daemon::connect(target);
    match command {
        Command::Adopt(flags) => bindings::adopt(flags, &daemon().await?).await,
        Command::Assign(flags) => owners::assign(flags, target).await,
        Command::Backup(flags) => backup::run(flags, &daemon().await?).await,
        Command::Create(flags) => create(flags, engine).await,
        Command::Forget(flags) => bindings::forget(flags, &daemon().await?).await,
        Command::Inspect(flags) if flags.nodes.are_given() => {
            let format = flags.format.as_deref();
            all_nodes::inspect(flags.nodes, &flags.volumes, format, &daemon().await?).await
        }
        Command::Inspect(flags) => inspect(flags, target).await,
        Command::Ls(flags) if flags.nodes.are_given() => {
            all_nodes::ls(flags.nodes, &flags.filter, &flags.format, &daemon().await?).await
        }
        Command::Ls(flags) => ls(flags, target).await,
        Command::Move(flags) => moves::run(flags, &daemon().await?).await,
        Command::Owners(flags) => owners::list(&flags, target).await,
        Command::Prune(flags) => prune::run(flags, target).await,
        Command::Restore(flags) => restore::run(flags, &daemon().await?).await,
        Command::Revive(flags) => revive::run(flags, target).await,
        Command::Rm(flags) => rm(flags, target).await,
    }
}

async fn create(flags: Create, engine: &Engine) -> Result {
    let volume = VolumeCreateRequest {
        name: flags.volume.unwrap_or_default(),
        driver: flags.driver,
        driver_opts: key_values(&flags.opt)?,
        labels: key_values(&flags.label)?,
        ..VolumeCreateRequest::default()
    };
    let call = ApiRequest::post(&["volumes", "create"]);
    let made: Volume = engine.submit(call, &volume).await?;
    output::line(&made.name)
}

async fn inspect(flags: Inspect, target: &Target) -> Result {
    let engine = Engine::of(target);
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for name in &flags.volumes {
        match engine.call(ApiRequest::get(&["volumes", name])).await {
            Ok(volume) => found.push(volume),
            Err(failure) => missing.push(with_location(failure, name, target).await),
        }
    }
    list::inspected(flags.format.as_deref(), &found, &missing)
}

async fn ls(flags: Ls, target: &Target) -> Result {
    let call = ApiRequest::get(&["volumes"]).some("filters", filters(&flags.filter)?.as_deref());
    let VolumeList { mut volumes, .. } = Engine::of(target).fetch(call).await?;
    let standbys = if volumes.is_empty() || flags.format.quiet || flags.format.format.is_some() {
        BTreeMap::new()
    } else {
        all_nodes::standby_notes(target).await
    };
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = volumes.iter().map(|volume| {
        Row::new([
            // Put the name in the ID field, so that `--quiet`, which prints IDs, lists names.
            ("ID", volume.name.clone()),
            ("Driver", volume.driver.clone()),
            ("Name", volume.name.clone()),
            ("Mountpoint", volume.mountpoint.clone()),
            ("Scope", volume.scope.clone()),
        ])
        .displayed_as("Name", marked_name(volume, standbys.get(&volume.name)))
        .with_labels(volume.labels.clone().unwrap_or_default())
    });
    list::show(&flags.format, COLUMNS, &rows.collect::<Vec<_>>())?;
    if !flags.format.quiet {
        flags.nodes.note_partial_view("volume ls", target).await;
    }
    Ok(())
}

/// Returns the volume's name, with a note if it is the old copy of a volume that has moved, or has a standby.
fn marked_name(volume: &Volume, standby: Option<&String>) -> String {
    let status = |key| volume.status.as_ref()?.get(key)?.as_str();
    match (status("State"), status("MovedTo")) {
        (Some("superseded"), Some(host)) => {
            format!("{} (superseded: moved to {host})", volume.name)
        }
        (Some("superseded"), None) => format!("{} (superseded)", volume.name),
        _ => match standby {
            Some(note) => format!("{} ({note})", volume.name),
            None => volume.name.clone(),
        },
    }
}

async fn rm(flags: Rm, target: &Target) -> Result {
    let engine = flags.node.engine(target).await?;
    let remove = async |name: &str| {
        let call = ApiRequest::delete(&["volumes", name]).flag("force", flags.force);
        match engine.call(call).await {
            Err(failure) => Err(with_location(failure, name, target).await),
            removed => removed,
        }
    };
    list::each(&flags.volumes, remove).await
}
