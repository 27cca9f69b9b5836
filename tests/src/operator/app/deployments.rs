//! Deploys a release as `docs/ci.md` recommends, and compares what is reported with what is served.

use std::fs::{self, File};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{host_dir, tail, wait_until};

use super::containers::Service;
use super::releases::{Kind, Release, Victim};
use super::verdict::{Allowed, Version, judge_transition};
use super::world::{World, log};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{CONSOLE, HOSTS};

/// Time for a deployment and its rollback.
const END_TIMEOUT: Duration = Duration::from_secs(120);
/// The output of the last `swarm deploy`, in the site's directory.
const OUTPUT: &str = "deploy.log";

/// Deploys a release, and judges the deployment.
pub(super) fn perform(world: &mut World, release: &Release) -> Result<()> {
    deploy(world, release).with_context(|| diagnosis(world))
}

fn deploy(world: &mut World, release: &Release) -> Result<()> {
    // The CLI's own manager stays up, so the CLI can always learn the outcome.
    let leader = world.cluster.leader(CONSOLE)?;
    let follower = world.managers().iter().copied().find(|it| *it != leader);
    let host = follower.unwrap_or(CONSOLE);
    let kill = release
        .kill
        .filter(|it| it.0 == Victim::Cli || follower.is_some());
    let number = last_number(world, host)? + 1;
    let old = world.version;
    let new = Version {
        release: if release.is_config_only {
            old.release
        } else {
            old.release + number
        },
        banner: old.banner + number,
    };
    log(format_args!(
        "deployment {number} on {host}, from {old} to {new}"
    ));
    let serves_from = release
        .kind
        .serves_after()
        .map(|delay| Instant::now() + delay);
    let began = SystemTime::now();
    let mut cli = start_cli(world, host, release.kind, new)?;

    if let Some((victim, delay)) = kill {
        wait_until(WAIT_TIMEOUT, "the deployment is recorded", || {
            outcome(world, host, number).map(Some)
        })?;
        std::thread::sleep(delay);
        let state = outcome(world, host, number)?;
        log(format_args!(
            "killing {victim:?} while the outcome is {state:?}"
        ));
        match victim {
            Victim::Cli => cli.kill()?,
            Victim::Leader => replace_leader(world, &leader, host)?,
        }
    }

    let (code, expected, served) = match serves_from {
        Some(_) => (0, "succeeded", new),
        None => (1, "rolled back", old),
    };
    let status = wait_until(END_TIMEOUT, "the CLI has ended", || Ok(cli.try_wait()?))?;
    if status.code().is_none() && matches!(kill, Some((Victim::Cli, _))) {
        wait_until(END_TIMEOUT, "the deployment has ended", || {
            let state = outcome(world, host, number)?;
            Ok((!matches!(state.as_str(), "running" | "rolling back")).then_some(()))
        })?;
    } else {
        ensure!(
            status.code() == Some(code),
            "the CLI has ended with {status}, not {code}"
        );
    }
    let recorded = outcome(world, host, number)?;
    ensure!(
        recorded == expected,
        "the outcome is {recorded:?}, not {expected:?}"
    );

    judge_transition(&world.clients.peek(), old, new, serves_from)?;
    world.version = served;
    match serves_from {
        Some(_) => world.deployments.good.push(began..SystemTime::now()),
        None => world.deployments.broken.push(number),
    }
    world.check(&Allowed::replacing(&[Service::Web]))?;
    world.ensure_migrated()?;
    ensure_config_is_stored(world)
}

fn start_cli(world: &World, host: &str, kind: Kind, version: Version) -> Result<Child> {
    let overrides = world.path("overrides.yaml");
    fs::write(&overrides, format!("{:#}", kind.overrides()))?;
    let output = File::create(world.path(OUTPUT))?;
    let mut command = world.cluster.command(host, "swarm")?;
    command.arg("deploy");
    for file in [world.path("compose.yaml"), overrides] {
        command.arg("-c").arg(file);
    }
    command
        .args(kind.flags())
        .arg("shop")
        .env("RELEASE", version.release.to_string())
        .env("BANNER", version.banner.to_string())
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output);
    Ok(command.spawn()?)
}

/// Kills the leader's `swarmd`, and starts it again when the manager `via` knows its successor.
fn replace_leader(world: &mut World, leader: &str, via: &str) -> Result<()> {
    world.cluster.kill(leader)?;
    wait_until(WAIT_TIMEOUT, "another manager leads", || {
        Ok((world.cluster.leader(via)? != leader).then_some(()))
    })?;
    world.cluster.start(leader)
}

/// Returns a line "NUMBER OUTCOME" for each deployment, newest first.
fn history(world: &World, host: &str) -> Result<String> {
    world.wait_sh(
        host,
        "swarm stack history --format '{{.Deployment}} {{.Outcome}}' shop",
    )
}

fn last_number(world: &World, host: &str) -> Result<u64> {
    let history = history(world, host)?;
    let (number, _) = history.split_once(' ').context("the history is empty")?;
    Ok(number.parse()?)
}

fn outcome(world: &World, host: &str, number: u64) -> Result<String> {
    let (history, prefix) = (history(world, host)?, format!("{number} "));
    let found = history.lines().find_map(|line| line.strip_prefix(&prefix));
    found
        .map(str::to_owned)
        .with_context(|| format!("deployment {number} is not recorded"))
}

/// Fails unless the next task would get the config that is served. Running tasks do not reread it.
fn ensure_config_is_stored(world: &World) -> Result<()> {
    let stored = world.sh(CONSOLE, "swarm config inspect --pretty shop_settings")?;
    let served = world.version;
    ensure!(
        stored.contains(&format!(r#""banner": "{}""#, served.banner)),
        "{served} serves, but the config is:\n{stored}"
    );
    Ok(())
}

/// Describes the last deployment, for the report of a failure.
fn diagnosis(world: &World) -> String {
    let script =
        "exec 2>&1; for command in 'stack history shop' 'service inspect --pretty shop_web' \
            'service logs -t --since 3m shop_migrate' 'service logs -t --since 3m shop_web'; do
            echo \"--- $command\"; timeout 10 swarm $command | tail -n 60
        done";
    let mut text = format!("\n--- swarm deploy\n{}\n", tail(&world.path(OUTPUT), 60));
    text += &world
        .cluster
        .host_sh(CONSOLE, script)
        .unwrap_or_else(|error| format!("{error:#}"));
    for host in HOSTS {
        let lines = tail(&host_dir(host).join("swarmd.log"), 30);
        text += &format!("--- swarmd of {host}\n{lines}\n");
    }
    text + "--- violation"
}
