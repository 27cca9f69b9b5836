//! Lays out `swarm --help` with the commands in groups, as `docker --help` does. clap itself has
//! only one heading for all subcommands.

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;

/// The headings, each with the names of its commands.
const GROUPS: [(&str, &str); 8] = [
    (
        "Common Commands",
        "deploy stack service node status why logs exec dashboard",
    ),
    (
        "Application Commands",
        "image route network volume secret config certificate login logout",
    ),
    (
        "Diagnostic Commands",
        "events audit notify diff show whatif inspect stats top attach cp port-forward",
    ),
    (
        "Cluster Commands",
        "init join join-token leave info cluster cert ca upgrade rebalance import",
    ),
    (
        "Recovery Commands",
        "backup restore recover unlock unlock-key",
    ),
    (
        "Container Commands (this node)",
        "run ps create start stop restart kill rm pause unpause port rename update wait",
    ),
    (
        "Image Commands (this node)",
        "images pull load save tag rmi",
    ),
    ("Other Commands", "context version completion"),
];

/// Replaces the program's list of commands in its help with one list for each group.
pub(super) fn grouped(program: Command) -> Command {
    let (header, literal) = (
        program.get_styles().get_header(),
        program.get_styles().get_literal(),
    );
    let names = GROUPS.iter().flat_map(|(_, names)| names.split(' '));
    let width = names.map(str::len).max().unwrap_or_default();
    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names
            .split(' ')
            .filter_map(|name| program.find_subcommand(name))
        {
            let (name, summary) = (command.get_name(), summary(command));
            let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {summary}");
        }
    }
    let _ = write!(
        template,
        "\n{header}Global Options:{header:#}\n{{options}}{{after-help}}\n\nRun `swarm COMMAND --help` for more information on a command."
    );
    program.help_template(template)
}

/// Returns a command's description, followed by its aliases.
fn summary(command: &Command) -> String {
    let about = command.get_about().cloned().unwrap_or_default();
    match command.get_visible_aliases().collect::<Vec<_>>().join(", ") {
        aliases if aliases.is_empty() => about.to_string(),
        aliases => format!("{about} [aliases: {aliases}]"),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::{Cli, arguments};

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let program = Cli::command();
        let visible = program.get_subcommands().filter(|one| !one.is_hide_set());
        let mut commands: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.split(' '))
            .collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }

    #[test]
    fn only_the_top_level_help_has_groups() {
        let help = |line: &str| {
            let words = line.split(' ').map(Into::into);
            arguments::parse(words).unwrap_err().to_string()
        };
        for line in ["swarm", "swarm -h", "swarm --help", "swarm help"] {
            let help = help(line);
            for part in [
                "Usage: swarm ",
                "\nCluster Commands:\n  init ",
                "[aliases: net]",
                "--version",
            ] {
                assert!(help.contains(part), "{part}: {help}");
            }
        }
        let help = help("swarm service --help");
        assert!(
            help.contains("\nCommands:\n") && !help.contains("Cluster Commands"),
            "{help}"
        );
    }
}
