//! Events in which the managers must tell a task that serves from one that only seems to.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::Lab;

use super::front::{Front, HEALTH_CHECK, with_front};
use super::violation::Rule;
use super::world::World;
use crate::operator::site::CONSOLE;
use crate::operator::steps::pick;

/// The time for which a host that hangs may cost requests: 10 s, and a margin for a busy machine.
const HANG_COST_MAX: Duration = Duration::from_secs(14);

fn health_check(rng: &mut StdRng) -> &'static str {
    pick(rng, &["", HEALTH_CHECK])
}

/// Returns the IDs of the running tasks that are meant to run, except those on `left_out`.
fn running(front: &Front<'_>, left_out: &str) -> Result<Vec<String>> {
    let list = format!(
        "swarm service ps -f desired-state=running --format '{{{{.ID}}}} {{{{.Node}}}} {{{{.CurrentState}}}}' {}",
        front.name
    );
    let listing = front.world.insist(CONSOLE, &list)?;
    let tasks = listing
        .lines()
        .filter_map(|line| match Vec::from_iter(line.split(' '))[..] {
            [id, node, "Running", ..] if node != left_out => Some(id.to_owned()),
            _ => None,
        });
    Ok(tasks.collect())
}

/// Stops `swarmd` and a server on one host, whose kernel still answers. An unrelated service with a
/// health check shares the host and the network.
pub(super) fn hang(world: &World, rng: &mut StdRng) -> Result<()> {
    with_front(world, rng, |front, rng| {
        let (world, name) = (front.world, &front.name);
        let (host, replicas) = (pick(rng, &world.hosts()[1..]), pick(rng, &[1, 2]));
        front.create(
            "-other",
            &format!("--constraint node.hostname=={host} {HEALTH_CHECK}"),
        )?;
        front.create_on(
            host,
            "",
            &format!("--publish target=80 {}", health_check(rng)),
        )?;
        let task = running(front, "")?.join(" ");
        world.run(&format!("swarm service scale {name}={replicas}"))?;
        let clients = front.clients(Some(host))?;
        let reserved = world.reserve(host);
        world.run(&format!("swarm exec {task} killall -STOP httpd"))?;
        world.lab("pause", host, |lab, host| lab.pause(host))?;
        let began = Instant::now();
        sleep(HANG_COST_MAX + Duration::from_secs(4));
        let verdict = clients.judge(Some(began + HANG_COST_MAX));
        world.lab("repair", host, |lab, host| lab.resume(host))?;
        drop(reserved);
        verdict
    })
}

/// Reboots the host of a slow starter whose update settings have no order.
pub(super) fn planned_reboot(world: &World, rng: &mut StdRng) -> Result<()> {
    with_front(world, rng, |front, rng| {
        let world = front.world;
        let host = pick(rng, &world.hosts()[1..]);
        let settings = pick(rng, &["", "--update-failure-action rollback"]);
        let flags = format!(
            "--publish target=80 -e START=4 {settings} {}",
            health_check(rng)
        );
        front.create_on(host, "", &flags)?;
        let clients = front.clients(Some(host))?;
        let reserved = world.reserve(host);
        world.lab("shut down", host, Lab::shut_down)?;
        world.lab("repair", host, Lab::power_on)?;
        drop(reserved);
        front.settle(host, "", 1)?;
        clients.judge(None)
    })
}

/// Updates three replicas without a health check to a version that listens and then crashes.
pub(super) fn crashing_release(world: &World, rng: &mut StdRng) -> Result<()> {
    with_front(world, rng, |front, rng| {
        let order = pick(rng, &["stop-first", "start-first"]);
        front.create(
            "",
            &format!("--replicas 3 --publish target=80 --update-order {order}"),
        )?;
        let before = running(front, "")?;
        let update = format!(
            "swarm service update -q --env-add WORKS_ON=none {}",
            front.name
        );
        if front.world.run(&update).is_ok() {
            return Err(Rule::ExitStatus
                .broken("a crashing release has converged")
                .into());
        }
        let mut left = running(front, "")?;
        left.retain(|it| before.contains(it));
        if left.len() + 1 < before.len() {
            let text = format!("a crashing release has left {left:?} of {before:?}");
            return Err(Rule::Dropped.broken(text).into());
        }
        Ok(())
    })
}

/// Updates the three members of a quorum while the host of one is off.
pub(super) fn update_quorum(world: &World, rng: &mut StdRng) -> Result<()> {
    with_front(world, rng, |front, rng| {
        let (world, name) = (front.world, &front.name);
        let host = pick(rng, &world.hosts()[1..]);
        front.create("", &format!(
            "--replicas 3 --replicas-max-per-node 1 --constraint node.hostname!={CONSOLE} --update-monitor 1s \
            --hostname 'member{{{{.Task.Slot}}}}' -e 'MEMBERS=member1 member2 member3' -e START=2 \
            --publish target=80 --mount 'src={name}-{{{{.Task.Slot}}}},dst=/data' {}",
            health_check(rng)
        ))?;
        let before = running(front, "")?;
        let reserved = world.reserve(host);
        world.lab("power off", host, Lab::power_off)?;
        let clients = world
            .insist(CONSOLE, &format!("swarm node ls | grep '{host} *Down'"))
            .and_then(|_| front.clients(Some(host)));
        let update = world.run(&format!("swarm service update -d --force {name}"));
        sleep(Duration::from_secs(rng.random_range(4..10)));
        world.lab("repair", host, Lab::power_on)?;
        drop(reserved);
        let clients = clients?;
        update?;
        world.run(&format!("swarm service update -q {name}"))?;
        let after = running(front, "")?;
        ensure!(
            after.iter().all(|it| !before.contains(it)),
            "the update has not resumed"
        );
        clients.judge(None)
    })
}
