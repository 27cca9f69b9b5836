//! `swarm network …`

mod check;
pub(crate) mod connect;
pub(crate) mod create;
mod inspect;
mod ls;
mod prune;
mod rm;
mod update;

use swarm_proto::v1::{ListLocalNetworksRequest, LocalNetwork};

use crate::daemon::Daemon;
use crate::failure::Result;

/// Manage networks
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Check(check::Check),
    Connect(connect::Connect),
    Disconnect(connect::Disconnect),
    Create(create::Create),
    Inspect(inspect::Inspect),
    #[command(alias = "list")]
    Ls(ls::Ls),
    Prune(prune::Prune),
    #[command(alias = "remove")]
    Rm(rm::Rm),
    Update(update::Update),
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Check(flags) => check::run(flags, daemon).await,
        Command::Connect(flags) => connect::connect(flags, &daemon.engine()).await,
        Command::Disconnect(flags) => connect::disconnect(flags, &daemon.engine()).await,
        Command::Create(flags) => create::run(flags, daemon).await,
        Command::Inspect(flags) => inspect::run(flags, daemon).await,
        Command::Ls(flags) => ls::run(flags, daemon).await,
        Command::Prune(flags) => prune::run(flags, daemon).await,
        Command::Rm(flags) => rm::run(flags, daemon).await,
        Command::Update(flags) => update::run(flags, daemon).await,
    }
}

/// Lists the networks that exist on this node.
async fn local(daemon: &Daemon) -> Result<Vec<LocalNetwork>> {
    let response = daemon
        .local()
        .list_local_networks(ListLocalNetworksRequest {})
        .await?;
    Ok(response.into_inner().networks)
}
