//! Commands for swarm membership and swarm-wide settings, from `swarm init` to `swarm upgrade`.

pub mod ca;
mod encryption;
pub mod info;
pub mod init;
pub mod inspect;
pub mod join;
pub mod join_token;
pub mod leave;
pub mod lock;
mod proxies;
pub mod rebalance;
pub mod update;
pub mod upgrade;

/// Manage the settings of the swarm
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Inspect(inspect::Inspect),
    Update(Box<update::Update>),
}
