//! The flags of `swarm import`.

use crate::output::DryRunFormat;

/// Move stacks and services, with their data, from a Docker Swarm on the same hosts
#[derive(clap::Args, Debug, Default)]
pub struct Import {
    /// Socket of the Docker Swarm manager on this host, and of Docker on the other hosts
    #[arg(long, value_name = "SOCKET", default_value = "/var/run/docker.sock", value_parser = socket)]
    pub(super) from: String,
    /// Show what would come and what cannot, without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) format: DryRunFormat,
    /// Do not prompt for confirmation, not even before reading secrets
    #[arg(short, long)]
    pub(super) yes: bool,
    /// Remove the services here, and start them in Docker again on the data they had there
    #[arg(long, conflicts_with_all = ["volume", "keep_volume", "leave_anonymous_volumes", "with_registry_auth"])]
    pub(super) revert: bool,
    /// Show what only Docker has, and fail if its data is still needed
    #[arg(long, conflicts_with_all = ["dry_run", "yes", "revert", "service", "volume", "keep_volume", "leave_anonymous_volumes", "with_registry_auth", "stacks"])]
    pub(super) check: bool,
    /// Docker's socket on one node
    #[arg(long, value_name = "NODE=SOCKET", value_parser = node_socket)]
    pub(super) node_socket: Vec<(String, String)>,
    /// Match a Docker node with a node of this cluster
    #[arg(long, value_name = "DOCKER_NODE=NODE", value_parser = pair)]
    pub(super) map: Vec<(String, String)>,
    /// Move this service
    #[arg(long, value_name = "NAME")]
    pub(super) service: Vec<String>,
    /// Also copy this volume, or choose among its copies
    #[arg(long, value_name = "NAME[@NODE]", value_parser = volume)]
    pub(super) volume: Vec<(String, Option<String>)>,
    /// Use the volume that exists here instead of Docker's data
    #[arg(long, value_name = "NAME")]
    pub(super) keep_volume: Vec<String>,
    /// Start services without the data in their anonymous volumes
    #[arg(long)]
    pub(super) leave_anonymous_volumes: bool,
    /// Send registry authentication details to Swarm agents
    #[arg(long)]
    pub(super) with_registry_auth: bool,
    /// Stack names (default: all stacks, then the services outside stacks)
    #[arg(value_name = "STACK")]
    pub(super) stacks: Vec<String>,
}

impl Import {
    /// Whether the user has named neither a stack nor a service.
    pub(super) fn takes_all(&self) -> bool {
        self.stacks.is_empty() && self.service.is_empty()
    }
}

fn socket(text: &str) -> Result<String, String> {
    let path = text.strip_prefix("unix://").unwrap_or(text);
    if path.contains("://") {
        let why = "expected a path or a unix:// URL; run the import on a Docker Swarm manager";
        return Err(why.into());
    }
    let path = std::path::absolute(path).map_err(|error| error.to_string())?;
    Ok(path.display().to_string())
}

fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() && !value.is_empty() => {
            Ok((key.into(), value.into()))
        }
        _ => Err("expected two values joined by \"=\"".into()),
    }
}

fn node_socket(text: &str) -> Result<(String, String), String> {
    let (node, path) = pair(text)?;
    Ok((node, socket(&path)?))
}

fn volume(text: &str) -> Result<(String, Option<String>), String> {
    match text.split_once('@') {
        None if !text.is_empty() => Ok((text.into(), None)),
        Some((name, node)) if !name.is_empty() && !node.is_empty() => {
            Ok((name.into(), Some(node.into())))
        }
        _ => Err("expected NAME or NAME@NODE".into()),
    }
}
