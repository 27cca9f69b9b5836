//! Reads the arguments as Docker's command line does, where `clap` would be stricter. Pure.

use std::ffi::OsString;

use clap::builder::BoolishValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command, CommandFactory as _, FromArgMatches as _};

use crate::Cli;

/// What `run` takes and services do not.
const MOUNT: &str =
    "a service takes --mount type=bind,source=/on/the/host,target=/in/the/container";

/// What other commands of Docker's call it, and what services do.
const OTHERWISE: [(&str, &str); 9] = [
    ("--add-host", "--host"),
    ("--cpus", "--limit-cpu"),
    ("--group-add", "--group"),
    ("--memory", "--limit-memory"),
    ("--memory-reservation", "--reserve-memory"),
    ("--net", "--network"),
    ("--pids-limit", "--limit-pids"),
    ("--restart", "--restart-condition"),
    ("--stop-timeout", "--stop-grace-period"),
];

/// Commands of Docker's that are called otherwise here, and what to do.
const COMMANDS: [(&str, &str); 2] = [
    (
        "swarm container",
        "its verbs are `swarm`'s own: `swarm run`, `swarm ps`, `swarm rm` …",
    ),
    (
        "swarm image",
        "its verbs are `swarm`'s own: `swarm images`, `swarm pull`, `swarm rmi` …",
    ),
];

/// Reads a whole command line, the program's name first.
///
/// The next word is the value of a flag that takes one, whatever it looks like; of a flag that is
/// given twice the last counts; flags that are on or off may say so (`--force=true`).
pub fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let words: Vec<OsString> = words.into_iter().collect();
    let plain = adapted(Cli::command(), &next_word_is_the_value);
    let matches = plain.try_get_matches_from(&words).or_else(|error| {
        if error.kind() != ErrorKind::TooManyValues {
            return Err(error);
        }
        // Not at once: the help would show a value for each of these flags.
        let adapt = |arg| may_say_so(next_word_is_the_value(arg));
        adapted(Cli::command(), &adapt).try_get_matches_from(&words)
    })?;
    Cli::from_arg_matches(&matches)
}

fn adapted(command: Command, adapt: &dyn Fn(Arg) -> Arg) -> Command {
    command
        .mut_args(adapt)
        .mut_subcommands(|inner| adapted(inner, adapt))
}

fn next_word_is_the_value(arg: Arg) -> Arg {
    let arg = match arg.get_action() {
        ArgAction::Set | ArgAction::SetTrue if !arg.is_positional() => {
            let id = arg.get_id().clone();
            arg.overrides_with(id)
        }
        _ => arg,
    };
    let takes_a_word = arg.get_action().takes_values() && !arg.is_require_equals_set();
    match takes_a_word && !arg.is_positional() {
        true => arg.allow_hyphen_values(true),
        false => arg,
    }
}

fn may_say_so(arg: Arg) -> Arg {
    match arg.get_action() {
        ArgAction::SetTrue => arg
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .value_parser(BoolishValueParser::new())
            .default_missing_value("true")
            .default_value("false"),
        _ => arg,
    }
}

/// What is wrong with the arguments, in one sentence, and where more is said.
pub fn usage(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let mut parts = text.trim_end().split("\n\n");
    let what = parts.next().unwrap_or_default();
    let what = what.strip_prefix("error: ").unwrap_or(what);
    let usage = parts.find_map(|part| part.strip_prefix("Usage: "));
    // "swarm service update"
    let path: Vec<&str> = usage
        .unwrap_or("swarm")
        .split_whitespace()
        .take_while(|word| word.starts_with(|first: char| first.is_ascii_lowercase()))
        .collect();
    let what = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::UnknownArgument, Some(ContextValue::String(flag))) if flag.starts_with('-') => {
            let similar = match error.get(ContextKind::SuggestedArg) {
                Some(ContextValue::String(similar)) => Some(similar.clone()),
                _ => None,
            };
            unknown_flag(flag, &path, similar)
        }
        (ErrorKind::InvalidSubcommand, _) => match error.get(ContextKind::InvalidSubcommand) {
            Some(ContextValue::String(word)) => {
                unknown_command(&format!("{} {word}", path.join(" ")))
            }
            _ => what.to_owned(),
        },
        (ErrorKind::WrongNumberOfValues | ErrorKind::TooFewValues, _) => {
            format!("{} needs more arguments", path.join(" "))
        }
        // What is missing, each on a line.
        _ => what
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .replace("invalid digit found in string", "it must be a whole number"),
    };
    match (error.kind(), usage) {
        (ErrorKind::UnknownArgument, Some(_)) => {
            format!("{what}\n\nSee `{} --help`.", path.join(" "))
        }
        (_, Some(usage)) => format!("{what}\n\nUsage: {usage}"),
        (_, None) => what,
    }
}

fn unknown_command(command: &str) -> String {
    match COMMANDS.iter().find(|(known, _)| *known == command) {
        Some((_, what)) => format!("unknown command: {command}: {what}"),
        None => format!("unknown command: {command}"),
    }
}

/// `similar`: a flag that is written nearly like that.
fn unknown_flag(flag: &str, path: &[&str], similar: Option<String>) -> String {
    let mut command = &Cli::command();
    for name in path.iter().skip(1) {
        command = command.find_subcommand(name).unwrap_or(command);
    }
    let has = |flag: &str| {
        let name = flag.strip_prefix("--");
        name.is_some() && command.get_arguments().any(|arg| arg.get_long() == name)
    };
    let renamed = OTHERWISE.iter().find(|(theirs, _)| *theirs == flag);
    let renamed = renamed.map(|(_, ours)| (*ours).to_owned());
    let meant = [
        renamed,
        Some(format!("{flag}-add")),
        Some(format!("{flag}s")),
        similar,
    ];
    if let Some(meant) = meant.into_iter().flatten().find(|flag| has(flag)) {
        return format!("unknown flag: {flag}; did you mean {meant}?");
    }
    match flag {
        "-v" | "--volume" => format!("unknown flag: {flag}; {MOUNT}"),
        _ => format!("unknown flag: {flag}"),
    }
}

#[cfg(test)]
mod tests;
