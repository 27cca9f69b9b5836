//! Operations on volumes and on the hosts' disks.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::wait_until;

use super::containers::{Service, on_host};
use super::verdict::Allowed;
use super::world::{World, log};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{CONSOLE, HOSTS};
use crate::operator::steps::pick;

/// Removes the copies that moves and restores leave behind.
const PRUNE: &str = "swarm volume prune --all --force";
const BALLAST: &str = "/var/lib/swarm/ballast";
const MIB: u64 = 1 << 20;

fn pick_other_host(rng: &mut StdRng, host: &str) -> &'static str {
    let others: Vec<_> = HOSTS.into_iter().filter(|other| *other != host).collect();
    pick(rng, &others)
}

fn free_bytes(world: &World, host: &str) -> Result<u64> {
    let script = "df -B1 --output=avail /var/lib/swarm | tail -n 1";
    Ok(world.sh(host, script)?.trim().parse()?)
}

/// Fills a host's disk with [`BALLAST`] until `bytes` are free.
fn leave_free(world: &World, host: &str, bytes: u64) -> Result<()> {
    let size = free_bytes(world, host)?.saturating_sub(bytes);
    world
        .sh(host, &format!("fallocate -l {size} {BALLAST}"))
        .map(drop)
}

/// Starts `swarmd` if it has exited, as systemd does.
fn supervise(world: &mut World, host: &str) -> Result<()> {
    match world.cluster.swarmd(host) {
        Ok(_) => Ok(()),
        Err(_) => world.cluster.start(host),
    }
}

pub(super) fn move_volume(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let store = pick(rng, &Service::UNREPLICATED);
    let source = world.container(store)?.host;
    let target = pick_other_host(rng, source);
    world.swarm(format_args!("volume move --from {source} {store} {target}"))?;
    ensure!(
        on_host(world, target)?
            .iter()
            .any(|container| container.service == store),
        "the move has succeeded, but {store} does not run on {target}"
    );
    world.sh(source, PRUNE)?;
    Ok(Allowed::replacing(&[store]))
}

/// Moves the database to a disk that it would fill almost completely, which must be refused.
pub(super) fn move_to_full_disk(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let source = world.container(Service::Db)?.host;
    let target = pick_other_host(rng, source);
    world.sh(target, PRUNE)?;
    let size = world.sh(source, "du -sB1 /var/lib/swarm/volumes/shop_db | cut -f 1")?;
    leave_free(world, target, size.trim().parse::<u64>()? + 16 * MIB)?;
    let error = world.swarm_fails(
        format_args!("volume move --from {source} shop_db {target}"),
        "free",
    )?;
    ensure!(
        !error.contains("No space left on device"),
        "the move has filled the disk: {error}"
    );
    world.sh(target, &format!("rm {BALLAST}"))?;
    Ok(Allowed::default())
}

/// Pushes an image whose second copy would take almost all the space that the stores have left.
pub(super) fn push_to_full_disks(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    let build = format!(
        "cd {}; rm -rf big; head -c 20M /dev/urandom >noise
        umoci init --layout big; umoci new --image big:1; umoci insert --image big:1 noise /noise
        tar -C big -cf big.tar .",
        world.path("").display()
    );
    world.sh(CONSOLE, &build)?;
    for host in &HOSTS[1..] {
        leave_free(world, host, 52 * MIB)?;
    }
    world.swarm("image push --tag big:1 big.tar")?;
    for host in &HOSTS[1..] {
        let free = free_bytes(world, host)? / MIB;
        ensure!(free > 24, "the push has left {free} MiB free on {host}");
        world.sh(host, &format!("rm {BALLAST}"))?;
    }
    world.swarm("image rm big:1")?;
    Ok(Allowed::default())
}

/// Lets a task fill its host's disk. The operator must be able to find it and to remove it.
pub(super) fn full_disk(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let host = world.pick_host(rng)?;
    let free = free_bytes(world, host)?;
    world.swarm(format_args!(
        "service create -d --name hog --constraint node.hostname=={host} --stop-grace-period 1s busybox \
        sh -c 'sleep 1; fallocate -l {} /big; while :; do cat /dev/zero >>/log; sleep 1; done 2>/dev/null'",
        free.saturating_sub(32 * MIB)
    ))?;
    wait_until(WAIT_TIMEOUT, "the disk is full", || {
        Ok((free_bytes(world, host)? < MIB).then_some(()))
    })?;
    if rng.random() && world.cluster.swarmd(host).is_ok() {
        log(format_args!("restart swarmd on {host}"));
        world.cluster.stop(host)?;
    }
    for (on, script) in [
        (host, "swarm ps | grep hog"),
        (
            CONSOLE,
            "swarm status --format json | jq '.Findings[] | select(.Code == \"disk-full\")' | grep hog",
        ),
        (CONSOLE, "swarm service rm hog"),
    ] {
        wait_until(WAIT_TIMEOUT, script, || {
            supervise(world, host)?;
            world.sh(on, script).map(Some)
        })?;
    }
    wait_until(WAIT_TIMEOUT, "the task's space is free", || {
        let is_free = free_bytes(world, host)? > free / 2;
        supervise(world, host)?;
        Ok(is_free.then_some(()))
    })?;
    Ok(Allowed::fault().and_off(&[host]).and_crash_recovery())
}

/// Fails a write-back on the disk of a store. Its running task must still be able to sync a file,
/// and a new task must start there.
pub(super) fn failed_writeback(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let store = world.container(pick(rng, &Service::UNREPLICATED))?;
    let host = store.host;
    log(format_args!("fail a write-back on {host}"));
    world.cluster.fail_writeback(host)?;
    let file = format!("/proc/{}/root/synced", store.pid);
    world.sh(host, &format!("echo data | dd of={file} conv=fsync"))?;
    world.swarm(format_args!(
        "service create --name after-error --mode replicated-job --restart-condition none \
        --constraint node.hostname=={host} busybox true"
    ))?;
    world.swarm("service rm after-error")?;
    Ok(Allowed::default())
}

/// Boots a host whose disk is mounted after `swarmd` has started. The operator takes it for a new
/// host and runs `init` or `join`, which must fail, and then restarts `swarmd`.
pub(super) fn late_mount(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let host = pick(rng, &HOSTS);
    let command = if rng.random() {
        format!("swarm init --advertise-addr {}", world.cluster.addr(host)?)
    } else {
        world.swarm("join-token worker | grep SWMTKN")?
    };
    log(format_args!("mount the disk of {host} late"));
    world.cluster.power_off(host)?;
    world.cluster.power_on_with_late_disk(host)?;
    ensure!(
        world.sh(host, &command).is_err(),
        "{} has succeeded on the disk of a member",
        command.trim()
    );
    // It may have noticed the mount and exited. If it still runs, starting it fails.
    let _ = world.cluster.stop(host);
    world.cluster.start(host)?;
    Ok(Allowed::fault().and_off(&[host]).and_crash_recovery())
}

/// Boots a snapshot of a host beside the original. Only `swarm status` may notice.
pub(super) fn clone(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let host = world.pick_host(rng)?;
    log(format_args!("clone {host}"));
    world.sh(host, "fstrim /var/lib/swarm")?;
    let clone = world.cluster.add_clone(host)?;
    // The snapshot has stalled the disk.
    world.check(&Allowed::fault())?;
    world.cluster.start(&clone)?;
    let (original, copy) = (world.cluster.addr(host)?, world.cluster.addr(&clone)?);
    let script = format!(
        "swarm status --format json | jq -c '.Findings[]' | grep -wF {original} | grep -wF {copy}"
    );
    world
        .wait_sh(CONSOLE, &script)
        .context("the status does not name the clone")?;
    world.check(&Allowed::default())?;
    let running = world.sh(&clone, "swarm ps -q")?;
    ensure!(running.is_empty(), "the clone runs {running}");
    world.cluster.remove_clone(&clone)?;
    Ok(Allowed::default())
}

/// Backs up a database while the backup command of another service on its host hangs.
pub(super) fn backup(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let store = pick(rng, &Service::UNREPLICATED);
    let host = world.container(store)?.host;
    world.swarm(format_args!(
        "service create -d --name slow --constraint node.hostname=={host} --mount src=slow-{host},dst=/data \
        --label 'swarm.backup.before=mkfifo /hold; cat /hold' --stop-signal KILL busybox sleep 9999"
    ))?;
    world.cluster.wait_running(CONSOLE, "slow", 1)?;
    let cluster = &world.cluster;
    let mut slow = cluster.command(host, "sh")?;
    let script = format!(
        "SWARM_PASSPHRASE=sesame swarm volume backup --node self slow-{host} >/dev/null 2>&1"
    );
    let mut slow = slow.args(["-c", &script]).spawn()?;
    world.wait_sh(CONSOLE, "swarm exec slow.1 test -p /hold")?;
    world.swarm(format_args!(
        "volume backup --node {host} {store} -o volume.backup"
    ))?;
    world.sh(CONSOLE, "swarm exec slow.1 sh -c 'echo >/hold'")?;
    ensure!(slow.wait()?.success(), "the slow backup has failed");
    world.swarm("service rm slow")?;
    Ok(Allowed::default())
}

/// Takes a database back to a backup, which must have every write that was acknowledged before it.
pub(super) fn restore_volume(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let store = pick(rng, &Service::UNREPLICATED);
    let (host, begin) = (world.container(store)?.host, Instant::now());
    world.swarm(format_args!(
        "volume backup --node {host} {store} -o volume.backup"
    ))?;
    world.swarm(format_args!("service scale {store}=0"))?;
    world.wait_sh(host, &format!("! swarm ps | grep {store}"))?;
    world.swarm(format_args!(
        "volume restore --replace --node {host} {store} volume.backup"
    ))?;
    world.reverted = Some((vec![store], begin..Instant::now()));
    world.ignore_status();
    world.swarm(format_args!("service scale {store}=1"))?;
    world.sh(host, PRUNE)?;
    Ok(Allowed::replacing(&[store]).and_crash_recovery())
}
