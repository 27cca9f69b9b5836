//! Outages of a node's contact with the managers, in which its containers stay reachable.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::Lab;

use super::front::{Front, HEALTH_CHECK, UDP, with_front};
use super::world::World;
use crate::operator::site::CONSOLE;
use crate::operator::steps::pick;

const CUT: &str = "nft 'add table inet silence
    add chain inet silence in { type filter hook input priority 0; }
    add rule inet silence in iifname != lo tcp sport 2377 drop
    add rule inet silence in iifname != lo tcp dport 2377 drop'";

type Change = fn(&mut Lab, &str) -> Result<()>;

fn sh(lab: &Lab, host: &str, script: &str) -> Result<()> {
    let output = lab.run(host, &["sh", "-ec", script])?;
    ensure!(output.status.success(), "{script}: {output:?}");
    Ok(())
}

const OUTAGES: [(&str, Change, Change); 3] = [
    (
        "pause",
        |lab, host| lab.pause(host),
        |lab, host| lab.resume(host),
    ),
    ("kill", Lab::kill, Lab::start),
    (
        "cut from the managers",
        |lab, host| sh(lab, host, CUT),
        |lab, host| {
            sh(
                lab,
                host,
                "nft destroy table inet silence || nft delete table inet silence",
            )
        },
    ),
];

/// Starts a service with one replica on `host`, and returns the suffix of its name. If it is internal,
/// a proxy on the console has the published port.
fn deploy(front: &Front<'_>, rng: &mut StdRng, host: &str) -> Result<&'static str> {
    let name = &front.name;
    let start = format!("-e START={}", pick(rng, &[0, 5, 15]));
    let mut flags = start.clone();
    let has_check = rng.random();
    if has_check {
        flags += &format!(" {HEALTH_CHECK}");
    }
    match rng.random_range(0..5) {
        0 => {
            front.create("-back", &format!("--constraint node.hostname=={host}"))?;
            flags += &format!(" -e BACK={name}-back");
        }
        1 if !has_check => flags += &format!(" -e WORKS_ON={host}"),
        2 => {
            front.create_on(host, "-back", &flags)?;
            let pinned = format!("--constraint node.hostname=={CONSOLE}");
            front.create(
                "",
                &format!("{pinned} --publish target=80 -e BACK={name}-back"),
            )?;
            return Ok("-back");
        }
        3 => {
            front.create_on(host, "", &format!("{UDP} {start}"))?;
            return Ok("");
        }
        _ => {}
    }
    front.create_on(host, "", &format!("--publish target=80 {flags}"))?;
    Ok("")
}

/// Silences the node of a service's only replica for 1 to 60 s, while clients call it through every node.
pub(super) fn silence(world: &World, rng: &mut StdRng) -> Result<()> {
    with_front(world, rng, |front, rng| {
        let world = front.world;
        let host = pick(rng, &world.hosts()[1..]);
        let suffix = deploy(front, rng, host)?;
        let clients = front.clients(None)?;
        // The node reports the server's port within half a second.
        sleep(Duration::from_secs(1));
        let (what, begin, end) = pick(rng, &OUTAGES);
        let length = Duration::from_secs_f64(1.0 + 59.0 * rng.random::<f64>().powi(2));
        let reserved = world.reserve(host);
        world.lab(&format!("for {length:.0?}: {what}"), host, begin)?;
        sleep(length);
        world.lab("repair", host, end)?;
        drop(reserved);
        front.settle(host, suffix, 1)?;
        clients.judge(None)
    })
}
