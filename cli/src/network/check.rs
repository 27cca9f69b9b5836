//! `swarm network check`

use serde_json::{Value, json};
use swarm_proto::v1::{CheckNetworksRequest, CheckNetworksResponse, CheckedPath, Hop, HopState};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;

/// Number of network paths that are shown in full without `--verbose`. `DENIALS_SHOWN` is the
/// corresponding limit for connections that a network policy has denied.
const PATHS_SHOWN: usize = 3;
const DENIALS_SHOWN: usize = 10;

/// Check connectivity between two services or between all nodes, and report the first broken hop
#[derive(clap::Args, Debug)]
#[command(after_help = "The exit status is 2 if a path is broken.")]
pub struct Check {
    /// Show every hop of every path
    #[arg(short, long)]
    verbose: bool,
    /// Format output
    #[arg(long, value_parser = ["json"])]
    format: Option<String>,
    /// Source and destination services or tasks; a port adds a TCP connection test (default: check
    /// all paths)
    #[arg(value_name = "FROM TO[:PORT]")]
    ends: Vec<String>,
}

fn request(ends: &[String]) -> Result<CheckNetworksRequest> {
    let text = ends.join(" ").replace("->", " ").replace('→', " ");
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [] | ["all"] => Ok(CheckNetworksRequest::default()),
        [from, to] if to != "-" => {
            let (to, port) = to.split_once(':').unwrap_or((to, "0"));
            let port: u16 = port.trim_end_matches("/tcp").parse().map_err(|_| {
                format!("invalid port {port:?}: must be a TCP port from 1 to 65535")
            })?;
            Ok(CheckNetworksRequest {
                from: from.to_owned(),
                to: to.to_owned(),
                port: port.into(),
            })
        }
        _ => Err(
            "specify a source and a destination, as in `swarm net check web db:5432`, or neither \
             to check all paths"
                .into(),
        ),
    }
}

/// Runs the connectivity check, and prints the overall result followed by each checked path.
pub async fn run(flags: Check, daemon: &Daemon) -> Result {
    let mut report = daemon
        .insight()
        .check_networks(request(&flags.ends)?)
        .await?
        .into_inner();
    report
        .paths
        .sort_by_key(|path| std::cmp::Reverse(state(path)));
    match flags.format {
        Some(_) => output::line(&as_json(&report).to_string())?,
        None => output::print(&text(&report, flags.verbose))?,
    }
    match report.paths.first().map(state) {
        Some(HopState::Broken) => Err(Failure::Exit(2)),
        _ => Ok(()),
    }
}

/// Returns the worst state among a network path's hops (the individual checks along the path).
fn state(path: &CheckedPath) -> HopState {
    path.hops.iter().map(Hop::state).max().unwrap_or_default()
}

fn word(state: HopState) -> &'static str {
    match state {
        HopState::Healthy => "ok",
        HopState::Repaired => "mended",
        HopState::Broken => "broken",
    }
}

/// Returns the name of a hop state for text output. JSON output uses [`word`] instead.
fn label(state: HopState) -> &'static str {
    match state {
        HopState::Repaired => "repaired",
        other => word(other),
    }
}

/// Formats the check's report as text. Its paths must be sorted by state, worst first.
fn text(report: &CheckNetworksResponse, verbose: bool) -> output::Text {
    let worst = report.paths.first().map(state).unwrap_or_default();
    let hops = report.paths.iter().flat_map(|path| &path.hops);
    let first = hops
        .filter(|hop| hop.state() == worst && worst != HopState::Healthy)
        .min_by_key(|hop| hop.kind);
    let mut lines = first.map_or(vec!["No problems found.".to_owned()], |hop| {
        let verdict = if worst == HopState::Broken {
            "Broken"
        } else {
            "Repaired"
        };
        let place = if hop.node.is_empty() {
            String::new()
        } else {
            format!(" on {}", hop.node)
        };
        vec![
            format!("{verdict} at {}{place}: {}", hop.kind().word(), hop.text),
            format!("To do: {}", hop.advice),
        ]
    });
    for (at, path) in report.paths.iter().enumerate() {
        let whole = verbose || at < PATHS_SHOWN;
        lines.extend((whole || at == PATHS_SHOWN).then(String::new));
        lines.push(format!("{}: {}", path.title, label(state(path))));
        let width = path
            .hops
            .iter()
            .map(|hop| swarm_text::escape(&hop.node).chars().count())
            .max()
            .unwrap_or(0);
        let shown = path
            .hops
            .iter()
            .filter(|hop| whole || !hop.via.is_empty() || hop.state() != HopState::Healthy);
        lines.extend(shown.map(|hop| {
            format!(
                "  {:8}  {:10}  {:width$}  {}",
                label(hop.state()),
                hop.kind().word(),
                swarm_text::escape(&hop.node),
                hop.text
            )
        }));
    }
    if !verbose && report.paths.len() > PATHS_SHOWN {
        lines.push(format!(
            "{} paths checked: use --verbose to show every hop",
            report.paths.len()
        ));
    }
    if report.untried > 0 {
        lines.push(format!(
            "up to {} more task pairs were not checked: to check a specific pair, pass task names such as web.7",
            report.untried
        ));
    }
    if !report.denials.is_empty() {
        lines.extend(["", "Denied by policy:"].map(str::to_owned));
    }
    let denials = report
        .denials
        .iter()
        .take(if verbose { usize::MAX } else { DENIALS_SHOWN });
    lines.extend(denials.map(|denial| {
        format!(
            "  {} × {}->{}:{} on {}",
            denial.count, denial.from, denial.to, denial.port, denial.network
        )
    }));
    lines.into_iter().collect()
}

fn as_json(report: &CheckNetworksResponse) -> Value {
    let hop = |hop: &Hop| {
        let mut fields = json!({"Kind": hop.kind().word(), "State": word(hop.state()), "Node": hop.node, "Text": hop.text, "Advice": hop.advice});
        if !hop.peer.is_empty() {
            let way = if hop.via.is_empty() {
                "direct"
            } else {
                "relay"
            };
            fields["Peer"] = json!(hop.peer);
            fields["RoundTripMs"] = json!(hop.round_trip_micros as f64 / 1e3);
            fields["Way"] = json!(way);
            fields["Via"] = json!(hop.via);
        }
        fields
    };
    let paths = report.paths.iter().map(|path| json!({"Title": path.title, "State": word(state(path)), "Hops": path.hops.iter().map(hop).collect::<Value>()}));
    let denials = report.denials.iter().map(|one| json!({"Network": one.network, "From": one.from, "To": one.to, "Port": one.port, "Count": one.count}));
    json!({"Paths": paths.collect::<Value>(), "Denied": denials.collect::<Value>(), "Untried": report.untried})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_report_says_how_to_see_the_rest() {
        for (count, verbose, expected) in [(3, false, false), (4, false, true), (4, true, false)] {
            let report = CheckNetworksResponse {
                paths: vec![CheckedPath::default(); count],
                ..CheckNetworksResponse::default()
            };
            assert_eq!(text(&report, verbose).contains("--verbose"), expected);
        }
    }
}
