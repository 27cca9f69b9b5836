//! The command line: speaks to swarmd on this machine or on another, and to nothing else.
//!
//! One file per verb. Flags parse into plain data; specs are built from them by
//! pure functions; errors are one sentence on standard error and exit status 1.

// They would bypass the escaping in `output`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod auth;
mod cert;
mod cluster;
mod completion;
mod compose;
mod container;
mod daemon;
mod engine;
mod exec;
mod failure;
mod file;
mod filter;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod image;
mod insight;
mod logs;
mod network;
mod node;
mod output;
mod pretty;
mod recovery;
mod removal;
mod service;
mod stack;
mod tasks;
mod terminal;
mod volume;
mod whereabouts;

use std::process::ExitCode;

use clap::error::ErrorKind;

use daemon::Daemon;
use engine::{Engine, Target};
use failure::Result;
use output::Text;
use swarm_proto::v1::ObjectKind;

/// Runs containers on a cluster of machines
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
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    #[command(flatten)]
    Cluster(OfCluster),
    Exec(exec::Exec),
    Logs(logs::Logs),
    #[command(flatten)]
    Container(container::Command),
    #[command(flatten)]
    Image(image::Command),
    /// Manage the volumes of this node
    #[command(subcommand)]
    Volume(volume::Command),
    Completion(completion::Completion),
    #[command(hide = true)]
    Man(completion::Man),
}

/// What the cluster and its nodes are asked.
#[derive(clap::Subcommand, Debug)]
enum OfCluster {
    Init(cluster::init::Init),
    Join(cluster::join::Join),
    JoinToken(cluster::join_token::JoinToken),
    Leave(cluster::leave::Leave),
    Info(cluster::info::Info),
    Ca(cluster::ca::Ca),
    Unlock(cluster::lock::Unlock),
    UnlockKey(cluster::lock::UnlockKey),
    Backup(recovery::backup::Backup),
    Restore(recovery::restore::Restore),
    Recover(recovery::recover::Recover),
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
    /// Manage stacks: everything of a Compose file at once
    #[command(subcommand)]
    Stack(stack::Command),
    /// Manage networks
    #[command(subcommand, visible_alias = "net")]
    Network(network::Command),
    /// Manage secrets: files for services that nobody reads back
    #[command(subcommand)]
    Secret(file::Command),
    /// Manage configs: files for services
    #[command(subcommand)]
    Config(file::Command),
    /// Manage the certificates with which people use the docker command over TLS
    #[command(subcommand)]
    Cert(cert::Command),
}

/// The whole program: reads the arguments, does what they say. Returns its exit status.
#[must_use]
pub fn main() -> ExitCode {
    completion::answer();
    let cli = match arguments::parse(std::env::args_os()) {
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
                    // 1 would be the container's own.
                    match usage.contains("swarm run ") {
                        true => ExitCode::from(container::REFUSED),
                        false => ExitCode::FAILURE,
                    }
                }
            };
        }
    };
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            output::warn(&format!("cannot start: {error}"));
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(run(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output::report(&failure);
            ExitCode::from(failure.code())
        }
    }
}

async fn run(cli: Cli) -> Result {
    let target = &cli.target;
    let engine = || Engine::of(target);
    match cli.command {
        Command::Exec(flags) => exec::run(flags, target).await,
        Command::Logs(flags) => logs::run(flags, target).await,
        Command::Container(command) => container::run(command, &engine()).await,
        Command::Image(command) => image::run(command, &engine()).await,
        Command::Volume(command) => volume::run(command, &engine()).await,
        Command::Completion(flags) => completion::run(&flags),
        Command::Man(flags) => completion::man(&flags),
        Command::Cluster(command) => of_cluster(command, &Daemon::connect(target).await?).await,
    }
}

async fn of_cluster(command: OfCluster, daemon: &Daemon) -> Result {
    match command {
        OfCluster::Init(flags) => cluster::init::run(flags, daemon).await,
        OfCluster::Join(flags) => cluster::join::run(flags, daemon).await,
        OfCluster::JoinToken(flags) => cluster::join_token::run(flags, daemon).await,
        OfCluster::Leave(flags) => cluster::leave::run(flags, daemon).await,
        OfCluster::Info(flags) => cluster::info::run(flags, daemon).await,
        OfCluster::Ca(flags) => cluster::ca::run(flags, daemon).await,
        OfCluster::Unlock(flags) => cluster::lock::unlock(flags, daemon).await,
        OfCluster::UnlockKey(flags) => cluster::lock::key(flags, daemon).await,
        OfCluster::Backup(flags) => recovery::backup::run(flags, daemon).await,
        OfCluster::Restore(flags) => recovery::restore::run(flags, daemon).await,
        OfCluster::Recover(flags) => recovery::recover::run(flags, daemon).await,
        OfCluster::Upgrade(flags) => cluster::upgrade::run(flags, daemon).await,
        OfCluster::Rebalance(flags) => cluster::rebalance::run(flags, daemon).await,
        OfCluster::Insight(command) => insight::run(command, daemon).await,
        OfCluster::Cluster(cluster::Command::Update(flags)) => {
            cluster::update::run(flags, daemon).await
        }
        OfCluster::Node(command) => node::run(command, daemon).await,
        OfCluster::Service(command) => service::run(command, daemon).await,
        OfCluster::Stack(command) => stack::run(command, daemon).await,
        OfCluster::Network(command) => network::run(command, daemon).await,
        OfCluster::Secret(command) => file::run(command, ObjectKind::Secret, daemon).await,
        OfCluster::Config(command) => file::run(command, ObjectKind::Config, daemon).await,
        OfCluster::Cert(command) => cert::run(command, daemon).await,
    }
}
