//! `swarm status`

use serde_json::json;
use swarm_proto::v1::{GetReportRequest, Report, Severity};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::{self, Text};

/// Show problems in the swarm; exits with status 2 if there is an error
#[derive(clap::Args, Debug)]
pub struct Status {
    /// Format output: 'json'
    #[arg(long)]
    format: Option<String>,
}

/// Advice that starts with this text only refers the user to `swarm why`.
const WHY_HINT_PREFIX: &str = "`swarm why";
/// Exit status when the report contains an error.
const EXIT_ERROR: u8 = 2;

/// Prints the status report, which has only three lines for a healthy cluster.
pub async fn run(flags: Status, daemon: &Daemon) -> Result {
    let report = daemon
        .insight()
        .get_report(GetReportRequest::default())
        .await?;
    let report = report.into_inner();
    match flags.format.as_deref() {
        None => output::print(&text(&report))?,
        Some("json") => output::line(&as_json(&report).to_string())?,
        Some(other) => {
            return Err(format!("unknown format {other:?}: only json is supported").into());
        }
    }
    let is_error = |finding: &swarm_proto::v1::Finding| finding.severity() == Severity::Error;
    match report.findings.iter().any(is_error) {
        true => Err(Failure::Exit(EXIT_ERROR)),
        false => Ok(()),
    }
}

fn word(severity: Severity) -> &'static str {
    match severity {
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Error => "error",
    }
}

fn as_json(report: &Report) -> serde_json::Value {
    let findings = report.findings.iter().map(|finding| {
        json!({
            "Severity": word(finding.severity()),
            "Subject": finding.subject,
            "Text": finding.text,
            "Advice": finding.advice,
        })
    });
    json!({
        "Findings": findings.collect::<Vec<_>>(),
        "Nodes": report.nodes,
        "Managers": report.managers,
        "Leader": report.leader,
        "Services": report.services,
        "TasksRunning": report.tasks_running,
        "SurvivesAnyNode": report.survives_any_node,
        "Because": report.because,
    })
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
    for finding in &report.findings {
        let severity = word(finding.severity());
        text.line("");
        text.line(&format!(
            "{severity}  {}: {}",
            finding.subject, finding.text
        ));
        // The `swarm why` hint applies to many findings, so it is printed once, below.
        if !finding.advice.is_empty() && !finding.advice.starts_with(WHY_HINT_PREFIX) {
            text.line(&format!("    {}", finding.advice));
        }
    }
    if report.findings.is_empty() {
        text.line("No problems found.");
    } else if (report.findings.iter()).any(|finding| finding.advice.starts_with(WHY_HINT_PREFIX)) {
        text.line("");
        text.line("Run `swarm why service NAME` for details and advice.");
        text.line("");
    } else {
        text.line("");
    }
    let survives = match report.survives_any_node {
        true => "yes".to_owned(),
        false => format!("no, because {}", report.because),
    };
    text.line(&format!("Survives the loss of any one node: {survives}"));
    text
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Finding;

    use super::*;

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
            ..Finding::default()
        };
        let printed = text(&Report {
            findings: vec![finding],
            because: "there is only one node".to_owned(),
            survives_any_node: false,
            ..report
        });
        assert!(
            printed.contains("\nerror  node h2: is down\n    start it\n"),
            "{printed}"
        );
        assert!(
            printed.ends_with("no, because there is only one node\n"),
            "{printed}"
        );
    }
}
