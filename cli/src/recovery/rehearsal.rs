//! The second half of `swarm restore --rehearse`: the volumes, the services and the report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use swarm_proto::rehearsal::Rehearsal;
use swarm_proto::v1::{
    PlanRestoreRequest, Recovered, RestoreScope, RunVerdict, Service, ServiceAssessment,
};

use super::counted;
use super::running::Running;
use super::states::time_of;
use crate::backup::verify::{self, Kind};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::judge::Judge;
use crate::output::{self, human};
use crate::volume::inventory;
use crate::volume::restore::{Archive, Outcome};

pub(super) fn show_start(done: &Recovered, node_count: Option<usize>) -> Result {
    output::line(&format!(
        "Rehearsing with {}. The copy has no egress, and ignores constraints and reservations.",
        counted(&done.objects)
    ))?;
    output::lines(node_count.filter(|it| *it > 1).map(|_| {
        format!(
            "On the other spare hosts, run: swarm join --token {} {}",
            done.token, done.addr
        )
    }))
}

/// Completes the rehearsal of the state at `path`. `errors` are those so far.
pub(super) async fn run(
    daemon: &Daemon,
    (archive, path): (&Archive, &str),
    running: &Running,
    began: Instant,
    mut errors: Vec<Failure>,
) -> Result {
    let request = PlanRestoreRequest {
        scope: RestoreScope::Cluster.into(),
        ..PlanRestoreRequest::default()
    };
    let plan = archive.plan(daemon, request).await?;
    let mut outcome = archive.restore_volumes(&plan).await?;
    // A single file, which has no inventory, promises no data.
    let is_whole = !archive.inventory.states.is_empty() || archive.inventory.cluster_file.is_some();
    if is_whole {
        errors.append(&mut outcome.errors);
    }
    let mut omitted = Vec::new();
    for backup in &outcome.unplaced {
        let (destination, copy) = (&archive.destination, &backup.copy);
        match verify::check(
            destination,
            &backup.path,
            Kind::Volume,
            archive.keys.clone(),
        )
        .await
        {
            Ok(()) => omitted.push(format!(
                "volume {} of {}: it needs a host of its own; its backup from {} is intact",
                copy.volume_name,
                copy.hostname,
                human::ago(copy.time.as_ref(), human::now())
            )),
            Err(why) => errors.push(format!("{}: {why}", destination.show(&backup.path)).into()),
        }
    }
    let services = daemon.services(Default::default()).await?;
    let skipped = skipped(daemon, &services, &outcome).await?;
    let mut down = Vec::new();
    for (name, why) in &skipped {
        let has_failed = is_whole && outcome.failed.iter().any(|it| it.service_name == *name);
        let list = if has_failed { &mut down } else { &mut omitted };
        list.push(format!("service {name}: it {why}"));
    }
    let meant = services
        .iter()
        .filter(|it| !it.is_job() && !skipped.contains_key(it.name()));
    let assessed = await_verdicts(daemon, meant.collect(), running, &mut errors).await;
    let (up, failing): (Vec<_>, Vec<_>) = assessed
        .iter()
        .partition(|it| it.verdict() == RunVerdict::Runs || it.verifying);
    down.extend(failing.iter().map(|it| format!("service {}", it.text)));
    let state = time_of(&archive.destination, path).map(|it| format!(" from {}", ago(it)));
    let mut back = vec![format!("state {path}{}", state.unwrap_or_default())];
    back.extend(
        outcome
            .restored
            .iter()
            .map(|it| format!("volume {} from {}", it.name, ago(it.time))),
    );
    back.extend(up.iter().map(|it| format!("service {}", it.text)));
    section("Came back:", &back)?;
    section("Does not run:", &down)?;
    section("Skipped:", &omitted)?;
    let oldest = outcome.restored.iter().map(|it| it.time).min();
    let oldest = oldest.map_or_else(
        || "No volume was restored.".to_owned(),
        |time| format!("The oldest data is from {}.", ago(time)),
    );
    let took = human::show_duration(Duration::from_secs(began.elapsed().as_secs().max(1)));
    output::lines([
        String::new(),
        format!("{oldest} The rehearsal took {took}."),
    ])?;
    output::line(
        "Check the data with `swarm exec`. `swarm leave --force` ends the rehearsal, and deletes its volumes.",
    )?;
    output::list::finish(&errors)
}

/// Waits until each service runs or has failed, and returns the assessment that decided each.
async fn await_verdicts(
    daemon: &Daemon,
    mut awaited: Vec<&Service>,
    running: &Running,
    errors: &mut Vec<Failure>,
) -> Vec<ServiceAssessment> {
    let mut decided = Vec::new();
    loop {
        let judge = Judge::of_restart(daemon);
        if let Err(failure) = running.wait_with(&judge, awaited.iter().copied()).await {
            errors.extend(failure.lines().into_iter().map(Failure::from));
        }
        let (failed, others): (Vec<_>, Vec<_>) = judge
            .last_answer()
            .into_iter()
            .partition(|it| it.verdict() == RunVerdict::Fails);
        if failed.is_empty() {
            decided.extend(others);
            return decided;
        }
        awaited.retain(|service| failed.iter().all(|it| it.id != service.id));
        decided.extend(failed);
    }
}

/// Returns the services that are not expected to run, each with the reason.
async fn skipped(
    daemon: &Daemon,
    services: &[Service],
    outcome: &Outcome,
) -> Result<BTreeMap<String, String>> {
    let volumes = inventory::volumes(daemon, Default::default()).await?;
    let networks = daemon.networks(Default::default()).await?;
    let rehearsal = Rehearsal {
        services: services.iter().collect(),
        volumes: volumes.iter().collect(),
        networks: networks.iter().collect(),
    };
    let mut skipped = rehearsal.skipped();
    for service in services {
        if outcome
            .failed
            .iter()
            .chain(&outcome.hostless)
            .any(|it| it.service_name == service.name())
        {
            skipped
                .entry(service.name())
                .or_insert_with(|| "lacks a volume here".to_owned());
        }
    }
    rehearsal.add_dependents(&mut skipped);
    Ok(skipped
        .into_iter()
        .map(|(name, why)| (name.to_owned(), why))
        .collect())
}

/// Formats an age: "2 hours ago".
fn ago(time: jiff::Timestamp) -> String {
    human::ago(Some(&swarm_proto::time::from_jiff(time)), human::now())
}

fn section(title: &str, lines: &[String]) -> Result {
    if !lines.is_empty() {
        output::lines(["", title])?;
    }
    output::lines(lines.iter().map(|line| format!("  {line}")))
}
