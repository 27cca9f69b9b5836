//! Turns standbys on and off, promotes them after a power cut in the middle of a round, and fails back.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::images::DATA;
use super::judge::Copy;
use super::ledger::{self, Marks};
use super::store::{Storage, WAL};
use super::violation::Rule;
use super::world::{Slot, World, query};
use super::{advice, disasters};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;

/// Between the two nodes of a standby, so that a round lasts long enough to be interrupted.
const ROUND_TRIP: Duration = Duration::from_millis(300);

/// A slot away from the console, whose standby is current.
pub(super) struct Protected {
    pub(super) slot: Slot,
    pub(super) volume: String,
    /// The host of the standby.
    pub(super) standby: String,
    /// The records that the standby is known to have.
    pub(super) copied: Marks,
}

impl Protected {
    /// Returns `None` if no store can have a standby.
    pub(super) fn draw(world: &World, rng: &mut StdRng) -> Result<Option<Self>> {
        let drawn = away_from_console(world, rng)?;
        drawn.map(|it| Self::after_round(world, it)).transpose()
    }

    fn after_round(world: &World, (slot, volume): (Slot, String)) -> Result<Self> {
        let copied = Marks::from_iter(world.ledger.marks().remove_entry(&slot.name()));
        Ok(Self {
            standby: await_current(&slot, &volume)?,
            slot,
            volume,
            copied,
        })
    }
}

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
    let Some((slot, volume)) = away_from_console(world, rng)? else {
        return Ok(());
    };
    lose_source(world, rng, slot, &volume)
}

/// Like [`promote`], after one of the slot's volumes has got a disk of its own, without reflinks.
pub(super) fn promote_from_own_disk(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some((slot, volume)) = away_from_console(world, rng)? else {
        return Ok(());
    };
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
    let Protected {
        slot,
        standby,
        copied,
        ..
    } = Protected::after_round(world, (slot, volume.to_owned()))?;
    Lab::open()?.set_distance(slot.host, &standby, ROUND_TRIP)?;
    let lost = (|| {
        if standby != CONSOLE && rng.random_ratio(1, 3) {
            await_round(&standby, &slot);
            let _reserved = world.reserve(&standby);
            world.lab("power off", &standby, Lab::power_off)?;
            world.lab("power on", &standby, Lab::power_on)?;
            disasters::await_status(world, &standby, "Ready")?;
        }
        await_round(&standby, &slot);
        disasters::lose(world, slot.host, rng.random(), &copied, || Ok(()))
    })();
    Lab::open()?.set_distance(slot.host, &standby, Duration::ZERO)?;
    lost.and_then(|()| check_instant(world, &slot))
}

/// Promotes a standby, and returns the slot to its former host as `swarm status` advises.
pub(super) fn fail_back(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some(it) = Protected::draw(world, rng)? else {
        return Ok(());
    };
    let host = it.slot.host;
    disasters::lose(world, host, true, &it.copied, || Ok(()))?;
    advice::fail_back(world, &it.volume, host)?;
    let slot = running(world, &it.slot)?;
    ensure!(slot.host == host, "{slot:?} has not returned to {host}");
    Ok(())
}

/// Loses a node, and tries to restore a backup that is older than the standby, perhaps while the standby's
/// node is down. That must be refused, with the command that uses the standby.
pub(super) fn offer_older_backup(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some((slot, volume)) = away_from_console(world, rng)? else {
        return Ok(());
    };
    let (host, file) = (slot.host, world.path("older.age"));
    let file = file.display();
    world.run(&format!(
        "rm -f {file}; swarm volume backup --node {host} {volume} -o {file}"
    ))?;
    let it = Protected::after_round(world, (slot, volume))?;
    let (volume, standby) = (&it.volume, &*it.standby);
    let is_down = standby != CONSOLE && rng.random_ratio(2, 3);
    let mut commands = vec![format!("swarm volume restore {volume} {file}")];
    if is_down {
        // The quorum must outlive both hosts.
        disasters::demote(world, host)?;
        disasters::demote(world, standby)?;
        commands.push(format!(
            "swarm node restore -y --timeout 10s {host} {}",
            disasters::location(world)
        ));
    }
    let refusals =
        || Result::<Vec<_>>::from_iter(commands.iter().map(|it| refusal(world, it, volume)));
    let lost = disasters::lose(world, host, rng.random(), &it.copied, || {
        let refusals = if is_down {
            while_down(world, standby, refusals)?
        } else {
            refusals()?
        };
        let advised = advice::for_newer_data(&refusals[0]).next();
        let advised = advised.with_context(|| format!("no advice in {}", refusals[0]))?;
        // It fails for the volumes without a standby, which the next restore finds in the backups.
        let _ = disasters::run_restore(world, &format!("{advised} -y --timeout 10s"));
        Ok(())
    });
    disasters::promote_again(world).and(lost)
}

fn while_down<T>(world: &World, host: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let _reserved = world.reserve(host);
    world.lab("power off", host, Lab::power_off)?;
    let result = disasters::await_status(world, host, "Down").and_then(|()| work());
    world.lab("power on", host, Lab::power_on)?;
    disasters::await_status(world, host, "Ready").and(result)
}

/// Runs a restore that must fail and name the standby of `volume`. Returns the message.
fn refusal(world: &World, command: &str, volume: &str) -> Result<String> {
    let text = match disasters::run_restore(world, command) {
        Ok(output) => bail!("{command} has passed over the standby of {volume}: {output}"),
        Err(error) => format!("{error:#}"),
    };
    ensure!(
        text.lines()
            .any(|it| it.contains(volume) && it.contains("standby")),
        "the standby of {volume} is not named: {text}"
    );
    Ok(text)
}

/// Reads the records of a slot's directory in the standbys on `host`. A standby has two trees, of which
/// one is complete, so it has at least the records that are in both.
pub(super) fn read(host: &'static str, slot: &Slot, path: &str) -> Vec<Copy> {
    let entries = |dir| fs::read_dir(dir).into_iter().flatten().flatten();
    let data_dir = Lab::open().and_then(|lab| lab.data_dir(host));
    let standbys = data_dir
        .into_iter()
        .flat_map(|it| entries(it.join("volumes/.standby")));
    let copies = standbys.map(|standby| {
        let [inbox, mirror] = ["inbox/_data", "mirror/_data"].map(|tree| {
            let files = entries(standby.path().join(tree)).filter(|it| slot.has_file(it, path));
            let text = String::from_iter(files.map(|it| ledger::read(&it.path())));
            HashSet::from_iter(text.lines().map(str::to_owned))
        });
        Copy {
            host,
            name: "a standby".to_owned(),
            records: &inbox & &mirror,
        }
    });
    copies.collect()
}

/// Waits until a slot runs, and returns it with its present task.
fn running(world: &World, slot: &Slot) -> Result<Slot> {
    wait_until(WAIT_TIMEOUT, "the slot runs", || {
        let slots = world.running_slots()?;
        Ok(slots.into_iter().find(|it| it.name() == slot.name()))
    })
}

/// Turns standbys on, draws a slot that has one, preferably with two volumes, and moves it off the console.
/// Returns `None` if no store has a volume of its own for each slot.
fn away_from_console(world: &World, rng: &mut StdRng) -> Result<Option<(Slot, String)>> {
    let (stores, suitable) = (
        world.wanted().stores,
        [Storage::Pair, Storage::Named, Storage::Templated],
    );
    if stores.iter().all(|it| !suitable.contains(&it.storage)) {
        return Ok(None);
    }
    if !world.wanted().has_standbys {
        deploy(world, true)?;
    }
    let of = |kinds: &[Storage], rng: &mut StdRng| {
        world.slot(rng, |it| kinds.contains(&stores[it.store].storage))
    };
    let drawn = of(&[Storage::Pair], rng).or_else(|_| of(&suitable, rng))?;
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
    Ok(Some((running(world, &drawn)?, volume)))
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
    if is_taken_back || (wal.is_subset(&data) && data.len() <= wal.len() + 1) {
        Ok(())
    } else {
        Err(Rule::Torn
            .broken(format!(
                "{} has {} records of task {} in one volume, and {} in the other",
                slot.name(),
                data.len(),
                slot.task,
                wal.len()
            ))
            .into())
    }
}
