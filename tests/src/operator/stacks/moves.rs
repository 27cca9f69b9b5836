//! Operations that move tasks and volumes, or delete what moves have left.

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::advice;
use super::world::{Slot, World};
use crate::operator::site::CONSOLE;
use crate::operator::steps::pick;

/// Parts of the refusals to move a volume to a node that has one of its name, and to move a bind mount.
const IMMOVABLE: [&str; 2] = ["already has a volume", "bind mount"];

/// Draws a slot with a local volume, and returns the name of that. Returns `None` if no store has one.
pub(super) fn any_volume(world: &World, rng: &mut StdRng) -> Result<Option<(Slot, String)>> {
    let stores = world.wanted().stores;
    if stores.iter().all(|it| it.volume("").is_none()) {
        return Ok(None);
    }
    let volume = |slot: &Slot| stores[slot.store].volume(&slot.number);
    let slot = world.slot(rng, |it| volume(it).is_some())?;
    let name = volume(&slot).unwrap_or_default();
    Ok(Some((slot, name)))
}

/// Returns whether the move has taken place.
fn unless_immovable(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if IMMOVABLE.iter().any(|it| format!("{error:#}").contains(it)) => Ok(false),
        other => other.map(|()| true),
    }
}

pub(super) fn move_volume(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some((slot, volume)) = any_volume(world, rng)? else {
        return Ok(());
    };
    let target = pick(
        rng,
        &Vec::from_iter(world.hosts().iter().copied().filter(|it| *it != slot.host)),
    );
    if unless_immovable(world.run(&format!(
        "swarm volume move -q --from {} {volume} {target}",
        slot.host
    )))? {
        let slots = world.running_slots()?;
        ensure!(
            slots
                .iter()
                .any(|it| it.name() == slot.name() && it.host == target),
            "{volume} has not moved: {slots:?}"
        );
    }
    Ok(())
}

pub(super) fn cancel(world: &World, _: &mut StdRng) -> Result<()> {
    world.run("swarm volume ls --all-nodes --format '{{.Name}} {{.State}}' | grep moving | while read -r name _; do swarm volume move --cancel $name; done")
}

/// Drains a host at once, or gradually and as the command then advises.
pub(super) fn drain(world: &World, rng: &mut StdRng) -> Result<()> {
    let host = world.slot(rng, |_| true)?.host;
    let drained = match rng.random_range(0..3) {
        0 => world.run(&format!("swarm node update --availability drain {host}")),
        1 => world.run(&format!(
            "swarm node drain --timeout 60s --move-volumes {host}"
        )),
        _ => world
            .run(&format!("swarm node drain --timeout 60s --wait {host}"))
            .or_else(|error| {
                match advice::commands(&format!("{error:#}"))
                    .find(|it| it.starts_with("swarm node drain"))
                {
                    Some(command) => world.run(command),
                    None => Err(error),
                }
            }),
    };
    let activated = world.insist(CONSOLE, &format!("ids=$(swarm node ls -q -f name={host}); for id in $ids; do swarm node update --availability active $id; done"));
    unless_immovable(drained).and(activated).map(drop)
}

pub(super) fn rebalance(world: &World, _: &mut StdRng) -> Result<()> {
    world.run("swarm rebalance")
}

pub(super) fn prune(world: &World, _: &mut StdRng) -> Result<()> {
    let all = if world.facts.lock().is_releasing {
        ""
    } else {
        "--all"
    };
    world.hosts().iter().try_for_each(|host| {
        world
            .sh(host, &format!("swarm volume prune --force {all}"))
            .map(drop)
    })
}
