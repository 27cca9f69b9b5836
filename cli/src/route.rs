//! `swarm route`: the HTTPS routes of all services, as visitors see them.

mod logs;
mod ls;

use crate::daemon::Daemon;
use crate::failure::Result;

/// The subcommands of `swarm route`.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Logs(logs::Logs),
    #[command(visible_alias = "list")]
    Ls(ls::Ls),
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Logs(flags) => logs::run(flags, daemon).await,
        Command::Ls(flags) => ls::run(flags, daemon).await,
    }
}
