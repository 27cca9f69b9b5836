//! The `swarm` command-line client. It talks only to swarmd, on the local or a remote node.
//!
//! Each command has its own file. Flags are parsed into plain data, from which pure functions build
//! specs. A failure prints one sentence to standard error and exits with status 1.

// Forbid `println!` and `eprintln!`: they would bypass the control character escaping in `output`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod auth;
mod backup;
mod cert;
mod certificate;
mod cluster;
mod completion;
mod container;
mod context;
mod contexts;
mod daemon;
mod dial_stdio;
mod engine;
mod exec;
mod failover;
mod failure;
mod filter;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod health_flags;
mod image;
mod import;
mod insight;
mod judge;
mod keys;
mod level;
mod locate;
mod login;
mod logs;
mod names;
mod network;
mod node;
mod node_choice;
mod notify;
mod output;
mod passphrase;
mod port_forward;
mod pretty;
mod recovery;
mod release;
mod retry;
mod route;
mod secret_config;
mod service;
mod ssh;
mod stack;
mod suggestion;
mod tasks;
mod terminal;
mod version;
mod volume;
mod volume_warnings;

use std::process::ExitCode;

use clap::error::ErrorKind;
use daemon::Daemon;
use engine::{Engine, Target};
use failure::{Failure, Result};
use output::Text;
use swarm_proto::v1::ObjectKind;

/// Run containers on a cluster of machines
#[derive(clap::Parser, Debug)]
#[command(
    name = "swarm",
    version,
    arg_required_else_help = true,
    disable_version_flag = true
)]
struct Cli {
    /// Print version
    #[arg(short, long, short_alias = 'V', action = clap::ArgAction::Version)]
    version: Option<bool>,
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    command: Command,
    #[arg(skip)]
    invocation: arguments::Invocation,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    #[command(flatten)]
    Cluster(ClusterCommand),
    /// Deploy the Compose project of this directory: build, wait, and roll back on failure
    #[command(mut_args = stack::deploy::with_safe_default)]
    Deploy(Box<stack::deploy::Deploy>),
    /// Manage stacks deployed from Compose files
    #[command(subcommand)]
    Stack(stack::Command),
    Backup(backup::Backup),
    Exec(exec::Exec),
    PortForward(port_forward::PortForward),
    Logs(logs::Logs),
    #[command(flatten)]
    Container(container::Command),
    #[command(flatten)]
    Image(image::Command),
    /// Manage volumes
    #[command(subcommand)]
    Volume(volume::Command),
    /// Manage contexts: named connections to clusters
    #[command(subcommand)]
    Context(context::Command),
    /// Commands that SSH clients run on a node
    #[command(subcommand, hide = true)]
    System(dial_stdio::Command),
    Login(login::Login),
    Logout(login::Logout),
    Version(version::Version),
    Completion(completion::Completion),
    #[command(hide = true)]
    Man(completion::Man),
}

/// The commands that need a gRPC connection to swarmd.
#[derive(clap::Subcommand, Debug)]
enum ClusterCommand {
    Init(cluster::init::Init),
    Join(cluster::join::Join),
    JoinToken(cluster::join_token::JoinToken),
    Leave(cluster::leave::Leave),
    Info(cluster::info::Info),
    Ca(cluster::ca::Ca),
    Unlock(cluster::lock::Unlock),
    UnlockKey(cluster::lock::UnlockKey),
    Restore(recovery::restore::Restore),
    Recover(recovery::recover::Recover),
    Import(import::Import),
    Upgrade(cluster::upgrade::Upgrade),
    Rebalance(cluster::rebalance::Rebalance),
    #[command(flatten)]
    Insight(insight::Command),
    /// Manage the settings of the swarm
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Manage swarm nodes
    #[command(subcommand)]
    Node(node::Command),
    /// Manage services
    #[command(subcommand)]
    Service(service::Command),
    /// Manage the images that are stored in the cluster, without a registry
    #[command(subcommand)]
    Image(image::stored::Command),
    /// Show HTTPS routes and their requests
    #[command(subcommand)]
    Route(route::Command),
    /// Manage networks
    #[command(subcommand, visible_alias = "net")]
    Network(network::Command),
    /// Manage secrets: sensitive files for services, which cannot be read back
    #[command(subcommand)]
    Secret(secret_config::Command),
    /// Manage configs: configuration files for services
    #[command(subcommand)]
    Config(secret_config::Command),
    /// Manage client certificates for remote access over TLS
    #[command(subcommand)]
    Cert(cert::Command),
    /// Manage the HTTPS certificates of routes
    #[command(subcommand)]
    Certificate(certificate::Command),
    /// Send findings to webhooks, and heartbeats to a monitor
    #[command(subcommand)]
    Notify(notify::Command),
}

/// Parses the arguments, runs the command and returns the exit status.
pub fn main() -> ExitCode {
    completion::complete_if_requested();
    let words = match dial_stdio::command_line() {
        Ok(words) => words,
        Err(failure) => return report(&failure, failure.lines()),
    };
    let mut cli = match arguments::parse(words) {
        Ok(cli) => cli,
        Err(error) => {
            return match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
                    let _ = error.print();
                    ExitCode::SUCCESS
                }
                ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                    let _ = error.print();
                    ExitCode::FAILURE
                }
                _ => {
                    let usage = arguments::usage(&error);
                    output::eprint(&Text::document(&format!("{usage}\n")));
                    // Use 125 for `run`: 1 could be mistaken for the container's exit status.
                    if arguments::command_path(&error) == "swarm run" {
                        ExitCode::from(container::EXIT_DAEMON_ERROR)
                    } else {
                        ExitCode::FAILURE
                    }
                }
            };
        }
    };
    cli.target.has_socket_flag = cli.invocation.arguments().any(|(id, _)| id == "socket");
    // The context commands must work when the current context is broken.
    if !matches!(cli.command, Command::Context(_) | Command::System(_)) {
        cli.target = match cli.target.in_context() {
            Ok(target) => target,
            Err(failure) => return report(&failure, failure.lines()),
        };
    }
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            output::warn(&format!("cannot start the async runtime: {error}"));
            return ExitCode::FAILURE;
        }
    };
    runtime.block_on(run_and_report(cli))
}

async fn run_and_report(mut cli: Cli) -> ExitCode {
    let running = Box::pin(async {
        if cli.invocation.may_use_any_manager() {
            cli.target = failover::select(cli.target.clone()).await?;
        } else if cli.invocation.uses_selected_host() {
            failover::check_first(&cli.target).await?;
        }
        run(cli.command, &cli.target).await
    });
    let result = match cli.invocation.activity() {
        Some(activity) => output::activity::during(activity, running).await,
        None => running.await,
    };
    let Err(failure) = result else {
        return ExitCode::SUCCESS;
    };
    let lines = suggestion::annotated(&failure, &cli.invocation, &cli.target).await;
    let named =
        |line: String| failure::naming_command(&line, &cli.invocation.command).unwrap_or(line);
    report(&failure, lines.into_iter().map(named).collect())
}

fn report(failure: &Failure, lines: Vec<String>) -> ExitCode {
    output::eprint(&lines.into_iter().collect());
    ExitCode::from(failure.code())
}

async fn run(command: Command, target: &Target) -> Result {
    let engine = || Engine::of(target);
    match command {
        Command::Backup(flags) => backup::run(flags, target).await,
        Command::Exec(flags) => exec::run(flags, target).await,
        Command::PortForward(flags) => port_forward::run(flags, target).await,
        Command::Logs(flags) => logs::run(flags, target).await,
        Command::Container(command) => container::run(command, &engine()).await,
        Command::Image(command) => image::run(command, &engine()).await,
        Command::Volume(command) => volume::run(command, target).await,
        Command::Context(command) => context::run(command, target),
        Command::System(command) => dial_stdio::run(&command, target).await,
        Command::Login(flags) => login::login(flags, &engine()).await,
        Command::Logout(flags) => login::logout(&flags),
        Command::Version(flags) => version::run(flags, &engine()).await,
        Command::Completion(flags) => completion::run(&flags),
        Command::Man(flags) => completion::man(&flags),
        Command::Deploy(flags) => {
            stack::deploy::run(*flags, stack::deploy::Defaults::Safe, target).await
        }
        Command::Stack(command) => stack::run(command, target).await,
        // There may be no cluster yet.
        Command::Cluster(ClusterCommand::Node(node::Command::Add(flags))) => {
            node::add::run(flags, target).await
        }
        Command::Cluster(command) => {
            run_cluster_command(command, &Daemon::connect(target).await?).await
        }
    }
}

async fn run_cluster_command(command: ClusterCommand, daemon: &Daemon) -> Result {
    match command {
        ClusterCommand::Init(flags) => cluster::init::run(flags, daemon).await,
        ClusterCommand::Join(flags) => cluster::join::run(flags, daemon).await,
        ClusterCommand::JoinToken(flags) => cluster::join_token::run(flags, daemon).await,
        ClusterCommand::Leave(flags) => cluster::leave::run(flags, daemon).await,
        ClusterCommand::Info(flags) => cluster::info::run(flags, daemon).await,
        ClusterCommand::Ca(flags) => cluster::ca::run(flags, daemon).await,
        ClusterCommand::Unlock(flags) => cluster::lock::unlock(flags, daemon).await,
        ClusterCommand::UnlockKey(flags) => cluster::lock::key(flags, daemon).await,
        ClusterCommand::Restore(flags) => recovery::restore::run(flags, daemon).await,
        ClusterCommand::Recover(flags) => recovery::recover::run(flags, daemon).await,
        ClusterCommand::Import(flags) => import::run(flags, daemon).await,
        ClusterCommand::Upgrade(flags) => cluster::upgrade::run(flags, daemon).await,
        ClusterCommand::Rebalance(flags) => cluster::rebalance::run(flags, daemon).await,
        ClusterCommand::Insight(command) => insight::run(command, daemon).await,
        ClusterCommand::Cluster(cluster::Command::Inspect(flags)) => {
            cluster::inspect::run(flags, daemon).await
        }
        ClusterCommand::Cluster(cluster::Command::Update(flags)) => {
            cluster::update::run(*flags, daemon).await
        }
        ClusterCommand::Node(command) => node::run(command, daemon).await,
        ClusterCommand::Service(command) => service::run(command, daemon).await,
        ClusterCommand::Image(command) => image::stored::run(command, daemon).await,
        ClusterCommand::Route(command) => route::run(command, daemon).await,
        ClusterCommand::Network(command) => network::run(command, daemon).await,
        ClusterCommand::Secret(command) => {
            secret_config::run(command, ObjectKind::Secret, daemon).await
        }
        ClusterCommand::Config(command) => {
            secret_config::run(command, ObjectKind::Config, daemon).await
        }
        ClusterCommand::Cert(command) => cert::run(command, daemon).await,
        ClusterCommand::Certificate(command) => certificate::run(command, daemon).await,
        ClusterCommand::Notify(command) => notify::run(command, daemon).await,
    }
}
