//! Completes a log filter: `swarm_agent` covers the crates that the agent is built from, and the
//! Raft library stays quiet unless the filter names it. Pure.

use tracing::level_filters::LevelFilter;

/// The Raft library, which logs every heartbeat and vote at the level `info`.
const RAFT: &str = "openraft";
const AGENT: &str = "swarm_agent";

/// Aliases for log targets, as (alias, crate).
const ALIASES: [(&str, &str); 5] = [
    ("swarm_agent::sys", "swarm_sys"),
    ("swarm_agent::network", "swarm_network"),
    ("swarm_agent::runtime", "swarm_runtime"),
    ("swarm_agent::runtime::images", "swarm_image"),
    ("swarm_agent::containers", "swarm_engine"),
];

/// Adds a directive for each crate that a `swarm_agent` directive in `filter` refers to, and one
/// that limits the Raft library to warnings. `filter` has the syntax of `RUST_LOG`.
///
/// For example, `swarm_agent::network::dns=debug` also sets `swarm_network::dns=debug`.
#[must_use]
pub fn expand(filter: &str) -> String {
    // If two directives have the same target, the later one wins. So order the generated directives
    // from general to specific, and put the user's own directives last.
    let mut directives: Vec<_> = filter.split(',').map(split_target).collect();
    directives.sort_by_key(|(target, _)| target.len());
    let mut expanded = String::new();
    let is_verbose = |level: LevelFilter| level > LevelFilter::WARN;
    let mut targets = directives.iter().map(|(target, _)| *target);
    if !targets.clone().any(|target| target == RAFT)
        && targets.any(|target| target.parse().is_ok_and(is_verbose))
    {
        expanded.extend([RAFT, "=warn,"]);
    }
    for (target, rest) in directives {
        for resolved in resolve(target) {
            expanded.extend([&resolved, rest, ","]);
        }
    }
    expanded + filter
}

/// Splits a directive into its target and the rest: the span and the level.
fn split_target(directive: &str) -> (&str, &str) {
    let directive = directive.trim();
    directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
}

/// Returns the targets in other crates that `target` covers. Targets match by prefix.
fn resolve(target: &str) -> impl Iterator<Item = String> {
    let aliases = ALIASES.iter().filter(|_| target.starts_with(AGENT));
    aliases.filter_map(move |(alias, name)| match target.strip_prefix(alias) {
        Some(module) => Some(format!("{name}{module}")),
        None => alias.starts_with(target).then(|| (*name).to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Returns the sample targets for which `filter` enables debug messages.
    fn enabled(filter: &str) -> String {
        macro_rules! probe {
            ($($target:literal)*) => {
                [$(tracing::enabled!(target: $target, Level::DEBUG).then_some($target)),*]
            };
        }
        let filter = EnvFilter::builder().parse(expand(filter)).unwrap();
        let subscriber = tracing_subscriber::registry().with(filter);
        let targets = tracing::subscriber::with_default(subscriber, || {
            probe!("swarm_agent::tasks" "swarm_sys" "swarm_network::dns" "swarm_network::lb"
                "swarm_runtime" "swarm_image::pull" "swarm_engine" "swarm_manager")
        });
        let targets: Vec<_> = targets.into_iter().flatten().collect();
        targets.join(" ").replace("swarm_", "")
    }

    #[test]
    fn agent_directives_enable_the_crates_of_the_agent() {
        let all = "agent::tasks sys network::dns network::lb runtime image::pull engine";
        for (filter, expected) in [
            ("swarm_agent=debug", all),
            ("info,swarm_agent", all),
            ("swarm_agent::tasks=debug", "agent::tasks"),
            ("swarm_agent::network=debug", "network::dns network::lb"),
            ("swarm_agent::network::dns=debug", "network::dns"),
            ("swarm_agent::runtime=debug", "runtime image::pull"),
            ("swarm_agent::runtime::images::pull=debug", "image::pull"),
            ("swarm_agent::containers=debug", "engine"),
            // The more specific directive applies, wherever it is in the filter.
            ("swarm_agent::containers=debug,swarm_agent=warn", "engine"),
            ("swarm_engine=debug,swarm_agent=warn", "engine"),
        ] {
            assert_eq!(enabled(filter), expected, "{filter}");
        }
    }

    #[test]
    fn the_raft_library_is_verbose_only_if_it_is_named() {
        for (filter, expected) in [
            ("info", "openraft=warn,info"),
            ("swarm=warn,DEBUG", "openraft=warn,swarm=warn,DEBUG"),
            ("info,openraft=info", "info,openraft=info"),
            ("error", "error"),
        ] {
            assert_eq!(expand(filter), expected);
        }
    }

    #[test]
    fn spans_are_kept() {
        assert_eq!(
            expand("swarm_agent::network[task{id=a}]=trace"),
            "swarm_network[task{id=a}]=trace,swarm_agent::network[task{id=a}]=trace"
        );
    }

    #[test]
    fn other_filters_are_unchanged() {
        for filter in [
            "",
            "info,openraft=warn",
            "swarm=debug",
            "[task]=debug",
            "=,é[",
        ] {
            assert_eq!(expand(filter), filter);
        }
    }
}
