//! `swarm completion`: shells complete commands, flags, and the names of what there is now.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command as Process;
use std::time::Duration;

use clap::builder::ValueParser;
use clap::{Arg, Command, CommandFactory as _};
use clap_complete::CompleteEnv;
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use swarm_proto::names::task_short_name;
use swarm_proto::v1::{
    ListFilesRequest, ListNetworksRequest, ListNodesRequest, ListServicesRequest, ListTasksRequest,
};

use crate::Cli;
use crate::daemon::Daemon;
use crate::engine::Call;
use crate::engine::Target;
use crate::failure::{Failure, Result};
use crate::output::{self, Text};

/// Somebody waits for the next letter.
const PATIENCE: Duration = Duration::from_millis(700);
/// The variable by which shells ask.
const ASKED: &str = "COMPLETE";

/// Print what a shell needs to complete the commands of swarm: source <(swarm completion bash)
#[derive(clap::Args, Debug)]
pub struct Completion {
    /// The shell
    #[arg(value_parser = ["bash", "zsh", "fish", "elvish", "powershell"])]
    shell: String,
}

/// Prints it.
pub fn run(flags: &Completion) -> Result {
    let failed =
        |error: std::io::Error| Failure::Plain(format!("cannot start swarm again: {error}"));
    let own = std::env::current_exe().map_err(failed)?;
    let said = Process::new(own)
        .env(ASKED, &flags.shell)
        .output()
        .map_err(failed)?;
    output::print(&Text::document(&String::from_utf8_lossy(&said.stdout)))
}

/// Answers a shell and ends the process, if it is a shell that asks.
pub fn answer() {
    if std::env::var_os(ASKED).is_some() {
        CompleteEnv::with_factory(command)
            .bin("swarm")
            .completer("swarm")
            .complete();
    }
}

/// Kinds of things that have names.
#[derive(Clone, Copy, Debug)]
enum Named {
    Service,
    Node,
    Network,
    Container,
    Volume,
    File,
    Any,
}

/// By what arguments are called in all commands.
fn named(argument: &str) -> Option<Named> {
    Some(match argument {
        "service" | "services" | "place" => Named::Service,
        "node" | "nodes" | "down" => Named::Node,
        "network" | "networks" => Named::Network,
        "container" | "containers" | "task" => Named::Container,
        "volume" | "volumes" => Named::Volume,
        "file" | "files" | "secret" | "config" => Named::File,
        "what" => Named::Any,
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
    match named(argument.get_id().as_str()) {
        Some(kind) if plain => argument.add(ArgValueCompleter::new(move |begun: &OsStr| {
            candidates(kind, begun)
        })),
        _ => argument,
    }
}

fn candidates(kind: Named, begun: &OsStr) -> Vec<CompletionCandidate> {
    let begun = begun.to_string_lossy();
    let names = names_now(kind).unwrap_or_default().into_iter();
    // The shell would print such a name unescaped, and an escaped one would name nothing.
    let names = names.filter(|name| !name.contains(swarm_text::is_control));
    let fitting = names.filter(|name| name.starts_with(&*begun));
    fitting.map(CompletionCandidate::new).collect()
}

/// `None` if nobody answers in time.
fn names_now(kind: Named) -> Option<Vec<String>> {
    let socket = std::env::var_os("SWARM_SOCKET").map(PathBuf::from);
    let socket = socket.unwrap_or_else(|| PathBuf::from("/run/swarm/swarm.sock"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    runtime.block_on(async {
        let asked = async {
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
        tokio::time::timeout(PATIENCE, asked).await.ok()?
    })
}

async fn names(kind: Named, daemon: &Daemon) -> Result<Vec<String>> {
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
        Named::Service => services().await?,
        Named::Node => nodes().await?,
        Named::Network => networks().await?,
        Named::Container => {
            let all = daemon
                .engine()
                .call(Call::get(&["containers", "json"]).with("all", "1"))
                .await?;
            let names = all.as_array().into_iter().flatten();
            let names = names.filter_map(|one| one["Names"][0].as_str());
            names
                .map(|name| name.trim_start_matches('/').to_owned())
                .collect()
        }
        Named::Volume => {
            let all = daemon.engine().call(Call::get(&["volumes"])).await?;
            let names = all["Volumes"].as_array().into_iter().flatten();
            names
                .filter_map(|one| Some(one["Name"].as_str()?.to_owned()))
                .collect()
        }
        Named::File => {
            let secrets = daemon.secrets(ListFilesRequest::default()).await?;
            let configs = daemon.configs(ListFilesRequest::default()).await?;
            let names = secrets.iter().map(|secret| secret.name().to_owned());
            names
                .chain(configs.iter().map(|config| config.name().to_owned()))
                .collect()
        }
        Named::Any => {
            let mut all: Vec<String> = ["service", "task", "node", "network"]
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

/// Write the manual pages of all commands into a directory
#[derive(clap::Args, Debug)]
pub struct Man {
    /// The directory
    directory: PathBuf,
}

/// Writes them: swarm.1, swarm-service-create.1 …
pub fn man(flags: &Man) -> Result {
    let written = std::fs::create_dir_all(&flags.directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &flags.directory));
    let place = flags.directory.display();
    written.map_err(|error| Failure::Plain(format!("cannot write to {place}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_has_a_name_is_completed() {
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
