//! `swarm status`

use serde_json::json;
use swarm_proto::v1::{
    BackupRecord, Finding, GetReportRequest, ObjectKind, Report, Severity, WorkerRoundTrip,
};

use super::events::is_json;
use super::findings::{self, word};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::{self, Text, human};

/// Show problems in the swarm; exits with status 2 if there is an error
#[derive(clap::Args, Debug)]
pub struct Status {
    /// Format output: 'json'
    #[arg(long)]
    format: Option<String>,
}

/// Maximum number of workers whose round trips the text shows.
const WORKERS_SHOWN: usize = 8;
/// Maximum number of affected services named for one finding.
const SERVICES_SHOWN: usize = 8;
/// Round trip between managers, in microseconds, from which the text shows the round trips.
const ROUND_TRIP_SHOWN: u64 = 10_000;
/// Exit status when the report contains an error.
const EXIT_ERROR: u8 = 2;

/// Prints the status report, which has only three lines for a healthy cluster on a LAN.
pub async fn run(flags: Status, daemon: &Daemon) -> Result {
    let report = findings::fetch(daemon, GetReportRequest::default()).await?;
    if is_json(flags.format.as_deref())? {
        output::json(&as_json(&report))?
    } else {
        output::print(&text(&report))?
    }
    let is_error = |finding: &Finding| finding.severity() == Severity::Error;
    if report.findings.iter().any(is_error) {
        Err(Failure::Exit(EXIT_ERROR))
    } else {
        Ok(())
    }
}

fn as_json(report: &Report) -> serde_json::Value {
    let mut severities = report.findings.iter().map(Finding::severity);
    let millis = |micros: u64| micros as f64 / 1000.0;
    let round_trips: Vec<_> = report.manager_round_trips.iter().map(|to| {
json!({"NodeID": to.node_id, "Hostname": to.hostname, "Millis": millis(to.micros)})
}).collect();
    json!({
        "Healthy": severities.all(|severity| severity == Severity::Note),
        "Findings": findings::as_json(&report.findings),
        "Outdated": report.outdated,
        "Nodes": report.nodes,
        "Managers": report.managers,
        "Leader": report.leader,
        "ManagerRoundTrips": round_trips,
        "QuorumRoundTripMillis": millis(report.quorum_round_trip_micros),
        "Services": report.services,
        "TasksRunning": report.tasks_running,
        "SurvivesAnyNode": report.survives_any_node,
        "WorkerRoundTrips": report.worker_round_trips.iter().map(worker_json).collect::<Vec<_>>(),
        "LastBackup": backup_json(report.last_backup.as_ref()),
        "OldestVolumeBackup": backup_json(report.oldest_volume_backup.as_ref()),
        "Standbys": super::standbys::as_json(&report.standbys),
        "Because": report.because,
        "SinglePointsOfFailure": report.single_points_of_failure,
    })
}

fn backup_json(record: Option<&BackupRecord>) -> serde_json::Value {
    json!(record.and_then(|record| record.time).map(|time| {
        let age = human::now().saturating_sub(human::since_epoch(&time));
        json!({"Time": human::rfc3339(Some(&time)), "AgeSeconds": age.as_secs()})
    }))
}

/// Describes the ages of the last backups, if there are any.
fn backups(report: &Report, now: std::time::Duration) -> Option<String> {
    let age = |record: &BackupRecord| human::ago(record.time.as_ref(), now);
    let state = report.last_backup.as_ref().map(age);
    let volumes = report.oldest_volume_backup.as_ref().map(age);
    Some(match (state, volumes) {
        (None, None) => return None,
        (Some(state), None) => format!("Last backup: {state}"),
        (state, Some(volumes)) => {
            let state = state.as_deref().unwrap_or("none of the state");
            format!("Last backup: {state} (oldest volume: {volumes})")
        }
    })
}

fn worker_json(worker: &WorkerRoundTrip) -> serde_json::Value {
    json!({
        "NodeID": worker.node_id,
        "Hostname": worker.hostname,
        "Manager": worker.manager,
        "Millis": f64::from(worker.micros) / 1000.0,
    })
}

/// Describes the round trips of the workers that are not on a LAN with their managers.
fn distant_workers(report: &Report) -> Option<String> {
    let describe = |worker: &WorkerRoundTrip| {
        let (name, millis) = (&worker.hostname, worker.micros / 1000);
        match worker.manager.as_str() {
            "" => format!("{name} {millis} ms"),
            manager => format!("{name} {millis} ms to {manager}"),
        }
    };
    let mut distant = report
        .worker_round_trips
        .iter()
        .filter(|worker| u64::from(worker.micros) >= ROUND_TRIP_SHOWN);
    let mut shown: Vec<String> = distant.by_ref().take(WORKERS_SHOWN).map(describe).collect();
    let more = distant.count();
    if more > 0 {
        shown.push(format!("and {more} more"));
    }
    (!shown.is_empty()).then(|| format!("Round trips of workers: {}", shown.join(", ")))
}

fn text(report: &Report) -> Text {
    let count = |number: u32, one: &str| match number {
        1 => format!("1 {one}"),
        _ => format!("{number} {one}s"),
    };
    let leader = match report.leader.as_str() {
        "" => "no leader".to_owned(),
        leader => format!("leader: {leader}"),
    };
    let mut text = Text::new();
    text.line(&format!(
        "{}, {} ({leader}), {}, {} running",
        count(report.nodes, "node"),
        count(report.managers, "manager"),
        count(report.services, "service"),
        count(report.tasks_running, "task"),
    ));
    if let Some(line) = round_trips(report) {
        text.line(&line);
    }
    if !report.outdated.is_empty() {
        text.line("This is the last known state, and may be stale.");
    }
    if let Some(line) = distant_workers(report) {
        text.line(&line);
    }
    if let Some(line) = backups(report, human::now()) {
        text.line(&line);
    }
    if let Some(oldest) = report.standbys.first().map(super::standbys::describe) {
        text.line(&match report.standbys.len() {
            1 => format!("Standby: {oldest}"),
            count => format!("Standbys: {count} (oldest: {oldest})"),
        });
    }
    for finding in &report.findings {
        text.line("");
        add_finding(&mut text, finding);
    }
    if !report.findings.is_empty() {
        text.line("");
    }
    // Every cluster with volumes has this note until its first backup.
    if report.findings.iter().all(|it| it.code == "no-backup") {
        text.line("No problems found.");
    }
    let survives = if report.survives_any_node {
        "yes".to_owned()
    } else {
        format!("no, because {}", report.because)
    };
    text.line(&format!("Survives the loss of any one node: {survives}"));
    text
}

/// Describes the round trips between the managers, unless all are those of a LAN.
fn round_trips(report: &Report) -> Option<String> {
    let all = &report.manager_round_trips;
    if all.iter().all(|to| to.micros < ROUND_TRIP_SHOWN) {
        return None;
    }
    let each: Vec<String> = all
        .iter()
        .map(|to| format!("{} {} ms", to.hostname, to.micros / 1000))
        .collect();
    let each = each.join(", ");
    Some(
        match (
            report.leader.as_str(),
            report.quorum_round_trip_micros / 1000,
        ) {
            ("", _) => format!("Round trips from this manager: {each}"),
            (leader, 0) => format!("Round trips from {leader}: {each}"),
            (leader, write) => {
                format!("Round trips from {leader}: {each}; a write takes at least {write} ms")
            }
        },
    )
}

fn add_finding(text: &mut Text, finding: &Finding) {
    let (severity, subject) = (word(finding.severity()), &finding.subject);
    text.line(&format!(
        "{severity}  {subject}: {} [{}]",
        finding.text, finding.code
    ));
    for line in &finding.details {
        text.line(&format!("      {line}"));
    }
    let services: Vec<&str> = finding
        .affected
        .iter()
        .filter(|object| object.kind() == ObjectKind::Service)
        .filter(|service| service.label() != *subject)
        .map(|service| service.name.as_str())
        .collect();
    match services.split_at_checked(SERVICES_SHOWN) {
        Some((shown, more)) if !more.is_empty() => {
            text.line(&format!(
                "    Affects {} and {} more",
                shown.join(", "),
                more.len()
            ));
        }
        _ if services.is_empty() => {}
        _ => {
            text.line(&format!("    Affects {}", services.join(", ")));
        }
    }
    if !finding.advice.is_empty() {
        for line in super::findings::advice_lines(&finding.advice) {
            text.line(&format!("    {line}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_distant_workers_are_listed() {
        let workers = [("h4", 150_400), ("h5", 300)].map(|(name, micros)| WorkerRoundTrip {
            hostname: name.to_owned(),
            manager: "h1".to_owned(),
            micros,
            ..WorkerRoundTrip::default()
        });
        let report = Report {
            worker_round_trips: workers.to_vec(),
            ..Report::default()
        };
        assert_eq!(
            distant_workers(&report).unwrap(),
            "Round trips of workers: h4 150 ms to h1"
        );
    }

    #[test]
    fn a_healthy_cluster_has_three_lines() {
        let report = Report {
            nodes: 3,
            managers: 3,
            services: 1,
            tasks_running: 2,
            leader: "h1".to_owned(),
            survives_any_node: true,
            ..Report::default()
        };
        let printed = text(&report);
        assert_eq!(
            printed,
            "3 nodes, 3 managers (leader: h1), 1 service, 2 tasks running\nNo problems found.\nSurvives the loss of any one node: yes\n"
        );
        let finding = Finding {
            severity: Severity::Error.into(),
            subject: "node h2".to_owned(),
            text: "is down".to_owned(),
            advice: "start it".to_owned(),
            code: "node-down".to_owned(),
            ..Finding::default()
        };
        let printed = text(&Report {
            findings: vec![finding],
            because: "there is only one node".to_owned(),
            survives_any_node: false,
            ..report
        });
        assert!(
            printed.contains("\nerror  node h2: is down [node-down]\n    start it\n"),
            "{printed}"
        );
        assert!(
            printed.ends_with("no, because there is only one node\n"),
            "{printed}"
        );
    }

    #[test]
    fn the_ages_of_the_last_backups_are_shown() {
        let hours = |count: u64| std::time::Duration::from_secs(count * 3600);
        let at = |hour| BackupRecord {
            time: Some(swarm_proto::time::timestamp(hours(hour))),
            ..BackupRecord::default()
        };
        let report = Report {
            last_backup: Some(at(8)),
            oldest_volume_backup: Some(at(5)),
            ..Report::default()
        };
        let line = backups(&report, hours(10)).unwrap();
        assert_eq!(
            line,
            "Last backup: 2 hours ago (oldest volume: 5 hours ago)"
        );
    }
}
