//! Operations that interrupt `swarmd`, a container or a host.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::wait_until;
use swarm_proto::defaults::{
    HEARTBEAT, RESTART_DELAY, SESSION_BACKOFF_MAX, SESSION_PROBE_INTERVAL, SESSION_PROBE_TIMEOUT,
    STOP_GRACE,
};

use super::containers::{Container, Service, on_host};
use super::notifications;
use super::verdict::Allowed;
use super::world::{World, log};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{CONSOLE, HOSTS};
use crate::operator::steps::pick;

/// Draws the length of an outage: within a second of a timeout, or rarely anything up to 70 s.
fn pick_length(rng: &mut StdRng) -> Duration {
    let down = HEARTBEAT * 3;
    let probe = SESSION_PROBE_INTERVAL + SESSION_PROBE_TIMEOUT;
    let short = [
        HEARTBEAT,
        SESSION_PROBE_TIMEOUT,
        down,
        down,
        probe,
        RESTART_DELAY,
    ];
    let long = [
        down + probe,
        SESSION_BACKOFF_MAX,
        STOP_GRACE,
        down + SESSION_BACKOFF_MAX,
        down + STOP_GRACE,
    ];
    let timeout = match rng.random_range(0..100) {
        0..55 => pick(rng, &short),
        55..95 => pick(rng, &long),
        // The time for which managers await a node.
        95..98 => Duration::from_secs(30),
        _ => Duration::from_secs(rng.random_range(14..70)),
    };
    (timeout + Duration::from_millis(rng.random_range(0..2000)))
        .saturating_sub(Duration::from_secs(1))
}

/// How a node becomes unreachable while its containers run.
#[derive(Clone, Copy, Debug)]
enum Outage {
    Stop,
    Kill,
    Pause,
    Cut,
}

impl Outage {
    const ALL: [Self; 4] = [Self::Stop, Self::Kill, Self::Pause, Self::Cut];

    fn begin(self, world: &mut World, hosts: &[&str]) -> Result<()> {
        hosts.iter().try_for_each(|host| match self {
            Self::Stop => world.cluster.stop(host),
            Self::Kill => world.cluster.kill(host),
            Self::Pause => world.cluster.pause(host),
            Self::Cut => world.isolate(host),
        })
    }

    fn end(self, world: &mut World, hosts: &[&str]) -> Result<()> {
        hosts.iter().try_for_each(|host| match self {
            Self::Stop | Self::Kill => world.cluster.start(host),
            Self::Pause => world.cluster.resume(host),
            Self::Cut => world.cluster.heal(),
        })
    }

    fn hold(self, world: &mut World, hosts: &[&str], length: Duration) -> Result<()> {
        log(format_args!("{self:?} {hosts:?} for {length:.1?}"));
        self.begin(world, hosts)?;
        sleep(length);
        self.end(world, hosts)
    }
}

/// Restarts `swarmd`, at once or as slowly as a package upgrade does.
pub(super) fn restart_swarmd(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let host = world.pick_host(rng)?;
    Outage::Stop.hold(world, &[host], HEARTBEAT * pick(rng, &[0, 0, 2, 4]))?;
    Ok(Allowed::default())
}

/// Upgrades all nodes to a build that differs only in its digest.
pub(super) fn upgrade(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let dir = world.path("build");
    let dir = dir.display();
    let mark: u64 = rng.random();
    world.sh(
        CONSOLE,
        &format!(
            "mkdir -p {dir}; cp $(command -v swarmd) $(command -v swarm-shim) {dir}; echo {mark} >>{dir}/swarmd"
        ),
    )?;
    world.swarm(format!("upgrade --timeout 2m --binary {dir}/swarmd"))?;
    Ok(Allowed::default())
}

/// Makes a node unreachable, sometimes again just after its return.
pub(super) fn of_node(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let host = world.pick_host(rng)?;
    loop {
        pick(rng, &Outage::ALL).hold(world, &[host], pick_length(rng))?;
        if rng.random_bool(0.85) {
            return Ok(Allowed::fault());
        }
        sleep(Duration::from_millis(rng.random_range(0..2000)));
    }
}

/// Makes the leader, a majority or all of the managers unreachable.
pub(super) fn of_managers(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let (leader, all) = (world.cluster.leader(CONSOLE)?, world.managers());
    let leader = [leader.as_str()];
    let hosts = pick(rng, &[&leader, &all[all.len() / 2..], all]);
    pick(rng, &Outage::ALL).hold(world, hosts, pick_length(rng))?;
    Ok(Allowed::fault())
}

/// Makes a node or a majority of the managers unreachable for so long that the operator is notified.
pub(super) fn long(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let managers = world.managers();
    let mut choices: Vec<Vec<&str>> = HOSTS[1..].iter().map(|host| vec![*host]).collect();
    if managers.len() > 1 {
        choices.extend([vec![CONSOLE], managers[1..].to_vec()]);
    }
    let hosts = choices.swap_remove(rng.random_range(0..choices.len()));
    // A manager that is cut off but still reaches the webhook rightly reports its own view as well.
    let outage = if managers.contains(&hosts[0]) {
        pick(rng, &[Outage::Kill, Outage::Pause])
    } else {
        pick(rng, &[Outage::Kill, Outage::Pause, Outage::Cut])
    };
    notifications::subscribe(world)?;
    let earlier = world.receiver.messages().len();
    let length = Duration::from_secs(rng.random_range(91..100));
    outage.hold(world, &hosts, length)?;
    notifications::judge_outage(world, earlier)?;
    Ok(Allowed::fault())
}

/// Restarts an autolocked manager, and unlocks it later.
pub(super) fn autolock(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let (host, length) = (pick(rng, world.managers()), pick_length(rng));
    world.swarm("cluster update --autolock")?;
    let key = world.swarm("unlock-key -q")?;
    // A manager locks its key in the background.
    world.check(&Allowed::default())?;
    Outage::Stop.hold(world, &[host], Duration::ZERO)?;
    log(format_args!("unlock after {length:.1?}"));
    sleep(length);
    world.sh(host, &format!("echo {} | swarm unlock", key.trim()))?;
    world.wait_sh(CONSOLE, "swarm cluster update --autolock=false")?;
    Ok(Allowed::fault())
}

/// Draws a container that is not on one of the hosts `except`.
fn pick_container(world: &World, rng: &mut StdRng, except: &[&str]) -> Container {
    let candidates = world
        .containers
        .iter()
        .filter(|container| !except.contains(&container.host));
    let container = pick(rng, &candidates.collect::<Vec<_>>());
    log(format_args!(
        "crash {} on {}",
        container.name, container.host
    ));
    container.clone()
}

pub(super) fn crash(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let container = pick_container(world, rng, &[]);
    container.crash()?;
    Ok(Allowed::fault()
        .and_restarted(&[container.service])
        .and_crash_recovery())
}

/// Crashes a container while there is no leader. It must serve again before the managers return.
pub(super) fn crash_without_manager(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let old = pick_container(world, rng, &[CONSOLE]);
    let mut managers = world.managers().to_vec();
    managers.retain(|host| *host != old.host);
    let outage = pick(rng, &[Outage::Stop, Outage::Kill, Outage::Pause]);
    let delay = HEARTBEAT * pick(rng, &[0, 1, 5]);
    log(format_args!("{delay:?} after {outage:?} {managers:?}"));
    outage.begin(world, &managers)?;
    sleep(delay);
    old.crash()?;
    wait_until(WAIT_TIMEOUT, "the node has restarted the container", || {
        let mut containers = on_host(world, old.host)?.into_iter();
        Ok(containers
            .find(|new| new.service == old.service && new.pid != old.pid && new.is_healthy))
    })?;
    let restarted = Instant::now();
    wait_until(
        WAIT_TIMEOUT,
        "all clients are served without a manager",
        || world.clients.ensure_served(restarted).map(Some),
    )?;
    outage.end(world, &managers)?;
    Ok(Allowed::fault()
        .and_restarted(&[old.service])
        .and_crash_recovery())
}

/// Cuts the power of one host, or of all.
pub(super) fn power_cut(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let (mut hosts, length) = (vec![world.pick_host(rng)?], pick_length(rng));
    if rng.random_bool(0.15) {
        hosts = HOSTS.into();
        hosts.rotate_left(rng.random_range(0..HOSTS.len()));
    }
    log(format_args!("cut the power of {hosts:?} for {length:.1?}"));
    hosts
        .iter()
        .try_for_each(|host| world.cluster.power_off(host))?;
    sleep(length);
    hosts
        .iter()
        .try_for_each(|host| world.cluster.power_on(host))?;
    Ok(Allowed::fault().and_off(&hosts).and_crash_recovery())
}

/// Reboots a host. That is a planned change, in which PostgreSQL shuts down cleanly.
pub(super) fn reboot(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let host = world.pick_host(rng)?;
    reboot_host(world, host, pick_length(rng))
}

fn reboot_host(world: &mut World, host: &'static str, length: Duration) -> Result<Allowed> {
    log(format_args!("reboot {host}, off for {length:.1?}"));
    world.cluster.shut_down(host)?;
    sleep(length);
    world.cluster.power_on(host)?;
    let mut stores = Service::UNREPLICATED.to_vec();
    stores.retain(|&store| {
        world
            .container(store)
            .is_ok_and(|container| container.host == host)
    });
    Ok(Allowed::replacing(&stores).and_off(&[host]))
}

/// Reboots the host of a job, and of a service that restarts only after a failure. Both exit with
/// status 0 when they are stopped, and both must run again.
pub(super) fn reboot_during_job(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let (host, dir) = (pick(rng, &HOSTS), world.path("starts"));
    fs::create_dir(&dir)?;
    for (name, mode) in [("report", "replicated-job"), ("mailer", "replicated")] {
        world.swarm(format_args!(
            "service create -d --name {name} --mode {mode} --constraint node.hostname=={host} \
            --restart-condition on-failure --restart-delay 1s --mount type=bind,src=$PWD/starts,dst=/starts \
            busybox sh -c 'trap \"exit 0\" TERM; echo >>/starts/{name}; sleep 9999 & wait'"
        ))?;
    }
    let wait_starts = |count| {
        wait_until(
            WAIT_TIMEOUT,
            &format!("the job and the service have started {count} times"),
            || {
                let starts = |name| fs::read(dir.join(name)).map(|lines| lines.len());
                Ok((starts("report")? == count && starts("mailer")? == count).then_some(()))
            },
        )
    };
    wait_starts(1)?;
    let allowed = reboot_host(world, host, pick_length(rng))?;
    wait_starts(2)?;
    let progress = world.swarm("service ls --filter name=report --format '{{.Replicas}}'")?;
    ensure!(
        progress.contains("0/1 completed"),
        "the interrupted job shows {progress}"
    );
    world.swarm("service rm report mailer")?;
    fs::remove_dir_all(dir)?;
    Ok(allowed)
}
