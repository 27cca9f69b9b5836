//! `swarm import`: moves services and their data from a Docker Swarm on the same hosts.
//!
//! `snapshot` reads both systems, `selection` groups the services, and `plan` turns each group into
//! a `batch`, without I/O. `execute` carries a batch out, and `revert` undoes it. The nodes do the
//! copying, and relay all requests to Docker.

mod anonymous;
mod batch;
mod copy;
mod deploy;
mod docker;
mod execute;
mod handover;
mod hosts;
mod interrupt;
mod model;
mod mounts;
mod options;
mod plan;
mod report;
mod revert;
mod secrets;
mod selection;
mod snapshot;
mod source;

use std::collections::BTreeSet;

use self::batch::Batch;
use self::docker::Docker;
use self::execute::Run;
use self::interrupt::Interrupts;
pub use self::options::Import;
use self::report::{WRITES_ARE_LOST, say, section};
use self::revert::Revert;
use self::selection::Group;
use self::snapshot::{SECRET_READER, Snapshot};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;

pub async fn run(flags: Import, daemon: &Daemon) -> Result {
    let place = &snapshot::find_manager(daemon, &flags.from).await?;
    let docker = Docker { daemon, place };
    let mut snapshot = Snapshot::read(docker, &flags).await?;
    let groups = selection::groups(&snapshot, &flags)?;
    if flags.revert {
        return revert(docker, &snapshot, &groups, &flags).await;
    }
    let names = groups.iter().flat_map(|it| it.services.clone()).collect();
    (snapshot.resolve_images(daemon, &names, flags.with_registry_auth)).await;
    let is_json = flags.format.is_json(flags.dry_run);
    let mut batches = Vec::new();
    for group in &groups {
        let batch = checked_plan(daemon, &snapshot, group, &flags).await;
        if !is_json {
            output::lines(report::lines(&batch))?;
        }
        batches.push(batch);
    }
    let left_behind = plan::left_behind(&snapshot, &flags);
    if is_json {
        return output::json(&report::as_json(&batches, &left_behind));
    }
    output::lines(section("Stays in Docker", &left_behind))?;
    if flags.dry_run {
        return output::line(WRITES_ARE_LOST);
    }
    let is_due = |batch: &Batch| batch.problems.is_empty() && !batch.is_empty();
    let approved = approve(batches.iter().filter(|it| is_due(it)), &flags)?;
    let mut interrupts = Interrupts::catch()?;
    secrets::clean_up(docker, &snapshot.hosts).await?;
    for (group, _) in groups.iter().zip(&batches).filter(|(_, it)| is_due(it)) {
        // Earlier batches have created shared objects, and Docker's tasks may have moved.
        snapshot = Snapshot {
            pullable: snapshot.pullable,
            ..interrupts.allow(Snapshot::read(docker, &flags)).await?
        };
        let planning = async { Ok(checked_plan(daemon, &snapshot, group, &flags).await) };
        let batch = &interrupts.allow(planning).await?;
        refusals([batch])?;
        if batch
            .secrets
            .iter()
            .any(|(_, it)| !approved.contains(it.name()))
        {
            return Err(format!("the secrets of {} have changed; try again", batch.title).into());
        }
        let (snapshot, interrupts) = (&snapshot, &mut interrupts);
        if !batch.is_empty() {
            Run {
                docker,
                snapshot,
                batch,
                interrupts,
            }
            .execute()
            .await?;
        }
    }
    refusals(&batches)?;
    if batches.iter().all(Batch::is_empty) {
        say("Nothing to import.");
    }
    Ok(())
}

async fn checked_plan(
    daemon: &Daemon,
    snapshot: &Snapshot,
    group: &Group,
    flags: &Import,
) -> Batch {
    let mut batch = plan::batch(snapshot, group, flags);
    deploy::check(daemon, &snapshot.here.nodes, &mut batch).await;
    batch
}

/// Fails if any of the batches has problems.
fn refusals<'a>(batches: impl IntoIterator<Item = &'a Batch>) -> Result {
    let lines = batches.into_iter().flat_map(|batch| {
        (batch.problems.iter()).map(|why| format!("cannot import {}: {why}", batch.title))
    });
    match Vec::from_iter(lines) {
        lines if lines.is_empty() => Ok(()),
        lines => Err(Failure::Lines(lines)),
    }
}

/// Gets the user's consent to the batches. Returns the names of the secrets that may be read.
fn approve<'a>(
    batches: impl Iterator<Item = &'a Batch> + Clone,
    flags: &Import,
) -> Result<BTreeSet<String>> {
    let secrets = batches.clone().flat_map(|batch| &batch.secrets);
    let secrets: BTreeSet<String> = secrets.map(|(_, spec)| spec.name().to_owned()).collect();
    if batches.clone().next().is_some() {
        confirm(
            flags,
            &format!("Each service is down while it moves. {WRITES_ARE_LOST}"),
        )?;
    }
    if !secrets.is_empty() {
        let list = Vec::from_iter(secrets.iter().cloned()).join(", ");
        let what = format!(
            "the one-off Docker service {SECRET_READER}, which mounts these secrets: {list}"
        );
        confirm(
            flags,
            &format!("Docker does not reveal secrets, so the import starts {what}."),
        )?;
    }
    Ok(secrets)
}

/// Fails unless the user agrees. The end of standard input is a refusal.
fn confirm(flags: &Import, warning: &str) -> Result {
    match flags.yes || output::confirmed(warning)? {
        true => Ok(()),
        false => Err("cancelled; nothing was changed. To skip the question, use --yes".into()),
    }
}

async fn revert(
    docker: Docker<'_>,
    snapshot: &Snapshot,
    groups: &[Group],
    flags: &Import,
) -> Result {
    if flags.takes_all() && !flags.yes && !flags.dry_run {
        return Err("name the stacks or services to revert, or revert all with --yes".into());
    }
    let revert = Revert::plan(snapshot, groups);
    if flags.format.is_json(flags.dry_run) {
        return output::json(&revert.as_json());
    }
    if revert.is_empty() {
        return output::line("Nothing to revert: no import has stopped these services in Docker.");
    }
    output::lines(revert.lines())?;
    if flags.dry_run {
        return Ok(());
    }
    revert.check()?;
    confirm(
        flags,
        "The services are down until Docker has started them.",
    )?;
    revert.execute(docker).await?;
    secrets::clean_up(docker, &snapshot.hosts).await
}
