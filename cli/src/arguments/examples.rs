//! Adds the examples in `examples.txt` to the help of each command.
//!
//! In that file, a line such as `[service create]` starts the examples of a command.

use clap::Command;

const EXAMPLES: &str = include_str!("examples.txt");

/// Adds the examples to a command and its subcommands, ahead of any notes that they have.
pub(super) fn added(command: Command, path: &str) -> Command {
    let mut text = String::from("Examples:");
    for line in of(path) {
        text.extend(["\n  ", line]);
    }
    if let Some(notes) = command.get_after_help() {
        text = format!("{text}\n\n{notes}");
    }
    command.after_help(text).mut_subcommands(|inner| {
        let path = format!("{path} {}", inner.get_name());
        added(inner, path.trim_start())
    })
}

/// Returns the examples of a command. The path of `swarm` itself is empty.
pub(super) fn of(path: &str) -> impl Iterator<Item = &'static str> {
    let section = EXAMPLES.split_once(&format!("[{path}]\n"));
    let lines = section.map_or("", |(_, rest)| rest).lines();
    lines.take_while(|line| !line.starts_with('['))
}
