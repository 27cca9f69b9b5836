//! A parsed command line as plain words, for the features that treat all commands alike. No I/O.

use clap::ArgMatches;
use clap::parser::ValueSource;

/// The command that was invoked, with its arguments.
#[derive(Debug, Default)]
pub struct Invocation {
    /// The command's path without aliases, such as "service ls".
    pub command: String,
    matches: ArgMatches,
}

impl Invocation {
    /// Descends to the innermost subcommand.
    pub(super) fn of(mut matches: &ArgMatches) -> Self {
        let mut path = Vec::new();
        while let Some((name, inner)) = matches.subcommand() {
            path.push(name);
            matches = inner;
        }
        Self {
            command: path.join(" "),
            matches: matches.clone(),
        }
    }

    /// Returns the clap ID and the values of each argument on the command line.
    pub fn arguments(&self) -> impl Iterator<Item = (&str, Vec<&str>)> {
        self.matches.ids().filter_map(|id| {
            let values = self.matches.try_get_raw(id.as_str()).ok()??;
            let is_given = self.matches.value_source(id.as_str()) == Some(ValueSource::CommandLine);
            is_given.then(|| (id.as_str(), values.filter_map(|one| one.to_str()).collect()))
        })
    }

    fn is_set(&self, id: &str) -> bool {
        matches!(self.matches.try_get_one(id), Ok(Some(true)))
    }

    /// Returns what to show while the command is silent. Returns `None` if it is to be quiet, or if
    /// it relays a stream, in which silence is normal.
    pub fn activity(&self) -> Option<&'static str> {
        if self.is_set("quiet") || self.is_set("follow") {
            return None;
        }
        Some(match self.command.as_str() {
            "exec" | "attach" | "logs" | "service logs" | "stats" => return None,
            "run" if !self.is_set("detach") => return None,
            "start" if self.is_set("attach") || self.is_set("interactive") => return None,
            "run" | "start" | "restart" => "Starting",
            "stop" | "wait" => "Waiting for the container to stop",
            "init" => "Initializing the swarm",
            "join" => "Joining the swarm",
            "leave" => "Leaving the swarm",
            "backup" | "volume backup" => "Backing up",
            "restore" | "volume restore" => "Restoring",
            "recover" => "Recovering",
            "upgrade" => "Upgrading",
            "login" | "pull" => "Waiting for the registry",
            "network check" => "Checking the network",
            "node drain" | "rebalance" => "Waiting for tasks to move",
            _ => "Waiting for swarmd",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invocation(line: &str) -> Invocation {
        let words = line.split(' ').map(Into::into);
        crate::arguments::parse(words).unwrap().invocation
    }

    #[test]
    fn aliases_are_resolved_and_defaults_are_left_out() {
        let found = invocation("swarm net remove a b");
        assert_eq!(found.command, "network rm");
        let arguments: Vec<_> = found.arguments().collect();
        assert!(arguments.contains(&("networks", vec!["a", "b"])));
        assert!(arguments.iter().all(|(id, _)| *id != "force"));
    }

    #[test]
    fn streams_and_quiet_commands_show_no_activity() {
        for line in ["run x", "events -f", "exec a b", "service update -q a"] {
            assert_eq!(invocation(&format!("swarm {line}")).activity(), None);
        }
        for line in ["run -d x", "events", "stop a", "service update a"] {
            assert!(invocation(&format!("swarm {line}")).activity().is_some());
        }
    }
}
