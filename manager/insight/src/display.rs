//! Formats durations, counts and object names for messages. Pure.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::names::task_short_name;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{ClusterVolume, Task};
use swarm_store::State;

/// Maximum number of characters in a line of a program's output.
const LINE_MAX: usize = 200;

/// Formats a duration with one unit: "12 s", "4 min", "3 h", "2 days".
pub(crate) fn format_duration(span: Duration) -> String {
    let seconds = span.as_secs();
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        7200..=172_799 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats the time elapsed as " for 4 min". Returns an empty string if `since` is unknown.
pub(crate) fn for_duration(since: Option<&Timestamp>, now: Duration) -> String {
    since.map_or_else(String::new, |since| {
        format!(
            " for {}",
            format_duration(now.saturating_sub(since_epoch(since)))
        )
    })
}

/// Formats a past time relative to `now`: "4 min ago".
pub(crate) fn ago(at: &Timestamp, now: Duration) -> String {
    format!(
        "{} ago",
        format_duration(now.saturating_sub(since_epoch(at)))
    )
}

/// Formats a Unix time as "02:30 UTC". Unlike "4 min ago", the text does not change over time.
pub(crate) fn time_of_day(at: Duration) -> String {
    let minutes = at.as_secs() / 60;
    format!("{:02}:{:02} UTC", minutes / 60 % 24, minutes % 60)
}

/// Formats a count with a singular or plural noun: "1 task", "3 tasks".
pub(crate) fn count(number: usize, one: &str) -> String {
    match number {
        1 => format!("1 {one}"),
        _ => format!("{number} {one}s"),
    }
}

/// Joins the first `shown` items: "a, b and 7 more".
pub(crate) fn short_list(all: &[String], shown: usize) -> String {
    match all.len().saturating_sub(shown) {
        0 => all.join(", "),
        more => format!("{} and {more} more", all[..shown].join(", ")),
    }
}

/// Returns a task's display name: "web.1", or "agent.h1" for a global service.
pub(crate) fn task(state: &State, task: &Task) -> String {
    let name = task_short_name(task);
    match name.strip_suffix(&task.node_id) {
        Some(service) if task.slot == 0 => format!("{service}{}", state.hostname_of(&task.node_id)),
        _ => name,
    }
}

/// Says where the data is if the volume was created empty beside others of its name.
pub(crate) fn empty_copy(volume: &ClusterVolume) -> Option<String> {
    (!volume.created_beside.is_empty()).then(|| {
        format!(
            "a further, empty copy of {} on {}; the data is on {}",
            volume.name(),
            volume.hostname,
            volume.created_beside.join(", ")
        )
    })
}

/// Shortens a line of a program's output. Tabs become spaces, because clients would escape them.
pub(crate) fn output_line(line: &str) -> String {
    let kept = line.trim_end().chars().take(LINE_MAX);
    kept.map(|c| if c == '\t' { ' ' } else { c }).collect()
}

/// Returns an image reference without its digest.
pub(crate) fn image(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_one_unit() {
        for (seconds, text) in [
            (0, "0 s"),
            (119, "119 s"),
            (120, "2 min"),
            (7200, "2 h"),
            (200_000, "2 days"),
        ] {
            assert_eq!(format_duration(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn output_has_no_tabs() {
        assert_eq!(output_line("\tat main\t1\n"), " at main 1");
    }

    #[test]
    fn long_lists_are_truncated() {
        let all: Vec<String> = ["a", "b", "c"].map(str::to_owned).to_vec();
        assert_eq!(short_list(&all, 3), "a, b, c");
        assert_eq!(short_list(&all, 1), "a and 2 more");
    }
}
