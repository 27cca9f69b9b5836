//! The loss of the only manager, whose volume has a standby on a worker. The console is one of the
//! workers, and becomes the new manager.

use std::collections::BTreeSet;
use std::{fs, thread};

use anyhow::{Result, anyhow, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::advice;
use super::disasters::{self, BACKUPS, IS_WORKER};
use super::standbys::Protected;
use super::store::Storage;
use super::world::{World, query};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;

/// The manager that was lost. Its host has a new disk, and has not joined.
struct Loss {
    host: &'static str,
    /// The node IDs that it and the console had.
    nodes: String,
}

/// Makes the host of a protected slot the only manager, backs up the state, and destroys that host.
fn lose_manager(world: &World, rng: &mut StdRng) -> Result<Option<Loss>> {
    let Some(Protected { slot, copied, .. }) = Protected::draw(world, rng)? else {
        return Ok(None);
    };
    let host = slot.host;
    let ids = format!("swarm node inspect -f '{{{{.ID}}}}' {host} {CONSOLE}");
    let nodes = world.insist(CONSOLE, &ids)?;
    world.insist(CONSOLE, &format!("swarm node promote {host}"))?;
    for other in world.managers().iter().rev().filter(|it| **it != host) {
        world.insist(host, &format!("swarm node demote {other}"))?;
        world.insist(other, IS_WORKER)?;
    }
    let backups = world.path(BACKUPS);
    world.insist(host, &format!("swarm backup {}", backups.display()))?;
    let _reserved = world.reserve(host);
    world.lab("power off", host, Lab::power_off)?;
    disasters::note_destruction(world, &[host]);
    world.facts.lock().losses.saved.extend(copied);
    world.lab("replace", host, disasters::replace)?;
    Ok(Some(Loss { host, nodes }))
}

impl Loss {
    fn other_workers(&self, world: &World) -> impl Iterator<Item = &'static str> {
        let others = world.hosts()[1..].iter().copied();
        others.filter(|it| *it != self.host)
    }

    /// Removes the nodes that have not returned, and gives the hosts their usual roles.
    fn tidy_up(&self, world: &World) -> Result<()> {
        let nodes = Vec::from_iter(self.nodes.split_whitespace()).join(" ");
        let script = format!(
            "all=$(swarm node ls --format '{{{{.ID}}}} {{{{.Self}}}}')
            for id in {nodes}; do case $all in *\"$id false\"*) swarm node rm $id; esac; done"
        );
        world.insist(CONSOLE, &script)?;
        // A restore gives a host the role that its predecessor had.
        if !world.managers().contains(&self.host) {
            disasters::demote(world, self.host)?;
        }
        disasters::promote_again(world)
    }
}

/// Recovers with `swarm leave` and `swarm restore`. The lost host's successor joins meanwhile or afterwards.
pub(super) fn restore_on_survivor(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some(loss) = lose_manager(world, rng)? else {
        return Ok(());
    };
    // Two volumes of one name need two nodes.
    let stores = world.wanted().stores;
    let needs_all =
        rng.random_ratio(1, 3) || stores.iter().any(|it| it.storage == Storage::PerNode);
    let mut joining = Vec::from_iter(loss.other_workers(world));
    joining.extend(needs_all.then_some(loss.host));
    world.insist(CONSOLE, "swarm leave || swarm info | grep inactive")?;
    let command = format!(
        "{} --nodes {}",
        disasters::restore_command()?,
        joining.len() + 1
    );
    let restored = thread::scope(|scope| {
        let restore = || disasters::restore(world, &command);
        let restoring = thread::Builder::new().spawn_scoped(scope, restore)?;
        let joined = joining.iter().try_for_each(|it| disasters::join(world, it));
        let restored = restoring
            .join()
            .map_err(|_| anyhow!("a thread has panicked"))?;
        joined.and(restored.map(drop))
    });
    if !needs_all {
        disasters::join(world, loss.host)?;
    }
    loss.tidy_up(world).and(restored)
}

/// Recovers without the state's backup, deploys the stack, and restores what its tasks then ask for.
pub(super) fn recover_from_agents(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some(loss) = lose_manager(world, rng)? else {
        return Ok(());
    };
    world.facts.lock().is_new_cluster = true;
    let accept = world.insist(CONSOLE, "swarm recover --from-agents | grep -- --accept")?;
    for host in loss.other_workers(world) {
        world.insist(host, &accept)?;
    }
    // It fails after the adoption if a slot is without data.
    world.insist(
        CONSOLE,
        "swarm recover --dry-run; report=$(swarm recover --finish --force 2>&1) || true
        echo \"$report\"; echo \"$report\" | grep -q ^Adopted",
    )?;
    disasters::join(world, loss.host)?;
    let restored = deploy_and_restore(world);
    loss.tidy_up(world).and(restored)
}

/// Replaces the backups once a cluster that was recovered from its agents runs. They are of its predecessor.
pub(super) fn renew_backups(world: &World) -> Result<()> {
    if !std::mem::take(&mut world.facts.lock().is_new_cluster) {
        return Ok(());
    }
    fs::remove_dir_all(world.path(BACKUPS))?;
    disasters::back_up_all(world)
}

fn deploy_and_restore(world: &World) -> Result<()> {
    world.insist(
        CONSOLE,
        &world.deployment(&world.wanted(), "--prune --detach")?,
    )?;
    let tasks = "swarm service ps --no-trunc $(swarm service ls -q)";
    let advised = wait_until(WAIT_TIMEOUT / 2, "a task advises `node restore`", || {
        let text = query(CONSOLE, tasks)?;
        let restores = advice::commands(&text).filter(|it| it.starts_with("swarm node restore "));
        let restores = BTreeSet::from_iter(restores.map(str::to_owned));
        ensure!(!restores.is_empty(), "{text}");
        Ok(Some(restores))
    })?;
    advised
        .iter()
        .try_for_each(|it| disasters::restore(world, &format!("{it} -y")).map(drop))
}
