//! `swarm init | join | join-token | leave | info | cluster update | ca | unlock | unlock-key | upgrade | rebalance`

pub mod ca;
pub mod info;
pub mod init;
pub mod join;
pub mod join_token;
pub mod leave;
pub mod lock;
pub mod rebalance;
pub mod update;
pub mod upgrade;

/// Settings of the whole swarm.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Update(update::Update),
}
