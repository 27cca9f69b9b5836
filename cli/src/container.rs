//! Commands for the containers on this node (`run`, `ps`, `stop` …), as clients of the Docker API.

mod body;
pub mod cp;
mod diff;
mod flags;
mod inspect;
mod lifecycle;
mod ls;
mod port;
mod rename;
mod rm;
mod run;
mod stats;
mod top;
mod update;

pub use self::body::endpoint_settings;
pub use self::diff::changes;
pub use self::ls::filters;
pub use self::run::{EXIT_DAEMON_ERROR, with_code};
use crate::engine::Engine;
use crate::failure::Result;

/// The container commands.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    #[command(disable_help_flag = true)]
    Run(Box<run::Run>),
    /// Create a new container on this node, without starting it
    #[command(disable_help_flag = true)]
    Create(Box<flags::Create>),
    Ps(ls::Ps),
    Start(run::Start),
    Stop(lifecycle::Stop),
    /// Restart one or more containers on this node
    Restart(lifecycle::Stop),
    /// Pause all processes within one or more containers on this node
    Pause(lifecycle::Containers),
    /// Unpause all processes within one or more containers on this node
    Unpause(lifecycle::Containers),
    Kill(lifecycle::Kill),
    Rm(rm::Rm),
    Attach(run::Attach),
    /// Block until one or more containers on this node stop, then print their exit codes
    Wait(lifecycle::Containers),
    Cp(cp::Cp),
    Stats(stats::Stats),
    Inspect(inspect::Inspect),
    Rename(rename::Rename),
    Update(Box<update::Update>),
    Port(port::Port),
    Top(top::Top),
}

/// Runs the subcommand.
pub async fn run(command: Command, engine: &Engine) -> Result {
    match command {
        Command::Run(flags) => run::run(*flags, engine).await,
        Command::Create(flags) => run::create(*flags, engine).await,
        Command::Ps(flags) => flags.run(engine).await,
        Command::Start(flags) => run::start(flags, engine).await,
        Command::Stop(flags) => flags.run("stop", engine).await,
        Command::Restart(flags) => flags.run("restart", engine).await,
        Command::Pause(flags) => flags.run("pause", engine).await,
        Command::Unpause(flags) => flags.run("unpause", engine).await,
        Command::Kill(flags) => flags.run(engine).await,
        Command::Rm(flags) => flags.run(engine).await,
        Command::Attach(flags) => run::attach(flags, engine).await,
        Command::Wait(flags) => flags.wait(engine).await,
        Command::Cp(flags) => flags.run(engine).await,
        Command::Stats(flags) => flags.run(engine).await,
        Command::Inspect(flags) => flags.run(engine).await,
        Command::Rename(flags) => flags.run(engine).await,
        Command::Update(flags) => flags.run(engine).await,
        Command::Port(flags) => flags.run(engine).await,
        Command::Top(flags) => flags.run(engine).await,
    }
}
