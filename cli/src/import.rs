//! `swarm import`: moves services and their data from a Docker Swarm on the same hosts.
//!
//! `snapshot` reads both systems, `selection` groups the services, and `plan` turns each group into
//! a `batch`, without I/O. `execute` carries a batch out, and `revert` undoes it. The nodes do the
//! copying, and relay all requests to Docker. `remains` lists what only Docker has.

mod anonymous;
mod batch;
mod check;
mod containers;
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
mod remains;
mod report;
mod revert;
mod secrets;
mod selection;
mod snapshot;
mod source;
mod versions;
mod way_back;

use std::collections::BTreeSet;

use swarm_proto::confirmation::outdated_message;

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
    if !flags.check {
        daemon.check_level().await?;
    }
    let place = &snapshot::find_manager(daemon, &flags.from).await?;
    let docker = Docker { daemon, place };
    let mut snapshot = Snapshot::read(docker, &flags).await?;
    if flags.check {
        return check::run(daemon, &snapshot).await;
    }
    let groups = selection::groups(&snapshot, &flags)?;
    if flags.revert {
        return revert(docker, &snapshot, &groups, &flags).await;
    }
    let names = groups.iter().flat_map(|it| it.services.clone()).collect();
    snapshot
        .resolve_images(daemon, &names, flags.with_registry_auth)
        .await?;
    let mut batches = Vec::new();
    for group in &groups {
        batches.push(checked_plan(daemon, &snapshot, group, &flags).await);
    }
    batch::check_space(&mut batches);
    let survey = check::survey_images(daemon, &snapshot).await;
    let left_behind = remains::after(&snapshot, &survey, &batches);
    if flags.format.is_json(flags.dry_run) {
        output::json(&report::as_json(&batches, &left_behind))?;
        return refusals(&batches);
    }
    output::lines(batches.iter().flat_map(report::lines))?;
    output::lines(section("Stays in Docker", &left_behind))?;
    if flags.dry_run {
        output::line(WRITES_ARE_LOST)?;
        return refusals(&batches);
    }
    let is_due = |batch: &Batch| batch.problems.is_empty() && !batch.is_empty();
    let mut session = Session {
        docker,
        flags: &flags,
        approved: approve(batches.iter().filter(|it| is_due(it)), &flags)?,
        interrupts: Interrupts::catch()?,
        snapshot,
    };
    let mut due = groups.iter().zip(&batches).filter(|(_, it)| is_due(it));
    if !flags.yes {
        // No group moves if a later one has changed during the prompt. The first is checked below.
        for (group, shown) in due.clone().skip(1) {
            session.plan_again(group, shown).await?;
        }
    }
    secrets::clean_up(docker, &session.snapshot.hosts).await?;
    while let Some((group, shown)) = due.next() {
        if let Err(failure) = session.import(group, shown).await {
            let mut lines = failure.lines();
            lines.extend(refusals(&batches).err().iter().flat_map(Failure::lines));
            lines.extend(due.map(|(_, it)| format!("Not imported yet: {}.", it.title)));
            return Err(Failure::Lines(lines));
        }
    }
    refusals(&batches)?;
    if batches.iter().all(Batch::is_empty) {
        say("Nothing to import.");
    }
    Ok(())
}

/// An import that the user has approved.
struct Session<'a> {
    docker: Docker<'a>,
    flags: &'a Import,
    snapshot: Snapshot,
    /// The names of the secrets that may be read.
    approved: BTreeSet<String>,
    interrupts: Interrupts,
}

impl Session<'_> {
    /// Plans a group on a new snapshot. Fails if that exceeds what the user has confirmed.
    async fn plan_again(&mut self, group: &Group, shown: &Batch) -> Result<Batch> {
        let (docker, flags, interrupts) = (self.docker, self.flags, &mut self.interrupts);
        // Earlier batches have created shared objects, and Docker's tasks may have moved.
        self.snapshot = Snapshot {
            pullable: std::mem::take(&mut self.snapshot.pullable),
            ..interrupts.allow(Snapshot::read(docker, flags)).await?
        };
        let snapshot = &self.snapshot;
        let planning = async { Ok(checked_plan(docker.daemon, snapshot, group, flags).await) };
        let mut batches = [interrupts.allow(planning).await?];
        batch::check_space(&mut batches);
        refusals(&batches)?;
        let [batch] = batches;
        if batch
            .secrets
            .iter()
            .any(|(_, it)| !self.approved.contains(it.name()))
        {
            return Err(format!("the secrets of {} have changed; try again", batch.title).into());
        }
        if !flags.yes && !batch.is_covered_by(shown) {
            return Err(format!(
                "{} has changed since the plan was shown, and was not imported: run the command again",
                batch.title
            )
            .into());
        }
        Ok(batch)
    }

    async fn import(&mut self, group: &Group, shown: &Batch) -> Result {
        let batch = self.plan_again(group, shown).await?;
        if batch.is_empty() {
            return Ok(());
        }
        let run = Run {
            docker: self.docker,
            snapshot: &self.snapshot,
            batch: &batch,
            interrupts: &mut self.interrupts,
        };
        run.execute().await
    }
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
        batch
            .problems
            .iter()
            .map(|why| format!("cannot import {}: {why}", batch.title))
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
    if flags.yes || output::confirmed(warning)? {
        Ok(())
    } else {
        Err("cancelled; nothing was changed. To skip the question, use --yes".into())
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
    let mut revert = Revert::plan(snapshot, groups);
    revert.pin_images(docker.daemon, snapshot).await;
    if flags.format.is_json(flags.dry_run) {
        output::json(&revert.as_json())?;
        return revert.check();
    }
    if revert.is_empty() {
        return output::line("Nothing to revert: no import has stopped these services in Docker.");
    }
    output::lines(revert.lines())?;
    revert.check()?;
    if flags.dry_run {
        return Ok(());
    }
    confirm(
        flags,
        "The services are down until Docker has started them.",
    )?;
    if !flags.yes {
        let snapshot = Snapshot::read(docker, flags).await?;
        let mut current = Revert::plan(&snapshot, groups);
        current.pin_images(docker.daemon, &snapshot).await;
        if current != revert {
            return Err(outdated_message("a service or its data").into());
        }
    }
    revert.execute(docker).await?;
    secrets::clean_up(docker, &snapshot.hosts).await
}
