//! Turns standbys on and off, and promotes them after a power cut in the middle of a round.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::Rng as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::images::DATA;
use super::ledger::Marks;
use super::store::{Storage, WAL};
use super::violation::Rule;
use super::world::{Slot, World, query};
use super::{advice, disasters};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;

/// Between the two nodes of a standby, so that a round lasts long enough to be interrupted.
const ROUND_TRIP: Duration = Duration::from_millis(300);

/// Deploys the stack with standbys, or less often without.
pub(super) fn switch(world: &World, rng: &mut StdRng) -> Result<()> {
    deploy(world, rng.random_ratio(3, 4))
}

fn deploy(world: &World, has_standbys: bool) -> Result<()> {
    let wanted = world.edit(|it| it.has_standbys = has_standbys);
    world.run(&world.deployment(&wanted, "--detach=false --timeout 60s")?)
}

/// Loses a node whose volume has a current standby, and checks what is promoted.
pub(super) fn promote(world: &World, rng: &mut StdRng) -> Result<()> {
    let (slot, volume) = away_from_console(world, rng)?;
    lose_source(world, rng, slot, &volume)
}

/// Like [`promote`], after one of the slot's volumes has got a disk of its own, without reflinks.
pub(super) fn promote_from_own_disk(world: &World, rng: &mut StdRng) -> Result<()> {
    let (slot, volume) = away_from_console(world, rng)?;
    let wanted = world.wanted();
    let ([stop, start], store) = (
        wanted.stop_and_start(slot.store),
        &wanted.stores[slot.store],
    );
    let is_wal = store.storage == Storage::Pair && rng.random();
    let moved = if is_wal {
        format!("wal{}", store.volume_suffix)
    } else {
        volume.clone()
    };
    world.run(&stop)?;
    let reserved = world.reserve(slot.host);
    let added = Lab::open()?.add_volume_disk(slot.host, &moved);
    drop(reserved);
    world.run(&start)?;
    added?;
    let slot = running(world, &slot)?;
    // The first round copies the volume, and later ones continue that copy.
    await_current(&slot, &volume)?;
    lose_source(world, rng, slot, &volume)
}

fn lose_source(world: &World, rng: &mut StdRng, slot: Slot, volume: &str) -> Result<()> {
    let copied = Marks::from_iter(world.ledger.marks().remove_entry(&slot.name()));
    let standby = await_current(&slot, volume)?;
    Lab::open()?.set_distance(slot.host, &standby, ROUND_TRIP)?;
    let lost = (|| {
        if standby != CONSOLE && rng.random_ratio(1, 3) {
            await_round(&standby, &slot);
            let _reserved = world.reserve(&standby);
            world.lab("power off", &standby, Lab::power_off)?;
            world.lab("power on", &standby, Lab::power_on)?;
            world.insist(CONSOLE, &format!("swarm node ls | grep '{standby} *Ready'"))?;
        }
        await_round(&standby, &slot);
        disasters::lose(world, slot.host, rng.random(), &copied)
    })();
    Lab::open()?.set_distance(slot.host, &standby, Duration::ZERO)?;
    lost.and_then(|()| check_instant(world, &slot))
}

/// Waits until a slot runs, and returns it with its present task.
fn running(world: &World, slot: &Slot) -> Result<Slot> {
    wait_until(WAIT_TIMEOUT, "the slot runs", || {
        let slots = world.running_slots()?;
        Ok(slots.into_iter().find(|it| it.name() == slot.name()))
    })
}

/// Turns standbys on, draws a slot that has one, preferably with two volumes, and moves it off the console.
fn away_from_console(world: &World, rng: &mut StdRng) -> Result<(Slot, String)> {
    if !world.wanted().has_standbys {
        deploy(world, true)?;
    }
    let stores = world.wanted().stores;
    let of = |kinds: &[Storage], rng: &mut StdRng| {
        world.slot(rng, |it| kinds.contains(&stores[it.store].storage))
    };
    let drawn =
        of(&[Storage::Pair], rng).or_else(|_| of(&[Storage::Named, Storage::Templated], rng))?;
    let volume = stores[drawn.store]
        .volume(&drawn.number)
        .unwrap_or_default();
    if running(world, &drawn)?.host == CONSOLE {
        let host = world.hosts()[rng.random_range(1..world.hosts().len())];
        // That host may have the diverged original of an earlier promotion, which was checked then.
        advice::remove_diverged(world, host)?;
        world.insist(
            CONSOLE,
            &format!("swarm volume move -q --from {CONSOLE} {volume} {host}"),
        )?;
    }
    Ok((running(world, &drawn)?, volume))
}

/// Waits for a round that has begun after this call, and returns the standby's host.
fn await_current(slot: &Slot, volume: &str) -> Result<String> {
    let format = "'{{range .StandbyCopies}}{{.Node}} {{.Time}}\n{{end}}'";
    let script = format!(
        "swarm volume inspect --node {} -f {format} {volume}",
        slot.host
    );
    let since = jiff::Timestamp::now();
    wait_until(WAIT_TIMEOUT, "the standby is current", || {
        let copies = query(CONSOLE, &script)?;
        let mut lines = copies.lines().filter_map(|it| it.split_once(' '));
        let new = lines.find(|(_, time)| time.parse().is_ok_and(|it: jiff::Timestamp| it > since));
        new.map(|(host, _)| Some(host.to_owned()))
            .context(copies.clone())
    })
}

/// Waits a limited time until a round has begun to change the slot's files on the standby's disk.
fn await_round(standby: &str, slot: &Slot) {
    let entries = |dir| fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = || -> Result<Vec<u64>> {
        let copies = entries(Lab::open()?.data_dir(standby)?.join("volumes/.standby"));
        let files = copies.flat_map(|it| entries(it.path().join("inbox/_data")));
        let own = files.filter(|it| [DATA, WAL].iter().any(|dir| slot.has_file(it, dir)));
        Ok(own
            .filter_map(|it| Some(it.metadata().ok()?.len()))
            .collect())
    };
    let before = sizes().unwrap_or_default();
    let _ = wait_until(WAIT_TIMEOUT / 6, "a round is under way", || {
        Ok(Some(sizes()?).filter(|now| match now[..] {
            // A record has about 30 bytes, and is written to one file after the other.
            [one, other] => one.abs_diff(other) > 60,
            _ => *now != before,
        }))
    });
}

/// Checks that the two volumes of a slot have the same records of its lost task, except the last.
fn check_instant(world: &World, slot: &Slot) -> Result<()> {
    let wanted = world.wanted();
    if wanted.stores[slot.store].storage != Storage::Pair
        || !world.transcript().contains("Promote the standby of wal")
    {
        return Ok(());
    }
    let records = |dir: &str| {
        let script = format!("swarm exec {}.1 cat /rows{dir}", wanted.service(slot.store));
        let text = wait_until(WAIT_TIMEOUT, &script, || query(CONSOLE, &script).map(Some))?;
        let own = text.lines().filter(|it| it.starts_with(&slot.task));
        anyhow::Ok(BTreeSet::from_iter(own.map(str::to_owned)))
    };
    let (data, wal) = (records(DATA)?, records(WAL)?);
    let is_taken_back = world
        .facts
        .lock()
        .losses
        .discarded
        .contains_key(&(slot.name(), DATA.to_owned()));
    match is_taken_back || (wal.is_subset(&data) && data.len() <= wal.len() + 1) {
        true => Ok(()),
        false => Err(Rule::Torn
            .broken(format!(
                "{} has {} records of task {} in one volume, and {} in the other",
                slot.name(),
                data.len(),
                slot.task,
                wal.len()
            ))
            .into()),
    }
}
