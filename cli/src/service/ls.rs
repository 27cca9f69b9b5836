//! `swarm service ls`

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::all_pages;
use swarm_proto::liveness::allowance_of;
use swarm_proto::paging::PAGE_SIZE;
use swarm_proto::v1::{
    Finding, GetReportRequest, ListServicesRequest, ObjectKind, PortConfig, PublishMode, Service,
    Severity,
};

use super::common;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::filter::ParsedFilters;
use crate::insight::findings;
use crate::output::fit::{self, Cut, Step};
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{self, shown_id};
use crate::tasks::shown_image;

/// List services
#[derive(clap::Args, Debug)]
pub struct Ls {
    #[command(flatten)]
    format: Format,
    /// Filter output based on conditions provided
    #[arg(short, long)]
    pub(crate) filter: Vec<String>,
    /// Don't truncate IDs
    #[arg(long)]
    no_trunc: bool,
}

const COLUMNS: Columns = &[
    ("ID", "ID"),
    ("Name", "NAME"),
    ("Mode", "MODE"),
    ("Replicas", "REPLICAS"),
    ("Image", "IMAGE"),
    ("Ports", "PORTS"),
    ("Problems", "PROBLEMS"),
];
const NARROWING: &[Step] = &[
    Step::Shorten("Image", 24, Cut::Registry),
    Step::Below("Ports"),
    Step::Below("Problems"),
    Step::Hide("Mode"),
    Step::Hide("ID"),
];

/// How long to wait for the findings on a LAN. The list is printed without them after that.
const FINDINGS_TIMEOUT: Duration = Duration::from_secs(8);

/// Prints the list of services.
pub async fn run(flags: Ls, daemon: &Daemon) -> Result {
    let given = ParsedFilters::parse(&flags.filter, &["id", "name", "label", "mode", "runtime"])?;
    let modes = ["replicated", "global", "replicated-job", "global-job"];
    let modes = given.choices("mode", &modes.map(|mode| (mode, mode)))?;
    let request = ListServicesRequest {
        filters: Some(given.common()),
        modes: modes.into_iter().map(str::to_owned).collect(),
        with_status: true,
        allow_stale: true,
        page_size: PAGE_SIZE,
        ..ListServicesRequest::default()
    };
    let (listed, findings) =
        tokio::join!(services(daemon, request), findings(daemon, &flags.format));
    let (mut services, outdated) = listed?;
    if !outdated.is_empty() {
        output::warn(&format!(
            "{outdated}: this is the last known state, and may be stale"
        ));
    }
    services.sort_by(|a, b| a.name().cmp(b.name()));
    let problems = problems(&findings);
    let rows: Vec<_> = services
        .iter()
        .map(|service| {
            let codes = problems
                .get(service.id.as_str())
                .map(|codes| codes.join(", "));
            row(service, flags.no_trunc).with("Problems", codes.unwrap_or_default().into())
        })
        .collect();
    // Without a problem, the table has only Docker's columns.
    let has_problems = services
        .iter()
        .any(|one| problems.contains_key(one.id.as_str()));
    let columns = &COLUMNS[..COLUMNS.len() - usize::from(!has_problems)];
    list::show_fitted(
        &flags.format,
        columns,
        fit::unless(flags.no_trunc, NARROWING),
        &rows,
    )
}

/// Lists the services. Also returns why the list may be stale, or an empty string.
async fn services(daemon: &Daemon, request: ListServicesRequest) -> Result<(Vec<Service>, String)> {
    let (mut all, mut outdated) = (Vec::new(), String::new());
    for page in all_pages!(daemon.control(), list_services, request).await? {
        all.extend(page.services);
        if outdated.is_empty() {
            outdated = page.outdated;
        }
    }
    Ok((all, outdated))
}

/// Fetches the findings if `format` shows them. Returns none if the request fails, as it does for a
/// role that is limited to some objects.
async fn findings(daemon: &Daemon, format: &Format) -> Vec<Finding> {
    let is_shown = match format.format.as_deref() {
        None | Some("" | "table" | "json") => true,
        Some(template) => template.contains("Problems") || template.contains("json ."),
    };
    if format.quiet || !is_shown {
        return Vec::new();
    }
    let request = GetReportRequest {
        findings_only: true,
    };
    let overdue = async {
        tokio::time::sleep(FINDINGS_TIMEOUT).await;
        // The manager gives each node two allowances for distance.
        if let Ok(info) = daemon.info().await {
            tokio::time::sleep(allowance_of(info.cluster_allowance_ms) * 2).await;
        }
    };
    tokio::select! {
        report = findings::fetch(daemon, request) => report.map(|it| it.findings).unwrap_or_default(),
        () = overdue => Vec::new(),
    }
}

/// Returns the codes of the errors and warnings that affect each service, by service ID.
fn problems(findings: &[Finding]) -> BTreeMap<&str, Vec<&str>> {
    let mut problems: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for finding in findings
        .iter()
        .filter(|one| one.severity() > Severity::Note)
    {
        for service in finding
            .affected
            .iter()
            .filter(|one| one.kind() == ObjectKind::Service)
        {
            let codes = problems.entry(&service.id).or_default();
            if !codes.contains(&finding.code.as_str()) {
                codes.push(&finding.code);
            }
        }
    }
    problems
}

fn row(service: &Service, no_trunc: bool) -> Row {
    let spec = service.spec.clone().unwrap_or_default();
    let task = spec.task.clone().unwrap_or_default();
    let status = service.status.unwrap_or_default();
    let mut replicas = format!("{}/{}", status.running_tasks, status.desired_tasks);
    if let Some(range) = spec.autoscale() {
        replicas.push_str(&format!(" ({}..{})", range.min, range.max));
    }
    let most = task.placement.as_ref();
    let most = most.map_or(0, |placement| placement.max_replicas);
    if most > 0 {
        replicas.push_str(&format!(" (max {most} per node)"));
    }
    let mode = common::mode(&spec);
    if spec.is_job() {
        let wanted = common::replicas(&spec).unwrap_or(status.desired_tasks);
        let done = status.completed_tasks;
        replicas.push_str(&format!(" ({done}/{wanted} completed)"));
    }
    let id = shown_id(&service.id, no_trunc);
    let image = task.container.as_ref();
    let image = image.map_or("", |container| &container.image);
    let annotations = spec.annotations.unwrap_or_default();
    let ports = service
        .endpoint
        .as_ref()
        .map_or(&[][..], |endpoint| &endpoint.ports);
    let routes = service
        .endpoint
        .iter()
        .flat_map(|endpoint| &endpoint.routes);
    let ports = Some(show_ports(ports)).filter(|text| !text.is_empty());
    let ports: Vec<_> = ports.into_iter().chain(routes.map(show_route)).collect();
    Row::new([
        ("ID", id.to_owned()),
        ("Image", shown_image(image, false)),
        ("Mode", mode.to_owned()),
        ("Name", annotations.name),
        ("Ports", ports.join(", ")),
        ("Replicas", replicas),
    ])
    .with_labels(annotations.labels)
}

/// Formats ingress ports, merging consecutive ones: `*:80-81->80-81/tcp`, or `127.0.0.1:80->80/tcp`
/// for a port bound to one address.
fn show_ports(ports: &[PortConfig]) -> String {
    let mut ports: Vec<_> = ports
        .iter()
        .filter(|port| port.publish_mode() == PublishMode::Ingress)
        .collect();
    ports.sort_by_key(|port| {
        let numbers = (port.protocol, port.published_port, port.target_port);
        (port.address.as_str(), numbers)
    });
    let mut runs: Vec<(u32, u32, u32, (&str, &str))> = Vec::new();
    for port in ports {
        let address = Some(port.address.as_str()).filter(|address| !address.is_empty());
        let kind = (address.unwrap_or("*"), port.protocol().word());
        match runs.last_mut() {
            Some((published, target, length, same))
                if *same == kind
                    && *published + *length == port.published_port
                    && *target + *length == port.target_port =>
            {
                *length += 1;
            }
            _ => runs.push((port.published_port, port.target_port, 1, kind)),
        }
    }
    let range = |first: u32, length: u32| {
        if length == 1 {
            first.to_string()
        } else {
            format!("{first}-{}", first + length - 1)
        }
    };
    let shown: Vec<_> = runs
        .into_iter()
        .map(|(published, target, length, (address, protocol))| {
            let address = if address.contains(':') {
                format!("[{address}]")
            } else {
                address.to_owned()
            };
            format!(
                "{address}:{}->{}/{protocol}",
                range(published, length),
                range(target, length)
            )
        })
        .collect();
    shown.join(", ")
}

/// Shows a route with the names of the options that change how it answers.
fn show_route(route: &swarm_proto::v1::Route) -> String {
    let options = [
        ("allow", !route.allow.is_empty()),
        ("basic-auth", !route.basic_auth.is_empty()),
        ("forward-auth", route.forward_auth.is_some()),
        ("allow-preflight", route.allow_preflight),
        ("header", !route.response_headers.is_empty()),
        ("strip-prefix", route.strip_prefix),
        ("affinity", route.affinity),
        ("timeout", route.timeout.is_some()),
    ];
    let names: Vec<&str> = options.iter().filter(|it| it.1).map(|it| it.0).collect();
    if names.is_empty() {
        route.to_string()
    } else {
        format!("{route} ({})", names.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_ports_are_merged_and_host_ports_left_out() {
        let port = |published_port, target_port| PortConfig {
            published_port,
            target_port,
            ..PortConfig::default()
        };
        let host = PortConfig {
            publish_mode: PublishMode::Host.into(),
            ..port(99, 99)
        };
        assert_eq!(
            show_ports(&[port(81, 81), port(80, 80), host, port(9000, 90)]),
            "*:80-81->80-81/tcp, *:9000->90/tcp"
        );
        let ipv6 = PortConfig {
            address: "fd99::1".to_owned(),
            ..port(80, 80)
        };
        assert_eq!(show_ports(&[ipv6]), "[fd99::1]:80->80/tcp");
    }
}
