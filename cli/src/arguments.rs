//! Parses the command line as the `docker` CLI does, which is more lenient than `clap`. No I/O.

mod examples;
mod headings;
mod help;
mod invocation;

use std::ffi::OsString;

use clap::builder::BoolishValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command, CommandFactory as _, FromArgMatches as _};
use swarm_text::spelling;

pub use self::invocation::Invocation;
use crate::Cli;

/// The hint shown when a service command is given `-v` or `--volume`, which only `run` accepts.
const MOUNT: &str =
    "for a service, use --mount type=bind,source=/on/the/host,target=/in/the/container";

/// Flags of `docker run`, each with the equivalent service flag.
const SERVICE_EQUIVALENTS: [(&str, &str); 9] = [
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

/// Commands of Docker and similar tools that `swarm` lacks, each with a hint on what to use instead.
const COMMANDS: [(&str, &str); 12] = [
    ("swarm up", "use `swarm deploy`"),
    ("swarm down", "use `swarm stack rm STACK`"),
    (
        "swarm compose",
        "use `swarm deploy` for `up`, and `swarm stack` for `logs`, `ps`, `config` and `down`",
    ),
    (
        "swarm rollback",
        "use `swarm stack rollback STACK`, or `swarm service rollback SERVICE` for one service",
    ),
    ("swarm stack undo", "use `swarm stack rollback STACK`"),
    (
        "swarm container",
        "use the top-level commands: `swarm run`, `swarm ps`, `swarm rm` …",
    ),
    (
        "swarm push",
        "use `swarm image push`, which stores the image in the cluster",
    ),
    (
        "swarm image inspect",
        "use `swarm inspect` for an image on this node, or `swarm image ls --format json` for a pushed one",
    ),
    ("swarm image load", "use `swarm load`"),
    ("swarm image pull", "use `swarm pull`"),
    ("swarm image save", "use `swarm save`"),
    ("swarm image tag", "use `swarm tag`"),
];

/// The commands whose surplus argument is probably a secret, or a part of one that lacks its quotes.
const TAKE_SECRETS: [&str; 8] = [
    "swarm join",
    "swarm login",
    "swarm notify add",
    "swarm notify heartbeat",
    "swarm recover",
    "swarm secret create",
    "swarm secret update",
    "swarm unlock",
];

/// Parses a whole command line, starting with the program name.
///
/// A flag that takes a value consumes the next word, even if it starts with a hyphen. If a flag is
/// repeated, the last value wins. Boolean flags accept an explicit value (`--force=true`).
pub fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let words: Vec<OsString> = words.into_iter().collect();
    // Preparing the help of all commands takes longer than most requests, and only errors need it.
    let quick = adapted_for(Cli::command(), &words).try_get_matches_from(&words);
    let with_help = |_| adapted(program(), &next_word_is_the_value).try_get_matches_from(&words);
    let matches = quick.or_else(with_help).or_else(|error| {
        if error.kind() != ErrorKind::TooManyValues {
            return with_ps_option(&words).ok_or(error);
        }
        // Retry with boolean flags accepting a value (`--force=true`). The first attempt does not
        // allow this, because `--help` would then show a value for every boolean flag.
        let adapt = |arg| allow_explicit_bool(next_word_is_the_value(arg));
        adapted(program(), &adapt).try_get_matches_from(&words)
    });
    let matches = matches.map_err(without_credentials)?;
    Ok(Cli {
        invocation: Invocation::of(&matches),
        ..Cli::from_arg_matches(&matches)?
    })
}

/// Masks the password in an invalid address, which clap repeats in its message.
fn without_credentials(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue) {
        let masked = swarm_text::secrets::mask_address(value).into_owned();
        error.insert(ContextKind::InvalidValue, ContextValue::String(masked));
    }
    error
}

/// Parses `top CONTAINER -H`, in which `-H` has no value, and so is the option of `ps`.
fn with_ps_option(words: &[OsString]) -> Option<clap::ArgMatches> {
    let (last, rest) = words.split_last().filter(|(last, _)| *last == "-H")?;
    let escaped = rest.iter().cloned().chain(["--".into(), last.clone()]);
    let matches = program().try_get_matches_from(escaped).ok()?;
    let has_options = matches.subcommand_matches("top")?.contains_id("ps_options");
    has_options.then_some(matches)
}

/// Returns the definition of the command line with its complete help.
pub fn program() -> Command {
    help::grouped(headings::added(examples::added(Cli::command(), "")))
}

/// Returns a command and all commands below it, each with its path, such as "service ls".
#[cfg(test)]
pub fn all_commands(command: &Command) -> Vec<(String, &Command)> {
    let mut all = vec![(String::new(), command)];
    for inner in command.get_subcommands() {
        let path = |rest| format!("{} {rest}", inner.get_name()).trim_end().to_owned();
        all.extend(
            all_commands(inner)
                .into_iter()
                .map(|(rest, one)| (path(rest), one)),
        );
    }
    all
}

fn adapted(command: Command, adapt: &dyn Fn(Arg) -> Arg) -> Command {
    command
        .mut_args(adapt)
        .mut_subcommands(|inner| adapted(inner, adapt))
}

/// Applies [`next_word_is_the_value`] only to the commands that `words` may name.
fn adapted_for(command: Command, words: &[OsString]) -> Command {
    let is_named = |inner: &Command| {
        let mut names = inner.get_all_aliases().chain([inner.get_name()]);
        names.any(|name| words.iter().any(|word| word == name))
    };
    command
        .mut_args(next_word_is_the_value)
        .mut_subcommands(|inner| {
            if is_named(&inner) {
                adapted_for(inner, words)
            } else {
                inner
            }
        })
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
    if takes_a_word && !arg.is_positional() {
        arg.allow_hyphen_values(true)
    } else {
        arg
    }
}

fn allow_explicit_bool(arg: Arg) -> Arg {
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

/// Returns the command that a parse error concerns, e.g. "swarm service update".
pub fn command_path(error: &clap::Error) -> String {
    let Some(usage) = error.get(ContextKind::Usage).map(ToString::to_string) else {
        return "swarm".to_owned();
    };
    let words = usage.trim_start_matches("Usage:").split_whitespace();
    let path = words.take_while(|word| word.starts_with(|first: char| first.is_ascii_lowercase()));
    path.collect::<Vec<_>>().join(" ")
}

/// Formats a parse error as one sentence, followed by the usage or a pointer to `--help`.
pub fn usage(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let mut parts = text.trim_end().split("\n\n");
    let what = parts.next().unwrap_or_default();
    let what = what.strip_prefix("error: ").unwrap_or(what);
    let usage = parts.find_map(|part| part.strip_prefix("Usage: "));
    let command = command_path(error);
    let path: Vec<&str> = command.split(' ').collect();
    let what = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::UnknownArgument, Some(ContextValue::String(flag))) if flag.starts_with('-') => {
            let similar = match error.get(ContextKind::SuggestedArg) {
                Some(ContextValue::String(similar)) => Some(similar.clone()),
                _ => None,
            };
            unknown_flag(flag, &path, similar)
        }
        (ErrorKind::UnknownArgument, _) if TAKE_SECRETS.contains(&command.as_str()) => {
            "too many arguments; the surplus one is not repeated, because it may be a secret"
                .to_owned()
        }
        (_, Some(ContextValue::String(flag)))
            if flag.starts_with("--password-stdin")
                && error.get(ContextKind::InvalidValue).is_some() =>
        {
            "--password-stdin takes no value: write the password to STDIN".to_owned()
        }
        (ErrorKind::InvalidSubcommand, _) => match error.get(ContextKind::InvalidSubcommand) {
            Some(ContextValue::String(word)) => {
                let similar = match error.get(ContextKind::SuggestedSubcommand) {
                    Some(ContextValue::Strings(similar)) => similar.as_slice(),
                    _ => &[],
                };
                let mut similar = spelling::all_nearest(word, similar.iter().map(String::as_str));
                similar.sort_unstable();
                unknown_command(&format!("{} {word}", path.join(" ")), &similar)
            }
            _ => what.to_owned(),
        },
        (ErrorKind::WrongNumberOfValues | ErrorKind::TooFewValues, _) => {
            format!("{} needs more arguments", path.join(" "))
        }
        // clap lists missing arguments one per line; join them.
        _ => what
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .replace("invalid digit found in string", "expected a whole number"),
    };
    match (error.kind(), usage) {
        (ErrorKind::UnknownArgument, Some(_)) => {
            format!("{what}\n\nSee `{} --help`.", path.join(" "))
        }
        (_, Some(usage)) => format!("{what}\n\nUsage: {usage}"),
        (_, None) => what,
    }
}

/// Formats the error for an unknown command. `similar` has the commands with the nearest spelling.
fn unknown_command(command: &str, similar: &[&str]) -> String {
    match (
        COMMANDS.iter().find(|(known, _)| *known == command),
        similar,
    ) {
        (Some((_, what)), _) => format!("unknown command: {command}: {what}"),
        (None, []) => format!("unknown command: {command}"),
        (None, meant) => format!(
            "unknown command: {command}; did you mean {}?",
            meant.join(" or ")
        ),
    }
}

/// Formats the error for an unknown flag. `similar` is the spelling that clap suggests.
fn unknown_flag(flag: &str, path: &[&str], similar: Option<String>) -> String {
    let mut command = &Cli::command();
    for name in path.iter().skip(1) {
        command = command.find_subcommand(name).unwrap_or(command);
    }
    let has = |flag: &str| {
        let name = flag.strip_prefix("--");
        name.is_some() && command.get_arguments().any(|arg| arg.get_long() == name)
    };
    let renamed = SERVICE_EQUIVALENTS
        .iter()
        .find(|(theirs, _)| *theirs == flag);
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
