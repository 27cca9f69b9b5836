//! What Docker's tools do to the containers of tasks, on their nodes.

use anyhow::Result;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::world::World;

const DOCKER: &str = "docker --host unix:///run/swarm/docker.sock";

/// Restarts a store's container, or removes it by force.
pub(super) fn restart(world: &World, rng: &mut StdRng) -> Result<()> {
    let slot = world.slot(rng, |_| true)?;
    let verb = if rng.random() { "restart" } else { "rm -fv" };
    let container = format!("$({DOCKER} ps -qf name={})", slot.task);
    world
        .sh(slot.host, &format!("{DOCKER} {verb} {container}"))
        .map(drop)
}

/// Removes the containers of ended tasks with their volumes, and then the unused images.
pub(super) fn clean_up(world: &World, rng: &mut StdRng) -> Result<()> {
    let script = format!(
        "{DOCKER} ps -qf status=exited | xargs -r {DOCKER} rm -v
         {DOCKER} container prune -f; {DOCKER} image prune -af"
    );
    world.sh(world.slot(rng, |_| true)?.host, &script).map(drop)
}
