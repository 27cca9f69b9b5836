//! Times and names in sentences. Pure.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_manager::clock::since_epoch;
use swarm_proto::names::task_short_name;
use swarm_proto::v1::Task;
use swarm_store::State;

/// "12 s", "4 min", "3 h", "2 days"
pub(crate) fn span(span: Duration) -> String {
    let seconds = span.as_secs();
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        7200..=172_799 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// " for 4 min"; nothing if it is not known since when.
pub(crate) fn lasting(since: Option<&Timestamp>, now: Duration) -> String {
    since.map_or_else(String::new, |since| {
        format!(" for {}", span(now.saturating_sub(since_epoch(since))))
    })
}

/// "1 task", "3 tasks"
pub(crate) fn count(number: usize, one: &str) -> String {
    match number {
        1 => format!("1 {one}"),
        _ => format!("{number} {one}s"),
    }
}

/// The first few of a list: "a, b and 7 more".
pub(crate) fn few(all: &[String], shown: usize) -> String {
    match all.len().saturating_sub(shown) {
        0 => all.join(", "),
        more => format!("{} and {more} more", all[..shown].join(", ")),
    }
}

/// What people call a node, by its ID; one that is gone has nothing else.
pub(crate) fn host<'a>(state: &'a State, node_id: &'a str) -> &'a str {
    state.node(node_id).map_or(node_id, |node| node.hostname())
}

/// "web.1"; a task of a global service by its node's name: "agent.h1".
pub(crate) fn task(state: &State, task: &Task) -> String {
    let name = task_short_name(task);
    match name.strip_suffix(&task.node_id) {
        Some(service) if task.slot == 0 => format!("{service}{}", host(state, &task.node_id)),
        _ => name,
    }
}

/// An image without its digest.
pub(crate) fn image(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_one_unit() {
        for (seconds, text) in [
            (0, "0 s"),
            (119, "119 s"),
            (120, "2 min"),
            (7200, "2 h"),
            (200_000, "2 days"),
        ] {
            assert_eq!(span(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn long_lists_are_counted() {
        let all: Vec<String> = ["a", "b", "c"].map(str::to_owned).to_vec();
        assert_eq!(few(&all, 3), "a, b, c");
        assert_eq!(few(&all, 1), "a and 2 more");
    }
}
