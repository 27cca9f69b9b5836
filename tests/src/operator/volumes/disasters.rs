//! The loss of a node and of the whole cluster, and the one command that repairs each. A slot may
//! lose only what it has acknowledged since the last backup of its volumes began.

use std::collections::BTreeMap;
use std::thread;

use anyhow::{Result, anyhow};

use super::stack::Service;
use super::step::Fresh;
use super::world::{Slot, World};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{CONSOLE, HOSTS};

/// The directory with all backups of a run.
const BACKUPS: &str = "backups";
/// The file in it with the cluster's state.
const STATE_FILE: &str = "cluster.backup";

/// Backs up the cluster with all its volumes. Without `with_state`, keeps the earlier state.
pub(super) fn back_up(world: &mut World, with_state: bool) -> Result<()> {
    let mut records = BTreeMap::new();
    for service in Service::ALL {
        for number in 1..=service.replicas_max() {
            let slot = format!("{}.{number}", service.name());
            records.insert(slot.clone(), world.ledger.records(&slot)?);
        }
    }
    let dir = world.path(BACKUPS);
    let (state, aside) = (dir.join(STATE_FILE), world.path("earlier.backup"));
    if !with_state {
        std::fs::copy(&state, &aside)?;
    }
    let dir = dir.display();
    world.sh(CONSOLE, &format!("swarm backup --volumes {dir}"))?;
    if !with_state {
        std::fs::rename(&aside, &state)?;
    }
    world.backed_up = records;
    Ok(())
}

/// Starts all slots, so that the host of each volume is known, and writes the `fresh` backups.
fn prepare(world: &mut World, fresh: Fresh) -> Result<()> {
    world.check_all_slots()?;
    if fresh != Fresh::Nothing {
        back_up(world, fresh == Fresh::Everything)?;
    }
    world.check().map(drop)
}

/// Takes the slots with local volumes on the `lost` hosts back to their last backup.
fn revert(world: &World, lost: &[&str]) -> Result<()> {
    let is_lost = |it: &&Slot| it.service != Service::Shared && lost.contains(&it.host.as_str());
    (world.slots.iter().filter(is_lost))
        .try_for_each(|slot| (world.ledger).revert(&slot.name(), &world.backed_up[&slot.name()]))
}

fn join(world: &World, host: &str, role: &str) -> Result<()> {
    let join = world.wait_sh(CONSOLE, &format!("swarm join-token {role} | grep SWMTKN"))?;
    world.sh(host, &join).map(drop)
}

/// Loses a host and restores its volumes. The host then `returns` with its old copies, or is replaced.
pub(super) fn lose_node(world: &mut World, host: &str, fresh: Fresh, returns: bool) -> Result<()> {
    prepare(world, fresh)?;
    world.cluster.power_off(host)?;
    world.wait_down(host)?;
    revert(world, &[host])?;
    let dir = world.path(BACKUPS);
    let restore = format!("swarm node restore -y {host} {}", dir.display());
    world.sh(CONSOLE, &restore)?;
    world.check()?;
    if !returns {
        let remove = format!("swarm node demote {host}; swarm node rm --force {host}");
        world.wait_sh(CONSOLE, &remove)?;
        world.cluster.replace_disk(host)?;
    }
    world.cluster.power_on(host)?;
    if !returns {
        let is_manager = world.managers().contains(&host);
        join(world, host, if is_manager { "manager" } else { "worker" })?;
    }
    world.cluster.wait_ready(WAIT_TIMEOUT)
}

/// Replaces all hosts, and restores the cluster on the new ones.
pub(super) fn lose_cluster(world: &mut World, fresh: Fresh) -> Result<()> {
    prepare(world, fresh)?;
    for host in HOSTS {
        world.cluster.power_off(host)?;
    }
    revert(world, &HOSTS)?;
    for host in HOSTS {
        world.cluster.replace_disk(host)?;
        world.cluster.power_on(host)?;
    }
    let restore = format!(
        "swarm restore --advertise-addr {} --nodes {} {}",
        world.cluster.addr(CONSOLE)?,
        HOSTS.len(),
        world.path(BACKUPS).display()
    );
    let world = &*world;
    thread::scope(|scope| {
        let restoring =
            thread::Builder::new().spawn_scoped(scope, || world.sh(CONSOLE, &restore))?;
        let joined = HOSTS[1..]
            .iter()
            .try_for_each(|host| join(world, host, "worker"));
        let restored = restoring
            .join()
            .map_err(|_| anyhow!("a thread has panicked"));
        // If a host cannot join, the restore times out.
        joined.and(restored?)
    })?;
    world.cluster.wait_ready(WAIT_TIMEOUT)
}
