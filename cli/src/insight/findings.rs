//! The findings of the health model, as `status`, `why` and `service ls` print them.

use serde_json::{Value, json};
use swarm_proto::v1::{Finding, GetReportRequest, Report, Severity};

use crate::daemon::Daemon;
use crate::failure::Result;

/// Fetches the status report.
pub async fn fetch(daemon: &Daemon, request: GetReportRequest) -> Result<Report> {
    // The report lists every affected task, so it grows with the cluster.
    let mut insight = daemon.insight().max_decoding_message_size(usize::MAX);
    Ok(insight.get_report(request).await?.into_inner())
}

/// Returns the name of a severity.
pub fn word(severity: Severity) -> &'static str {
    match severity {
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Error => "error",
    }
}

/// Splits advice into lines. Its steps "(1) …; (2) …" become a numbered list.
pub fn advice_lines(advice: &str) -> Vec<String> {
    let (mut lines, mut rest, mut label) = (Vec::new(), advice, String::new());
    while let Some((before, after)) = rest.split_once(&format!(" ({}) ", lines.len() + 1)) {
        lines.push(format!("{label}{}", before.trim_end_matches(';')));
        (rest, label) = (after, format!("  {}. ", lines.len()));
    }
    lines.push(format!("{label}{rest}"));
    lines
}

/// Converts findings to JSON.
pub fn as_json(findings: &[Finding]) -> Value {
    let one = |finding: &Finding| {
        let affected = finding.affected.iter().map(
            |object| json!({"Kind": object.kind().word(), "ID": object.id, "Name": object.name}),
        );
        json!({
            "Code": finding.code,
            "Severity": word(finding.severity()),
            "Subject": finding.subject,
            "Text": finding.text,
            "Advice": finding.advice,
            "Affected": affected.collect::<Value>(),
            "Details": finding.details,
        })
    };
    findings.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_become_a_numbered_list() {
        assert_eq!(advice_lines("wait; see (2) it"), ["wait; see (2) it"]);
        assert_eq!(
            advice_lines("do this: (1) stop (all); (2) start; or not"),
            ["do this:", "  1. stop (all)", "  2. start; or not"]
        );
    }
}
