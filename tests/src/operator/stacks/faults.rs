//! Faults of one host, each with its repair.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::Lab;

use super::world::World;
use crate::operator::steps::pick;

type Change = fn(&mut Lab, &str) -> Result<()>;

/// Applies a fault to a host that usually has data, briefly or for longer than the managers wait.
fn strike(world: &World, rng: &mut StdRng, name: &str, [begin, end]: [Change; 2]) -> Result<()> {
    let host = if rng.random() {
        world.slot(rng, |_| true)?.host
    } else {
        pick(rng, world.hosts())
    };
    let _reserved = world.reserve(host);
    world.lab(name, host, begin)?;
    sleep(Duration::from_secs(pick(rng, &[0, 3, 7, 7])));
    world.lab("repair", host, end)
}

pub(super) fn kill(world: &World, rng: &mut StdRng) -> Result<()> {
    strike(world, rng, "kill", [Lab::kill, Lab::start])
}

pub(super) fn power_cut(world: &World, rng: &mut StdRng) -> Result<()> {
    strike(world, rng, "power off", [Lab::power_off, Lab::power_on])
}

pub(super) fn reboot(world: &World, rng: &mut StdRng) -> Result<()> {
    strike(world, rng, "shut down", [Lab::shut_down, Lab::power_on])
}

/// Cuts a host off from all others, or from one.
pub(super) fn isolate(world: &World, rng: &mut StdRng) -> Result<()> {
    fn cut<const COUNT: usize>(lab: &mut Lab, host: &str) -> Result<()> {
        lab.hosts()
            .iter()
            .rev()
            .filter(|it| *it != host)
            .take(COUNT)
            .try_for_each(|other| lab.cut(host, other))
    }
    let begin = if rng.random_ratio(1, 4) {
        cut::<1>
    } else {
        cut::<{ usize::MAX }>
    };
    strike(world, rng, "cut", [begin, |lab, _| lab.heal()])
}
