//! Outages of a node's contact with the managers, in which its containers stay reachable.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use rand::Rng as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::violation::Rule;
use super::world::World;
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;
use crate::operator::steps::pick;
use crate::steady_load::SteadyLoad;

/// Serves a page after `$START` seconds. With `$BACK`, the page comes from that service.
const SERVER: &str = r#"hostname >host; sleep $START
[ -z "$BACK" ] || exec nc -ll -p 80 -e nc $BACK 80
exec httpd -f"#;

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

/// Starts a stateless service on `host`, and returns its published port.
fn deploy(world: &World, rng: &mut StdRng, name: &str, host: &str) -> Result<u16> {
    let create = format!(
        "swarm service create -q --init --network {name} --update-monitor 1s --constraint node.hostname=={host}"
    );
    let run = format!("busybox sh -c '{SERVER}'");
    let mut script = format!(
        "swarm network create -d overlay {name}
"
    );
    let (start, mut flags) = (pick(rng, &[0, 5, 15]), String::new());
    if rng.random_ratio(1, 3) {
        script += &format!(
            "{create} --name {name}-back -e START=0 {run}
"
        );
        flags += &format!(" -e BACK={name}-back");
    }
    if rng.random() {
        flags += " --health-tcp 80 --health-start-period 1m --health-start-interval 300ms";
    }
    script += &format!(
        "{create} --name {name} --publish target=80 -e START={start}{flags} {run}
        swarm service update -q --constraint-rm node.hostname=={host} {name}"
    );
    world.run(&script)?;
    let format = "'{{range .Endpoint.Ports}}{{.PublishedPort}}{{end}}'";
    let port = world.sh(
        CONSOLE,
        &format!("swarm service inspect -f {format} {name}"),
    )?;
    Ok(port.trim().parse()?)
}

/// Silences the node of a service's only replica for 1 to 60 s, while clients call it through every node.
pub(super) fn silence(world: &World, rng: &mut StdRng) -> Result<()> {
    let name = format!("front{}", rng.random::<u16>());
    let result = strike(world, rng, &name);
    let remove = format!(
        "for it in $(swarm service ls -q -f name={name}); do swarm service rm $it; done
        for it in $(swarm network ls -q -f name={name}); do swarm network rm $it; done"
    );
    result.and(world.insist(CONSOLE, &remove).map(drop))
}

fn strike(world: &World, rng: &mut StdRng, name: &str) -> Result<()> {
    let (host, lab) = (pick(rng, &world.hosts()[1..]), Lab::open()?);
    let port = deploy(world, rng, name, host)?;
    let mut clients = Vec::new();
    for entrance in world.hosts() {
        let addr = format!("{}:{port}", lab.addr(entrance)?);
        wait_until(WAIT_TIMEOUT, "the service answers", || {
            lab.in_switch(&format!("curl -sSf -m 2 {addr}/host"))
                .map(Some)
        })?;
        clients.push(addr.parse()?);
    }
    let start = |addr| {
        Ok(SteadyLoad::every(
            lab.switch_netns()?,
            addr,
            Duration::from_secs(10),
            Duration::from_millis(200),
        ))
    };
    let clients: Vec<_> = clients.into_iter().map(start).collect::<Result<_>>()?;
    let (what, begin, end) = pick(rng, &OUTAGES);
    let length = Duration::from_secs_f64(1.0 + 59.0 * rng.random::<f64>().powi(2));
    let reserved = world.reserve(host);
    world.lab(&format!("for {length:.0?}: {what}"), host, begin)?;
    sleep(length);
    world.lab("repair", host, end)?;
    drop(reserved);
    let live = format!(
        "swarm service ps --format '{{{{.CurrentState}}}}' {name} | grep -cvE 'Shutdown|Failed'"
    );
    world.insist(
        CONSOLE,
        &format!("swarm node ls | grep '{host} *Ready' && [ $({live}) = 1 ]"),
    )?;
    for (client, entrance) in clients.into_iter().zip(world.hosts()) {
        let requests = client.stop()?;
        let failed = requests.iter().filter(|it| it.backend.is_none()).count();
        if failed > 0 {
            let text = format!(
                "{failed} of {} requests through {entrance} have failed",
                requests.len()
            );
            return Err(Rule::Dropped.broken(text).into());
        }
    }
    Ok(())
}
