//! Backups, the loss of nodes and managers, and the procedures that repair each.
//!
//! A user repeats a command of such a procedure until it works, whatever else is going on.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::{fs, thread};

use anyhow::{Result, anyhow};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::images::DATA;
use super::ledger::{Marks, task_of};
use super::store::Storage;
use super::violation::Rule;
use super::world::{Slot, World, query};
use super::{advice, moves, standbys};
use crate::cluster::{WAIT_TIMEOUT, busybox};
use crate::operator::site::CONSOLE;
use crate::operator::steps::pick;

/// The directory with all backups of a run.
pub(super) const BACKUPS: &str = "backups";
/// The number of secrets by which the states of another cluster are recognised.
const OTHERS_SECRETS: usize = 7;
/// Parts of the refusals to put a second volume of one name on a node.
const NEEDS_NODE: [&str; 2] = [
    "no available node is without a volume of that name",
    "make way for its",
];
pub(super) const IS_WORKER: &str = "swarm node ls 2>&1 | grep -q 'Worker nodes'";

/// Backs up all volumes, and usually the cluster's state.
pub(super) fn back_up(world: &World, rng: &mut StdRng) -> Result<()> {
    let state = world.path(BACKUPS).join("cluster.backup");
    let earlier = fs::read(&state).ok().filter(|_| rng.random_ratio(1, 3));
    back_up_all(world)?;
    Ok(earlier.map_or(Ok(()), |it| fs::write(state, it))?)
}

/// Returns the location to give a restore: none while no backup has been written there.
pub(super) fn location(world: &World) -> String {
    let dir = world.path(BACKUPS);
    if dir.join("cluster.backup").exists() {
        dir.display().to_string()
    } else {
        String::new()
    }
}

pub(super) fn back_up_all(world: &World) -> Result<()> {
    let (marks, dir) = (world.ledger.marks(), world.path(BACKUPS));
    world.run(&format!("swarm backup --volumes {}", dir.display()))?;
    world.facts.lock().backed_up = marks;
    Ok(())
}

/// Takes one volume back to a backup of a moment ago.
pub(super) fn restore_volume(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some((slot, volume)) = moves::any_volume(world, rng)? else {
        return Ok(());
    };
    take_back(world, rng, (&slot, &volume), |command, file| {
        Ok(format!("{command} {file}"))
    })
}

/// Backs up a slot's volume, and restores it while its services are stopped. `prepare` gets the command
/// and the backup's file, and returns the script that restores.
pub(super) fn take_back(
    world: &World,
    rng: &mut StdRng,
    (slot, volume): (&Slot, &str),
    prepare: impl FnOnce(&str, &str) -> Result<String>,
) -> Result<()> {
    let wanted = world.wanted();
    let [stop, start] = wanted.stop_and_start(slot.store);
    let file = world.path(&format!("volume-{}.age", rng.random::<u32>()));
    let (file, host, marks) = (file.display(), slot.host, world.ledger.marks());
    world.run(&format!(
        "rm -f {file}; swarm volume backup --node {host} {volume} -o {file}; {stop}"
    ))?;
    let slots = world.facts.lock().slots.clone();
    for user in slots {
        let store = &wanted.stores[user.store];
        if store.volume(&user.number).as_deref() == Some(volume)
            && (store.storage != Storage::PerNode || user.host == host)
        {
            let count = marks.get(&user.name()).copied().unwrap_or(0);
            let discarded = &mut world.facts.lock().losses.discarded;
            discarded
                .entry((user.name(), DATA.to_owned()))
                .or_insert(count);
        }
    }
    let command = format!("swarm volume restore --replace --node {host} {volume}");
    let restored = prepare(&command, &file.to_string()).and_then(|restore| {
        wait_until(WAIT_TIMEOUT / 4, "the volume is restored", || {
            world.run(&restore).map(Some)
        })
    });
    restored.and(world.run(&start))
}

pub(super) fn demote(world: &World, host: &str) -> Result<()> {
    world.insist(CONSOLE, &format!("swarm node demote {host}"))?;
    world.insist(host, IS_WORKER).map(drop)
}

pub(super) fn promote_again(world: &World) -> Result<()> {
    world.managers()[1..].iter().try_for_each(|host| {
        world
            .insist(CONSOLE, &format!("swarm node promote {host}"))
            .map(drop)
    })
}

pub(super) fn join(world: &World, host: &str) -> Result<()> {
    let command = world.insist(CONSOLE, "swarm join-token worker | grep SWMTKN")?;
    world.insist(host, &command).map(drop)
}

pub(super) fn restore_command() -> Result<String> {
    Ok(format!(
        "swarm restore --advertise-addr {}",
        Lab::open()?.addr(CONSOLE)?
    ))
}

/// Backs up the state, moves a volume, and restores the backup, which is then out of date.
pub(super) fn restore_cluster(world: &World, rng: &mut StdRng) -> Result<()> {
    world.managers()[1..]
        .iter()
        .try_for_each(|host| demote(world, host))?;
    let file = world.path("state.backup");
    world.insist(CONSOLE, &format!("swarm backup {}", file.display()))?;
    let moved = moves::move_volume(world, rng);
    world.insist(
        CONSOLE,
        &format!(
            "swarm leave --force || true; {} {}",
            restore_command()?,
            file.display()
        ),
    )?;
    promote_again(world).and(moved)
}

/// Loses all managers but the console, and recovers there.
pub(super) fn recover(world: &World, _: &mut StdRng) -> Result<()> {
    let others = &world.managers()[1..];
    let reserved = Vec::from_iter(others.iter().map(|it| world.reserve(it)));
    others
        .iter()
        .try_for_each(|host| world.lab("kill", host, Lab::kill))?;
    world.insist(CONSOLE, "swarm recover --yes")?;
    others
        .iter()
        .try_for_each(|host| world.lab("start", host, Lab::start))?;
    drop(reserved);
    others
        .iter()
        .try_for_each(|host| world.insist(host, IS_WORKER).map(drop))?;
    promote_again(world)
}

/// Draws a host other than the console, preferably one with data.
fn any_other(world: &World, rng: &mut StdRng) -> &'static str {
    let slot = world.slot(rng, |it| it.host != CONSOLE);
    slot.map_or_else(|_| pick(rng, &world.hosts()[1..]), |it| it.host)
}

/// Makes a host leave and join again. Its old node is removed before or after it joins.
pub(super) fn rejoin(world: &World, rng: &mut StdRng) -> Result<()> {
    let host = any_other(world, rng);
    demote(world, host)?;
    let old = world.insist(
        CONSOLE,
        &format!("swarm node inspect -f '{{{{.ID}}}}' {host}"),
    )?;
    let remove = || {
        world.insist(CONSOLE, &format!("swarm node rm {0} || swarm node inspect {0} 2>&1 | grep -iE 'no such|not found'", old.trim())).map(drop)
    };
    world.insist(host, "swarm leave || swarm info | grep inactive")?;
    if rng.random() {
        remove().and_then(|()| join(world, host))?
    } else {
        join(world, host).and_then(|()| remove())?
    }
    promote_again(world)
}

/// Notes that the records since the last backup or standby may be gone with the disks of `hosts`.
pub(super) fn note_destruction(world: &World, hosts: &[&'static str]) {
    let (writers, facts) = (world.ledger.writers(), &mut *world.facts.lock());
    facts.losses.hosts.extend(hosts);
    for slot in &facts.slots {
        let last = world.ledger.lines(&slot.name()).pop().unwrap_or_default();
        let has_arrived = writers
            .get(task_of(&last))
            .is_some_and(|it| hosts.contains(&&*it.host));
        if hosts.contains(&slot.host) || has_arrived || facts.is_relocating {
            let saved = facts.backed_up.get(&slot.name()).copied().unwrap_or(0);
            facts.losses.saved.insert(slot.name(), saved);
            for path in writers
                .get(&slot.task)
                .iter()
                .flat_map(|it| it.places.keys())
            {
                let survivors = world.hosts().iter().filter(|it| !hosts.contains(it));
                let copies = survivors.flat_map(|host| standbys::read(host, slot, path));
                let key = (slot.name(), path.clone());
                facts.losses.standbys.insert(key, copies.collect());
            }
        }
    }
}

/// Runs a restore, whose flags confirm what it prints.
pub(super) fn run_restore(world: &World, command: &str) -> Result<String> {
    let result = world.sh(CONSOLE, command);
    world.facts.lock().losses.restores += &match &result {
        Ok(output) => output.clone(),
        Err(error) => format!("{error:#}\n"),
    };
    result
}

/// Repeats a restore until it succeeds, and gives up the data that it finds in no backup. Returns its
/// output, or none if only the return of the lost node can help.
pub(super) fn restore(world: &World, command: &str) -> Result<String> {
    let command = format!("{command} --timeout 40s {}", location(world));
    let state = RefCell::new(String::new());
    let attempt = || {
        let line = format!("{command} {}", state.borrow());
        run_restore(world, &line).inspect_err(|error| {
            let text = format!("{error:#}");
            if let Some(own) = own_state(&text) {
                state.replace(format!("--state {own}"));
            }
            for offers in text.lines().filter(|it| it.contains(": choose the ")) {
                // The next attempt shows whether it has worked.
                let _ = advice::commands(offers).next().map(|it| world.run(it));
            }
            for command in advice::for_newer_data(&text).filter(|it| it.contains(" adopt ")) {
                let _ = run_restore(world, command);
            }
            let tasks = query(
                CONSOLE,
                "swarm service ps --no-trunc $(swarm service ls -q)",
            )
            .unwrap_or_default();
            advice::forget_lost(world, &format!("{error:#}\n{tasks}"));
        })
    };
    wait_until(
        WAIT_TIMEOUT * 2,
        "the restore has succeeded",
        || match attempt() {
            Err(error)
                if NEEDS_NODE
                    .iter()
                    .any(|it| format!("{error:#}").contains(it))
                    && command.contains("node restore") =>
            {
                Ok(Some(String::new()))
            }
            other => other.map(Some),
        },
    )
}

/// Returns the last state that an error offers, other than those of [`second_cluster`].
fn own_state(error: &str) -> Option<&str> {
    let offers = error.lines().filter_map(|it| it.trim().split_once(": "));
    let mut own = offers.filter(|(path, contents)| {
        path.ends_with(".backup")
            && !path.contains(' ')
            && !contents.contains(&format!("{OTHERS_SECRETS} secrets"))
    });
    own.next_back().map(|(path, _)| path)
}

/// Follows the advice of a deployment that lacks data, because a restore found its service removed.
pub(super) fn restore_skipped(world: &World, error: &str) {
    if world.facts.lock().losses.hosts.is_empty() {
        return;
    }
    advice::forget_lost(world, error);
    if error.contains("`swarm volume restore`") {
        // The next deployment shows whether it has worked.
        let all = format!(
            "swarm volume restore --all {}",
            world.path(BACKUPS).display()
        );
        let asked = run_restore(world, &all).err().map(|it| format!("{it:#}"));
        let choices = asked.iter().flat_map(|it| it.lines());
        let choices = choices.filter(|it| it.contains("choose the backup"));
        for command in BTreeSet::from_iter(choices.filter_map(|it| advice::commands(it).next())) {
            let _ = world.run(command);
        }
    }
}

/// Loses a host and restores its volumes. The host then returns with its old copies, or is replaced.
pub(super) fn lose_node(world: &World, rng: &mut StdRng) -> Result<()> {
    let (host, returns) = (any_other(world, rng), rng.random::<bool>());
    lose(world, host, returns, &Marks::new(), || Ok(()))
}

/// Like [`lose_node`]. `copied` has the records that standbys are known to have. `interlude` runs once
/// the node is Down, before the restore.
pub(super) fn lose(
    world: &World,
    host: &'static str,
    returns: bool,
    copied: &Marks,
    interlude: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let reserved = world.reserve(host);
    world.lab("power off", host, Lab::power_off)?;
    note_destruction(world, &[host]);
    world.facts.lock().losses.saved.extend(copied.clone());
    await_status(world, host, "Down")?;
    let played = interlude();
    let restored = restore(world, &format!("swarm node restore -y {host}"));
    let advised = restored.as_deref().ok().and_then(|it| it.lines().last());
    let Some(advised) = advised.filter(|_| !returns) else {
        return world
            .lab("power on", host, Lab::power_on)
            .and(played)
            .and(restored.map(drop));
    };
    let followed = advice::commands(advised).try_for_each(|it| world.run(it));
    if followed.is_err() {
        world.insist(CONSOLE, &format!("nodes=$(swarm node ls); case $nodes in *' {host} '*) swarm node demote {host}; swarm node rm {host}; esac"))?;
    }
    world.lab("replace", host, replace)?;
    drop(reserved);
    join(world, host)?;
    promote_again(world).and(played).and(followed)
}

pub(super) fn await_status(world: &World, host: &str, status: &str) -> Result<()> {
    let script = format!("swarm node ls | grep '{host} *{status}'");
    world.insist(CONSOLE, &script).map(drop)
}

pub(super) fn replace(lab: &mut Lab, host: &str) -> Result<()> {
    lab.replace_disk(host)?;
    lab.power_on(host)
}

pub(super) fn lose_cluster(world: &World, _: &mut StdRng) -> Result<()> {
    replace_cluster(world, |_| Ok(()))
}

/// Loses the cluster, and rehearses on one of the new hosts before the real restore.
pub(super) fn rehearse(world: &World, _: &mut StdRng) -> Result<()> {
    replace_cluster(world, |host| {
        let (dir, addr) = (world.path(BACKUPS), Lab::open()?.addr(host)?.to_owned());
        let rehearse = format!(
            "swarm restore --rehearse --advertise-addr {addr} --timeout 40s {}",
            dir.display()
        );
        // It may find that a volume has no backup, or ask for a state.
        let report = world.sh(
            host,
            &format!("{rehearse} || true; swarm leave --force || true"),
        )?;
        let left = world.sh(host, "swarm volume ls -q")?;
        if left.trim().is_empty()
            && (report.contains("The rehearsal took") || report.contains("--state"))
        {
            Ok(())
        } else {
            Err(Rule::ExitStatus
                .broken(format!("the rehearsal has left {left:?}: {report}"))
                .into())
        }
    })
}

/// Loses the cluster, after which another one backs up volumes of the same names to its location.
pub(super) fn second_cluster(world: &World, _: &mut StdRng) -> Result<()> {
    replace_cluster(world, |host| {
        let (dir, addr) = (world.path(BACKUPS), Lab::open()?.addr(host)?.to_owned());
        let (dir, image) = (dir.display(), busybox());
        let script = format!(
            "swarm init --advertise-addr {addr}; names=$(ls {dir}/volumes || true)
            for n in $(seq {OTHERS_SECRETS}); do echo | swarm secret create s$n -; done
            swarm service create -q --update-monitor 1ms --init --name other \\
                $(for name in $names; do echo --mount src=$name,dst=/$name; done) {image} sleep 9999
            swarm backup --volumes {dir}; swarm leave --force; swarm volume prune -af"
        );
        world.sh(host, &script).map(drop)
    })
}

/// Replaces all hosts, and restores the cluster on the new ones. `interlude` first gets the last of them.
fn replace_cluster(world: &World, interlude: impl Fn(&str) -> Result<()>) -> Result<()> {
    let hosts = world.hosts();
    let reserved = Vec::from_iter(hosts.iter().map(|it| world.reserve(it)));
    hosts
        .iter()
        .try_for_each(|host| world.lab("power off", host, Lab::power_off))?;
    note_destruction(world, hosts);
    hosts
        .iter()
        .try_for_each(|host| world.lab("replace", host, replace))?;
    let played = interlude(hosts[hosts.len() - 1]);
    drop(reserved);
    let command = format!("{} --nodes {}", restore_command()?, hosts.len());
    thread::scope(|scope| {
        let restoring = thread::Builder::new().spawn_scoped(scope, || restore(world, &command))?;
        let joined = hosts[1..].iter().try_for_each(|host| join(world, host));
        let restored = restoring
            .join()
            .map_err(|_| anyhow!("a thread has panicked"))?;
        joined
            .and(promote_again(world))
            .and(restored.map(drop))
            .and(played)
    })
}
