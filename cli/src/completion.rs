//! `swarm completion` and `swarm man`: shell completion of commands, flags and object names, and
//! manual pages.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command as Process;
use std::time::Duration;

use clap::builder::ValueParser;
use clap::{Arg, Command, CommandFactory as _};
use clap_complete::CompleteEnv;
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use swarm_docker_api::engine::container::ContainerSummary;
use swarm_docker_api::engine::volume::VolumeList;
use swarm_proto::names::task_short_name;
use swarm_proto::v1::{
    ListFilesRequest, ListNetworksRequest, ListNodesRequest, ListServicesRequest, ListTasksRequest,
    ListVolumesRequest,
};

use crate::Cli;
use crate::daemon::Daemon;
use crate::engine::{ApiRequest, Target};
use crate::failure::{Failure, Result};
use crate::output::{self, Text};
use crate::volume::inventory;

/// Timeout for looking up names. It is short because the user is typing.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(700);
/// The environment variable that a shell sets to request completions.
const COMPLETE_VAR: &str = "COMPLETE";

/// Generate the autocompletion script for a shell: source <(swarm completion bash)
#[derive(clap::Args, Debug)]
pub struct Completion {
    /// Shell to generate the script for
    #[arg(value_parser = ["bash", "zsh", "fish", "elvish", "powershell"])]
    shell: String,
}

/// Prints the completion script.
pub fn run(flags: &Completion) -> Result {
    let failed = |error: std::io::Error| {
        Failure::Plain(format!(
            "cannot run swarm to generate the completion script: {error}"
        ))
    };
    let own = std::env::current_exe().map_err(failed)?;
    let script = Process::new(own)
        .env(COMPLETE_VAR, &flags.shell)
        .output()
        .map_err(failed)?;
    output::print(&Text::document(&String::from_utf8_lossy(&script.stdout)))
}

/// Prints completions and exits, if the process was started by a shell's completion script.
pub fn complete_if_requested() {
    if std::env::var_os(COMPLETE_VAR).is_some() {
        CompleteEnv::with_factory(command)
            .bin("swarm")
            .completer("swarm")
            .complete();
    }
}

/// The kind of object that an argument names.
#[derive(Clone, Copy, Debug)]
enum NameKind {
    Service,
    Node,
    Network,
    Container,
    Volume,
    /// A volume on any node.
    ClusterVolume,
    File,
    Any,
}

/// Returns the kind of object that an argument names, given the argument's clap ID. The ID alone
/// is enough, because all commands use the same ID for the same kind.
fn name_kind(argument: &str) -> Option<NameKind> {
    Some(match argument {
        "service" | "services" => NameKind::Service,
        "node" | "nodes" | "down" | "from_node" => NameKind::Node,
        "network" | "networks" => NameKind::Network,
        "container" | "containers" | "task" => NameKind::Container,
        "volume" | "volumes" => NameKind::Volume,
        "cluster_volume" => NameKind::ClusterVolume,
        "file" | "files" | "secret" | "config" => NameKind::File,
        "what" => NameKind::Any,
        _ => return None,
    })
}

fn command() -> Command {
    fn adapted(command: Command) -> Command {
        command.mut_args(completed).mut_subcommands(adapted)
    }
    adapted(Cli::command())
}

fn completed(argument: Arg) -> Arg {
    let plain = argument.get_value_parser().type_id() == ValueParser::string().type_id();
    match name_kind(argument.get_id().as_str()) {
        Some(kind) if plain => argument.add(ArgValueCompleter::new(move |prefix: &OsStr| {
            candidates(kind, prefix)
        })),
        _ => argument,
    }
}

fn candidates(kind: NameKind, prefix: &OsStr) -> Vec<CompletionCandidate> {
    let prefix = prefix.to_string_lossy();
    let names = fetch_names(kind).unwrap_or_default().into_iter();
    // Skip names with control characters: the shell would print them raw, and an escaped name
    // would match no object.
    let names = names.filter(|name| !name.contains(swarm_text::is_control));
    let matching = names.filter(|name| name.starts_with(&*prefix));
    matching.map(CompletionCandidate::new).collect()
}

/// Fetches the names of existing objects. Returns `None` on an error or a timeout.
fn fetch_names(kind: NameKind) -> Option<Vec<String>> {
    let socket = std::env::var_os("SWARM_SOCKET").map(PathBuf::from);
    let socket = socket.unwrap_or_else(|| PathBuf::from("/run/swarm/swarm.sock"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    runtime.block_on(async {
        let lookup = async {
            names(
                kind,
                &Daemon::connect(&Target {
                    socket,
                    ..Target::default()
                })
                .await
                .ok()?,
            )
            .await
            .ok()
        };
        tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok()?
    })
}

async fn names(kind: NameKind, daemon: &Daemon) -> Result<Vec<String>> {
    let services = async || -> Result<Vec<String>> {
        let all = daemon.services(ListServicesRequest::default()).await?;
        Ok(all
            .iter()
            .map(|service| service.name().to_owned())
            .collect())
    };
    let nodes = async || -> Result<Vec<String>> {
        let all = daemon.nodes(ListNodesRequest::default()).await?;
        Ok(all
            .into_iter()
            .filter_map(|node| Some(node.description?.hostname))
            .collect())
    };
    let networks = async || -> Result<Vec<String>> {
        let all = daemon.networks(ListNetworksRequest::default()).await?;
        Ok(all
            .iter()
            .map(|network| network.name().to_owned())
            .collect())
    };
    Ok(match kind {
        NameKind::Service => services().await?,
        NameKind::Node => nodes().await?,
        NameKind::Network => networks().await?,
        NameKind::Container => {
            let request = ApiRequest::get(&["containers", "json"]).with("all", "1");
            let all: Vec<ContainerSummary> = daemon.engine().fetch(request).await?;
            let names = all.iter().filter_map(|one| one.bare_names().next());
            names.map(str::to_owned).collect()
        }
        NameKind::Volume => {
            let all: VolumeList = daemon.engine().fetch(ApiRequest::get(&["volumes"])).await?;
            all.volumes.iter().map(|one| one.name.clone()).collect()
        }
        NameKind::ClusterVolume => {
            let all = inventory::volumes(daemon, ListVolumesRequest::default()).await?;
            let names: BTreeSet<&str> = all.iter().map(|volume| volume.name()).collect();
            names.into_iter().map(str::to_owned).collect()
        }
        NameKind::File => {
            let secrets = daemon.secrets(ListFilesRequest::default()).await?;
            let configs = daemon.configs(ListFilesRequest::default()).await?;
            let names = secrets.iter().map(|secret| secret.name().to_owned());
            names
                .chain(configs.iter().map(|config| config.name().to_owned()))
                .collect()
        }
        NameKind::Any => {
            let mut all: Vec<String> = ["service", "task", "node", "network", "volume"]
                .map(str::to_owned)
                .to_vec();
            all.extend(services().await?);
            all.extend(nodes().await?);
            all.extend(networks().await?);
            let tasks = daemon.tasks(ListTasksRequest::default()).await?;
            all.extend(tasks.iter().map(task_short_name));
            all.sort();
            all.dedup();
            all
        }
    })
}

/// Generate the manual pages of all commands
#[derive(clap::Args, Debug)]
pub struct Man {
    /// Output directory
    directory: PathBuf,
}

/// Writes one page per command: swarm.1, swarm-service-create.1 and so on.
pub fn man(flags: &Man) -> Result {
    let written = std::fs::create_dir_all(&flags.directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &flags.directory));
    let directory = flags.directory.display();
    written.map_err(|error| Failure::Plain(format!("cannot write to {directory}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_name_arguments_have_completers() {
        fn walk(command: &Command, seen: &mut usize) {
            for argument in command.get_arguments() {
                *seen += usize::from(argument.get::<ArgValueCompleter>().is_some());
            }
            command
                .get_subcommands()
                .for_each(|inner| walk(inner, seen));
        }
        let mut seen = 0;
        walk(&command(), &mut seen);
        assert!(seen > 30, "{seen}");
    }
}
