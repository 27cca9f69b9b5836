//! The loss of all hosts.

use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow};
use rand::rngs::StdRng;

use super::containers::Service;
use super::verdict::Allowed;
use super::world::{World, log};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{CONSOLE, HOSTS};
use crate::s3::{APPEND_ONLY, S3};

/// Backs up the cluster to S3, replaces all hosts, and restores it with one command.
pub(super) fn lose_cluster(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    let server = world
        .bucket
        .take()
        .map_or_else(|| S3::start(&world.cluster), Ok)?;
    let (access, begin) = (server.env(APPEND_ONLY), Instant::now());
    world.bucket = Some(server);
    log("swarm backup --volumes s3://backups/shop");
    world.sh(
        CONSOLE,
        &format!("{access}; swarm backup --volumes s3://backups/shop"),
    )?;
    log("replace all hosts; swarm restore s3://backups/shop");
    for host in HOSTS {
        world.cluster.power_off(host)?;
    }
    for host in HOSTS {
        world.cluster.replace_disk(host)?;
        world.cluster.power_on(host)?;
    }
    let addr = world.cluster.addr(CONSOLE)?;
    let restore = format!("{access}; swarm restore --advertise-addr {addr} s3://backups/shop");
    let site = &**world;
    thread::scope(|scope| {
        let restoring =
            thread::Builder::new().spawn_scoped(scope, || site.sh(CONSOLE, &restore))?;
        let joined = HOSTS[1..].iter().try_for_each(|host| {
            let join = site.wait_sh(CONSOLE, "swarm join-token worker | grep SWMTKN")?;
            site.sh(host, &join).map(drop)
        });
        let restored = restoring.join();
        let restored = restored.map_err(|_| anyhow!("the restore's thread has panicked"))?;
        restored.with_context(|| format!("the joins ended with {joined:?}"))?;
        joined
    })?;
    world.reverted = Some((Service::STORES.into(), begin..Instant::now()));
    world.cluster.wait_ready(WAIT_TIMEOUT)?;
    let findings =
        "swarm status --format json | jq -c '.Findings[] | select(.Severity != \"note\")'";
    world.wait_sh(CONSOLE, &format!("! {findings} | grep . >&2"))?;
    world.ignore_status();
    Ok(Allowed::fault().and_off(&HOSTS).and_crash_recovery())
}
