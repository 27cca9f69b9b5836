//! `swarm route logs`: prints the access logs of all nodes.

use serde_json::{Value, json};
use swarm_proto::traffic::LOG_TAIL_MAX;
use swarm_proto::v1::{RouteLogLine, RouteLogsRequest};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::logs::{tail, time_flag};
use crate::output::human::rfc3339;
use crate::output::{self, JsonFlag};

/// Fetch the access log of routes, from all nodes
#[derive(clap::Args, Debug)]
pub struct Logs {
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Show requests since timestamp (e.g. "2026-01-02T13:23:37Z") or relative (e.g. "42m" for 42
    /// minutes)
    #[arg(long)]
    since: Option<String>,
    /// Show only requests with these statuses (e.g. "404" or "4xx,5xx")
    #[arg(long, value_delimiter = ',', value_parser = status)]
    status: Vec<u32>,
    /// Number of past requests to show, or "all"; at most 10,000
    #[arg(short = 'n', long, default_value = "all", allow_hyphen_values = true)]
    tail: String,
    #[command(flatten)]
    json: JsonFlag,
    /// Host name of a route (default: all requests)
    #[arg(value_name = "HOST")]
    host_name: Option<String>,
}

/// Parses a status code, or a class such as "5xx" into its first digit.
fn status(text: &str) -> std::result::Result<u32, String> {
    let parsed = match text.to_ascii_lowercase().strip_suffix("xx") {
        Some(class) => class.parse().ok().filter(|it| (1..=9).contains(it)),
        None => text.parse().ok().filter(|it| (100..=999).contains(it)),
    };
    parsed.ok_or_else(|| "expected a status such as 404, or a class such as 5xx".to_owned())
}

/// Prints one line for each request.
pub async fn run(flags: Logs, daemon: &Daemon) -> Result {
    let wanted = tail(&flags.tail)?.and_then(|lines| u32::try_from(lines).ok());
    let request = RouteLogsRequest {
        host: flags.host_name.unwrap_or_default(),
        follow: flags.follow,
        tail: wanted,
        since: time_flag("since", flags.since.as_deref())?,
        statuses: flags.status,
        scope: None,
    };
    let mut messages = daemon.insight().route_logs(request).await?.into_inner();
    let (mut count, is_json) = (0, flags.json.is_set());
    let may_be_cut = wanted.is_none_or(|lines| lines > LOG_TAIL_MAX);
    while let Some(message) = messages.message().await? {
        count += message.lines.len();
        output::lines(message.lines.iter().map(|line| {
            if is_json {
                as_json(line).to_string()
            } else {
                text(line)
            }
        }))?;
        for why in message.missing {
            output::warn(&format!("the log lacks the requests to {why}"));
        }
        if message.caught_up && may_be_cut && count >= LOG_TAIL_MAX as usize {
            output::warn(&format!(
                "only the last {LOG_TAIL_MAX} requests are shown: name a host, or use --status"
            ));
        }
    }
    if flags.follow {
        Err("the access logs of all nodes have ended".into())
    } else {
        Ok(())
    }
}

fn text(line: &RouteLogLine) -> String {
    let RouteLogLine {
        node,
        client,
        method,
        host,
        path,
        status,
        bytes,
        ..
    } = line;
    let (time, millis) = (rfc3339(line.time.as_ref()), line.micros as f64 / 1e3);
    let mut text =
        format!("{time} {node} {client} {method} {host}{path} {status} {bytes}B {millis:.1}ms");
    for part in [&line.service, &line.backend] {
        if !part.is_empty() {
            text = format!("{text} {part}");
        }
    }
    match line.error.as_str() {
        "" => text,
        error => format!("{text} ({error})"),
    }
}

fn as_json(line: &RouteLogLine) -> Value {
    json!({
        "Time": rfc3339(line.time.as_ref()),
        "Node": line.node,
        "Client": line.client,
        "Scheme": line.scheme,
        "Protocol": line.protocol,
        "Method": line.method,
        "Host": line.host,
        "Path": line.path,
        "Status": line.status,
        "Bytes": line.bytes,
        "Micros": line.micros,
        "Service": line.service,
        "Backend": line.backend,
        "Retries": line.retries,
        "Error": line.error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_a_code_or_a_class() {
        assert_eq!(["404", "5xx", "5XX"].map(status), [Ok(404), Ok(5), Ok(5)]);
        for invalid in ["", "5", "xx", "50x", "55xx", "1000", "-1"] {
            assert!(status(invalid).is_err(), "{invalid}");
        }
    }
}
