//! `swarm route ls`

use std::time::Duration;

use swarm_proto::time::since_epoch;
use swarm_proto::v1::{ListRoutesRequest, RouteStatus};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::fit::Step;
use crate::output::human::{now, rfc3339};
use crate::output::list::{self, Columns, Format, Row};

/// List routes with their certificates, and the last minute's requests on all nodes
#[derive(clap::Args, Debug)]
pub struct Ls {
    #[command(flatten)]
    format: Format,
}

const COLUMNS: Columns = &[
    ("Route", "ROUTE"),
    ("Target", "TARGET"),
    ("State", "STATE"),
    ("Certificate", "CERTIFICATE"),
    ("RequestsPerSecond", "REQ/S"),
    ("Errors", "5XX"),
    ("MedianMicros", "MEDIAN"),
    ("P95Micros", "P95"),
];
const NARROWING: &[Step] = &[
    Step::Below("MedianMicros"),
    Step::Below("Certificate"),
    Step::Below("Target"),
    Step::Below("P95Micros"),
];

/// Prints the list of routes.
pub async fn run(flags: Ls, daemon: &Daemon) -> Result {
    let mut insight = daemon.insight().max_decoding_message_size(usize::MAX);
    let listed = insight
        .list_routes(ListRoutesRequest {})
        .await?
        .into_inner();
    if !listed.outdated.is_empty() {
        let why = listed.outdated;
        output::warn(&format!(
            "{why}: this is the last known state, and may be stale"
        ));
    }
    if !listed.missing.is_empty() && !flags.format.quiet {
        let nodes = listed.missing.join(", ");
        output::warn(&format!(
            "the requests to these nodes are not counted, because they do not respond: {nodes}"
        ));
    }
    let rows: Vec<Row> = listed.routes.iter().map(|it| row(it, now())).collect();
    list::show_fitted(&flags.format, COLUMNS, NARROWING, &rows)
}

fn row(status: &RouteStatus, now: Duration) -> Row {
    let route = status.route.clone().unwrap_or_default();
    let target = match route.task_port() {
        Some(port) => format!("{}:{port}", status.service),
        None => format!("redirect to {}", route.redirect),
    };
    let expires = status.certificate_expires.as_ref();
    let left = expires.map(|at| since_epoch(at).saturating_sub(now).as_secs() / 3600);
    let certificate = match left.filter(|_| status.certificate == "valid") {
        Some(hours @ ..48) => format!("valid for {hours} h"),
        Some(hours) => format!("valid for {} days", hours / 24),
        None => status.certificate.clone(),
    };
    let errors = match status.errors {
        0 => "0".to_owned(),
        errors => {
            let percent = errors as f64 * 100.0 / status.requests as f64;
            format!("{errors} ({percent:.1}%)")
        }
    };
    let rate = status.requests_per_second;
    Row::new([
        ("ID", route.address()),
        ("Route", route.address()),
        ("Host", route.host),
        ("Path", route.path),
        ("Service", status.service.clone()),
        ("Target", target),
        ("State", status.state.clone()),
        ("Certificate", status.certificate.clone()),
    ])
    .with(
        "CertificateExpires",
        expires.map(|at| rfc3339(Some(at))).into(),
    )
    .with("RequestsPerSecond", ((rate * 100.0).round() / 100.0).into())
    .with("Requests", status.requests.into())
    .with("Errors", status.errors.into())
    .with("MedianMicros", status.median_micros.into())
    .with("P95Micros", status.p95_micros.into())
    .displayed_as("Certificate", certificate)
    .displayed_as("RequestsPerSecond", format!("{rate:.2}"))
    .displayed_as("Errors", errors)
    .displayed_as("MedianMicros", latency(status.median_micros))
    .displayed_as("P95Micros", latency(status.p95_micros))
}

fn latency(micros: u64) -> String {
    match micros {
        0 => "-".to_owned(),
        1..10_000 => format!("{:.1}ms", micros as f64 / 1e3),
        10_000..1_000_000 => format!("{}ms", micros / 1000),
        _ => format!("{:.1}s", micros as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::Route;

    use super::*;

    #[test]
    fn the_table_has_words_and_json_has_numbers() {
        let status = RouteStatus {
            route: Some(Route {
                port: 80,
                ..Route::at("a.example/api")
            }),
            service: "web".to_owned(),
            state: "failing".to_owned(),
            certificate: "valid".to_owned(),
            certificate_expires: Some(timestamp(Duration::from_secs(3 * 86_400))),
            requests_per_second: 2.0,
            requests: 120,
            errors: 30,
            median_micros: 1280,
            p95_micros: 2_000_000,
            ..RouteStatus::default()
        };
        let shown = |quiet, format: &str| {
            let format = Format {
                quiet,
                format: Some(format.to_owned()),
            };
            let text = list::render(&format, COLUMNS, &[row(&status, Duration::ZERO)]).unwrap();
            text.to_string()
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
        };
        let cells = "a.example/api web:80 failing valid for 3 days 2.00 30 (25.0%) 1.3ms 2.0s";
        assert!(shown(false, "table").ends_with(cells));
        assert!(shown(false, "json").contains(r#""Requests":120,"Errors":30,"#));
        assert_eq!(shown(true, ""), "a.example/api");
    }
}
