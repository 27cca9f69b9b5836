//! People's own containers on this node: `run`, `ps`, `stop` … They are behind Docker's API, as everybody's are.

mod body;
mod cp;
mod flags;
mod inspect;
mod look;
mod ls;
mod run;
mod stats;
mod verbs;

use crate::engine::Engine;
use crate::failure::Result;

pub use self::body::endpoint_json;
pub use self::look::changes;
pub use self::ls::filters;
pub use self::run::REFUSED;
pub use self::verbs::each;

/// What is done with containers.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    #[command(disable_help_flag = true)]
    Run(Box<run::Run>),
    /// Create a new container on this node, without starting it
    #[command(disable_help_flag = true)]
    Create(Box<flags::Create>),
    Ps(ls::Ps),
    Start(run::Start),
    Stop(verbs::Stop),
    /// Restart one or more containers of this node
    Restart(verbs::Stop),
    /// Pause all processes within one or more containers of this node
    Pause(verbs::Each),
    /// Unpause all processes within one or more containers of this node
    Unpause(verbs::Each),
    Kill(verbs::Kill),
    Rm(verbs::Rm),
    Attach(run::Attach),
    /// Block until one or more containers of this node stop, then print their exit codes
    Wait(verbs::Each),
    Cp(cp::Cp),
    Stats(stats::Stats),
    Inspect(inspect::Inspect),
    Rename(verbs::Rename),
    Update(Box<verbs::Update>),
    Port(look::Port),
    Top(look::Top),
}

/// Runs the verb.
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
