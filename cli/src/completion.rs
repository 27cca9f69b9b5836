//! `swarm completion` and `swarm man`: shell completion of commands, flags and object names, and
//! manual pages.

mod values;

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

use clap::{Arg, Command, CommandFactory as _, FromArgMatches as _, ValueHint};
use clap_complete::CompleteEnv;
use clap_complete::engine::{
    ArgValueCompleter, CompletionCandidate, PathCompleter, ValueCompleter,
};
use clap_complete::env::Shells;

use crate::engine::Target;
use crate::failure::{Failure, Result};
use crate::names::{self, Kind};
use crate::output::{self, Text};
use crate::{Cli, arguments};

/// The environment variable that a shell sets to request completions.
const COMPLETE_VAR: &str = "COMPLETE";

/// The script for Bash. The one of `clap_complete` misreads every word with a colon in it.
const BASH_SCRIPT: &str = include_str!("completion/swarm.bash");

/// Generate the autocompletion script for a shell: source <(swarm completion bash)
#[derive(clap::Args, Debug)]
pub struct Completion {
    /// Shell to generate the script for
    #[arg(value_parser = ["bash", "zsh", "fish", "elvish", "powershell"])]
    shell: String,
}

/// Prints the completion script.
pub fn run(flags: &Completion) -> Result {
    let script = script(&flags.shell).map_err(|error| {
        Failure::Plain(format!("cannot generate the completion script: {error}"))
    })?;
    output::print(&Text::document(&script))
}

/// Returns the completion script for a shell.
pub fn script(shell: &str) -> io::Result<String> {
    if shell == "bash" {
        return Ok(BASH_SCRIPT.to_owned());
    }
    let shells = Shells::builtins();
    let completer = shells.completer(shell).ok_or(io::ErrorKind::Unsupported)?;
    let mut script = Vec::new();
    completer.write_registration(COMPLETE_VAR, "swarm", "swarm", "swarm", &mut script)?;
    String::from_utf8(script).map_err(io::Error::other)
}

/// Prints completions and exits, if the process was started by a shell's completion script.
pub fn complete_if_requested() {
    if std::env::var_os(COMPLETE_VAR).is_some() {
        CompleteEnv::with_factory(command)
            .bin("swarm")
            .completer("swarm")
            .complete();
    }
}

/// Returns the command line with a completer on each argument that needs one.
fn command() -> Command {
    fn adapted(command: Command, path: &str) -> Command {
        let command = command.mut_args(|argument| completed(path, argument));
        command.mut_subcommands(|inner| {
            let path = format!("{path} {}", inner.get_name());
            adapted(inner, path.trim_start())
        })
    }
    adapted(Cli::command(), "")
}

fn completed(command: &str, argument: Arg) -> Arg {
    if !argument.get_action().takes_values() || !argument.get_possible_values().is_empty() {
        return argument;
    }
    let id = argument.get_id().as_str();
    if let "file" | "env_file" | "label_file" | "cidfile" | "input" | "output" = id {
        return argument.value_hint(ValueHint::AnyPath);
    }
    let (values, kinds) = match (names::kinds(command, id), selected(command, line())) {
        ([_, ..], Some(kinds)) => (Vec::new(), kinds),
        (kinds, _) => (values::of(command, &argument), kinds),
    };
    let completer = Completer {
        values,
        kinds,
        suffix: match command {
            "cp" => ":",
            "service scale" => "=",
            "whatif" if id != "down" => "=",
            _ => "",
        },
        has_paths: command == "cp",
    };
    if completer.values.is_empty() && completer.kinds.is_empty() {
        argument
    } else if argument.is_trailing_var_arg_set() {
        // Only the first word is a name, as in "exec web ls -l".
        let name = argument
            .trailing_var_arg(false)
            .num_args(1)
            .value_name("NAME");
        name.add(ArgValueCompleter::new(completer))
    } else {
        argument.add(ArgValueCompleter::new(completer))
    }
}

/// Returns the words of the unfinished command line, which the completion script passes after "--".
fn line() -> impl Iterator<Item = OsString> {
    std::env::args_os().skip_while(|word| word != "--").skip(1)
}

/// Returns the kind that a finished word of the line selects, as in "swarm why node ".
fn selected(command: &str, line: impl Iterator<Item = OsString>) -> Option<&'static [Kind]> {
    let words: Vec<_> = line.skip_while(|word| word != command).collect();
    let (_unfinished, words) = words.split_last()?;
    words
        .iter()
        .find_map(|word| names::selected_by(command, word.to_str()?))
}

/// The candidates for one argument.
struct Completer {
    values: Vec<String>,
    kinds: &'static [Kind],
    /// The separator that follows a name, as in "web=3".
    suffix: &'static str,
    has_paths: bool,
}

impl ValueCompleter for Completer {
    fn complete(&self, current: &OsStr) -> Vec<CompletionCandidate> {
        let names = existing(self.kinds).into_iter().flatten();
        let names = names.map(|name| name + self.suffix);
        let all = self.values.iter().cloned().chain(names);
        let matching = all.filter(|one| one.starts_with(&*current.to_string_lossy()));
        let mut candidates: Vec<_> = matching.map(CompletionCandidate::new).collect();
        if self.has_paths {
            candidates.extend(PathCompleter::any().complete(current));
        }
        candidates
    }
}

/// Fetches the names of existing objects, if that is possible.
fn existing(kinds: &[Kind]) -> Option<impl IntoIterator<Item = String>> {
    kinds.first()?;
    let target = target(line())?;
    crate::ssh::mute();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().ok()?;
    let names = runtime.block_on(names::existing(kinds, &target));
    // Do not wait for a DNS lookup that has timed out.
    runtime.shutdown_background();
    Some(names)
}

/// Reads the global options from an unfinished command line and the environment.
fn target(words: impl Iterator<Item = OsString>) -> Option<Target> {
    // The shell has not expanded the words.
    let words =
        words.map(
            |word| match (Path::new(&word).strip_prefix("~"), std::env::home_dir()) {
                (Ok(rest), Some(home)) => home.join(rest).into_os_string(),
                _ => word,
            },
        );
    let program = Cli::command().ignore_errors(true);
    let target = Target::from_arg_matches(&program.try_get_matches_from(words).ok()?);
    target.ok()?.in_context().ok()
}

/// Generate the manual pages of all commands
#[derive(clap::Args, Debug)]
pub struct Man {
    /// Output directory
    directory: PathBuf,
}

/// Runs `swarm man`.
pub fn man(flags: &Man) -> Result {
    let directory = flags.directory.display();
    write_manual(&flags.directory)
        .map_err(|error| Failure::Plain(format!("cannot write to {directory}: {error}")))
}

/// Writes one page per command: swarm.1, swarm-service-create.1 and so on.
pub fn write_manual(directory: &Path) -> io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(arguments::program(), directory)
}

#[cfg(test)]
mod tests;
