//! `swarm events` and `swarm audit`

use serde_json::json;
use swarm_proto::v1::{EventsRequest, Happening, ObjectKind};

use super::period;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::filter::ParsedFilters;
use crate::output;
use crate::output::human::{now, rfc3339};

/// The period shown when neither `--since` nor `--follow` is given.
const DEFAULT_SINCE: &str = "1h";

/// List what has changed in the swarm, with old and new values (default: the last hour)
#[derive(clap::Args, Debug)]
pub struct Events {
    /// Stream new events as they occur
    #[arg(short, long)]
    follow: bool,
    /// Show events since a timestamp (e.g. "2026-01-02T13:23:37Z", "03:14") or relative (e.g.
    /// "42m")
    #[arg(long)]
    since: Option<String>,
    /// Show events until a timestamp
    #[arg(long)]
    until: Option<String>,
    /// Filter output: type=task, event=failed, service=web, node=h1, volume=data, name=web.1
    #[arg(long)]
    filter: Vec<String>,
    /// Format output: 'json'
    #[arg(long)]
    format: Option<String>,
}

const FILTERS: &[&str] = &[
    "type", "event", "service", "node", "network", "task", "volume", "name",
];

/// The filters whose values name objects.
const OBJECT_FILTERS: [&str; 6] = ["service", "node", "network", "task", "volume", "name"];

/// Prints one line per event. If `by_users` is set, prints only the changes that users made, each
/// with the user's name.
pub async fn run(flags: Events, by_users: bool, daemon: &Daemon) -> Result {
    let is_json = is_json(flags.format.as_deref())?;
    let given = filters(&flags.filter)?;
    let now = now();
    let since = flags.since.as_deref();
    let since = since.or((!flags.follow).then_some(DEFAULT_SINCE));
    let since = since
        .map(|text| period::start("since", text, now))
        .transpose()?;
    let until = flags.until.as_deref();
    let until = until.or((!flags.follow).then_some("0"));
    let until = until
        .map(|text| period::end("until", text, since.as_ref(), now))
        .transpose()?;
    let kinds = swarm_flag_values::each(&given.values("type"), super::kind)?;
    let objects = OBJECT_FILTERS.map(|key| given.values(key));
    let request = EventsRequest {
        since,
        until,
        kinds: kinds.into_iter().map(Into::into).collect(),
        refs: objects.concat(),
        actions: given.values("event"),
        by_people: by_users,
    };
    let mut events = daemon.insight().events(request).await?.into_inner();
    while let Some(message) = events.message().await? {
        let wanted = message
            .events
            .iter()
            .filter(|event| matches_each_key(event, &objects));
        output::lines(wanted.map(|event| {
            if is_json {
                as_json(event).to_string()
            } else {
                line(event, by_users)
            }
        }))?;
    }
    match until {
        Some(_) => Ok(()),
        None => Err("the stream of events has ended: swarmd has stopped, or this node is no longer a manager".into()),
    }
}

fn filters(given: &[String]) -> std::result::Result<ParsedFilters, String> {
    ParsedFilters::parse(given, FILTERS)
        .map_err(|error| format!("{error}; the filters are {}", FILTERS.join(", ")))
}

/// Returns whether an event matches a value of each key that has any, as in Docker. The manager
/// sends the events that match any value.
fn matches_each_key(event: &Happening, keys: &[Vec<String>]) -> bool {
    let is_about = |wanted: &String| event.is_about(wanted);
    keys.iter()
        .all(|values| values.is_empty() || values.iter().any(is_about))
}

/// Parses a `--format` flag whose only value is "json".
pub(super) fn is_json(format: Option<&str>) -> Result<bool> {
    match format {
        None => Ok(false),
        Some("json") => Ok(true),
        Some(other) => Err(format!("unknown format {other:?}: only json is supported").into()),
    }
}

fn as_json(event: &Happening) -> serde_json::Value {
    json!({
        "Time": rfc3339(event.at.as_ref()),
        "Type": event.kind().word(),
        "ID": event.id,
        "Name": event.name,
        "Action": event.action,
        "Detail": event.detail,
        "Node": event.node,
        "ServiceID": event.service_id,
        "Index": event.index,
        "Who": event.author.as_ref().map(|author| &author.name),
        "From": event.author.as_ref().map(|author| &author.from),
    })
}

/// Formats an event, e.g. "2026-12-24 19:40:01  task web.1 failed on h1: exit code 1".
fn line(event: &Happening, with_author: bool) -> String {
    let author = event.author.as_ref().filter(|_| with_author);
    let author = author
        .map(|author| format!("{} from {}  ", author.name, author.from))
        .unwrap_or_default();
    let at = period::local(&event.at.unwrap_or_default());
    let subject = match event.kind() {
        ObjectKind::Cluster => "cluster".to_owned(),
        kind => format!("{} {}", kind.word(), event.name),
    };
    let mut text = format!("{at}  {author}{subject} {}", event.action);
    if !event.node.is_empty() {
        text.push_str(&format!(" on {}", event.node));
    }
    // Skip the detail text if it only repeats the node's name, which is already shown.
    let place = ["on ", "for "].map(|word| format!("{word}{}", event.node));
    if !event.detail.is_empty() && !place.contains(&event.detail) {
        text.push_str(&format!(": {}", event.detail));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_keys_narrow_the_events_and_a_repeated_key_widens_them() {
        let event = Happening {
            name: "web.1".to_owned(),
            node: "h1".to_owned(),
            ..Happening::default()
        };
        for (line, expected) in [
            ("service=web node=h1", true),
            ("service=web node=h2", false),
            ("service=db node=h1", false),
            ("service=db service=web task=web.1", true),
            ("event=failed", true),
        ] {
            let given = filters(&Vec::from_iter(line.split(' ').map(str::to_owned))).unwrap();
            let keys = OBJECT_FILTERS.map(|key| given.values(key));
            assert_eq!(matches_each_key(&event, &keys), expected, "{line}");
        }
    }

    #[test]
    fn an_unknown_filter_lists_the_valid_ones() {
        let error = filters(&["stack=shop".to_owned()]).unwrap_err();
        assert!(
            error.contains("'stack'; the filters are type, event"),
            "{error}"
        );
    }
}
