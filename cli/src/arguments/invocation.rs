//! A parsed command line as plain words, for the features that treat all commands alike. No I/O.

use clap::ArgMatches;
use clap::parser::ValueSource;

use crate::output::activity::Activity;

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

    /// Returns whether the command connects to a host that is selected before it runs.
    pub fn uses_selected_host(&self) -> bool {
        // `node add` selects the manager itself.
        !matches!(
            self.command.as_str(),
            "completion" | "man" | "logout" | "stack config" | "node add"
        )
    }

    /// Returns whether the command refers to the connected node as "self", also by default.
    fn names_self(&self) -> bool {
        let mut values = self.arguments().flat_map(|(_, values)| values);
        values.any(|value| matches!(value, "self" | "node=self"))
            || (self.command == "node ps" && self.arguments().all(|(id, _)| id != "nodes"))
    }

    /// Returns whether another manager of the context may stand in for the first. That excludes the
    /// commands that need no manager, and those that would change something on the wrong node.
    pub fn may_use_any_manager(&self) -> bool {
        if !self.uses_selected_host() || self.names_self() {
            return false;
        }
        match self.command.as_str() {
            "start" | "unpause" | "rename" => false,
            "init" | "join" | "leave" | "unlock" | "recover" | "restore" | "node set-address" => {
                false
            }
            "stop" | "kill" | "restart" | "pause" | "rm" | "rmi" | "update" | "volume rm"
            | "volume prune" | "volume revive" | "volume assign" => {
                self.arguments().any(|(id, _)| id == "node")
            }
            _ => true,
        }
    }

    /// Returns what to show while the command is silent. Returns `None` if it is to be quiet, or if
    /// it relays a stream, in which silence is normal.
    pub fn activity(&self) -> Option<Activity> {
        use Activity::{Operation, Wait};
        if self.is_set("quiet") || self.is_set("follow") {
            return None;
        }
        Some(match self.command.as_str() {
            "exec" | "attach" | "logs" | "stats" => return None,
            "service logs" | "stack logs" | "route logs" => return None,
            "port-forward" | "system dial-stdio" => return None,
            "run" if !self.is_set("detach") => return None,
            "start" if self.is_set("attach") || self.is_set("interactive") => return None,
            "run" | "start" | "restart" => Wait("Starting"),
            "stop" | "wait" => Wait("Waiting for the container to stop"),
            "login" => Wait("Waiting for the registry"),
            // These print a line for each step of their tasks.
            "service create" | "service update" | "service scale" | "service rollback" => {
                Wait("Waiting for the service")
            }
            "init" => Operation("Initializing the swarm"),
            "join" => Operation("Joining the swarm"),
            "leave" => Operation("Leaving the swarm"),
            "ca" if self.is_set("rotate") => Operation("Rotating the root CA"),
            "backup" | "backup create" | "volume backup" => Operation("Backing up"),
            "backup ls" => Wait("Listing the backups"),
            "backup verify" => Operation("Verifying"),
            "restore" | "node restore" | "volume restore" => Operation("Restoring"),
            "recover" => Operation("Recovering"),
            "upgrade" => Operation("Upgrading"),
            "import" => Operation("Importing"),
            "pull" => Operation("Waiting for the registry"),
            "image push" => Operation("Pushing"),
            "certificate renew" | "certificate revoke" => Operation("Waiting for the CA"),
            "node add" => Operation("Adding nodes"),
            "save" => Operation("Saving"),
            "load" => Operation("Loading"),
            "cp" => Operation("Copying"),
            "deploy" | "stack deploy" | "stack rollback" => Operation("Deploying"),
            "stack rm" => Operation("Removing the stack"),
            "volume move" => Operation("Moving the volume"),
            "network check" => Operation("Checking the network"),
            "node drain" | "rebalance" => Operation("Waiting for tasks to move"),
            _ => Wait("Waiting for swarmd"),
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
    fn a_command_that_deletes_on_the_connected_node_never_goes_to_another() {
        for (line, expected) in [
            ("deploy", true),
            ("leave --force", false),
            ("volume rm data", false),
            ("volume rm --node self data", false),
            ("node drain self", false),
            ("node update --availability drain self", false),
            ("node drain h2", true),
            ("node ps", false),
            ("node ps h2", true),
            ("service ps -f node=self web", false),
            ("rename a b", false),
            ("volume rm --node h2 data", true),
        ] {
            let found = invocation(&format!("swarm {line}"));
            assert_eq!(found.may_use_any_manager(), expected, "{line}");
        }
    }

    #[test]
    fn only_long_operations_report_to_a_log() {
        let is_logged = |line: &str| {
            let activity = invocation(&format!("swarm {line}")).activity();
            matches!(activity, Some(Activity::Operation(_)))
        };
        for line in [
            "cp a:/b .",
            "save a",
            "node drain -w a",
            "net check",
            "ca --rotate",
        ] {
            assert!(is_logged(line), "{line}");
        }
        for line in ["cp -q a:/b .", "stop a", "run -d a", "service ls", "ca"] {
            assert!(!is_logged(line), "{line}");
        }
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
