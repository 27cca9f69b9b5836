//! Runs the application across three regions and two homes, with bulk transfers and no fault.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use swarm_lab::{LabConfig, Link, Nat};

use super::changes;
use super::containers::Service::Etcd;
use super::verdict::Allowed;
use super::world::{World, log};
use crate::capture::Capture;
use crate::false_alarms::Logs;
use crate::operator::site::CONSOLE;

/// Text of the requests to the application and to each store.
const CLEARTEXT: [&str; 4] = [
    "POST /db/",
    "INSERT INTO orders",
    "SADD orders",
    "/v3/kv/put",
];
const HOMES: [(&str, Nat); 2] = [("h4", Nat::Cone), ("h5", Nat::Symmetric)];
const HOME_LINK: Link = Link {
    delay: Duration::from_millis(20),
    jitter: Duration::from_millis(5),
    mbit: Some(20),
};

/// Starts three managers that are 80, 150 and 250 ms apart, and two workers behind NAT.
pub(super) fn start() -> Result<World> {
    let regions = [("h2", Link::delayed(80)), ("h3", Link::delayed(150))];
    let links = regions
        .into_iter()
        .chain(HOMES.map(|(host, _)| (host, HOME_LINK)));
    let world = World::start(&LabConfig {
        public: true,
        nat: HOMES.map(|(host, nat)| (host.to_owned(), nat)).into(),
        links: links.map(|(host, link)| (host.to_owned(), link)).collect(),
        ..LabConfig::new(5, 3)?
    })?;
    world
        .cluster
        .set_distance("h2", "h3", Duration::from_millis(20))?;
    Ok(world)
}

/// Pushes, moves and deploys in turn until `duration` is over. Returns the number of rounds.
pub(super) fn operate(world: &mut World, duration: Duration, rng: &mut StdRng) -> Result<usize> {
    let logs = Logs::from_now(&world.cluster);
    world.install().context("the first deployment")?;
    let capture = Capture::start(&world.cluster, &CLEARTEXT)?;
    let (begin, mut rounds) = (Instant::now(), 0);
    while rounds == 0 || begin.elapsed() < duration {
        for operation in [push_image, move_volume, changes::deploy] {
            let allowed = operation(world, rng)?;
            world.check(&allowed)?;
            let (elections, downs) = (logs.elections(), logs.downs());
            ensure!(
                elections + downs == 0,
                "{elections} elections, {downs} nodes marked Down"
            );
        }
        rounds += 1;
    }
    log(world.swarm("net check")?);
    let found = capture.finish(&world.cluster)?;
    ensure!(found.is_empty(), "cleartext on the switch: {found:?}");
    Ok(rounds)
}

/// Pushes a new image and runs it everywhere, which fills both home links.
fn push_image(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    world.sh(CONSOLE, &crate::cluster::noise_image(&world.path(""), 30))?;
    world.swarm("image push --tag noise:1 noise.tar")?;
    world.swarm("service create --name pull --mode global-job noise:1 true")?;
    world.swarm("service rm pull")?;
    Ok(Allowed::default())
}

/// Moves a member of etcd, to a home if one has none. The other members go on serving.
fn move_volume(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    let has_member = |host: &str| {
        world
            .containers
            .iter()
            .any(|it| it.service == Etcd && it.host == host)
    };
    let target = world.hosts.iter().rfind(|host| !has_member(host));
    let (source, target) = (world.container(Etcd)?.host, target.context("a free host")?);
    world.swarm(format_args!("volume move --from {source} {Etcd}1 {target}"))?;
    world.sh(source, "swarm volume prune --all --force")?;
    Ok(Allowed::replacing(&[Etcd]))
}
