//! `swarm backup`, and the places that hold backups.

mod create;
mod images;
pub mod location;
mod ls;
pub mod ownership;
pub mod record;
mod schedule;
pub mod verify;

use swarm_text::spelling;

use self::create::Create;
use self::schedule::Schedule;
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::Result;
use crate::output;

/// Words that users may try as commands of `swarm backup`, and the command that each may mean.
const VERBS: [(&str, &str); 6] = [
    (
        "create add make new now run save start take export",
        "swarm backup create PATH",
    ),
    (
        "ls list history info inspect ps show status",
        "swarm backup ls",
    ),
    ("verify check test validate", "swarm backup verify"),
    (
        "restore recover rollback import load undo",
        "swarm restore PATH",
    ),
    (
        "schedule unschedule cancel disable enable off stop update",
        "swarm backup schedule",
    ),
    (
        "prune clean cleanup delete expire forget purge remove rm",
        "swarm backup schedule --keep N",
    ),
];

/// Create, schedule and check backups of the swarm
#[derive(clap::Args, Debug)]
#[command(
    mut_args(|arg| arg.hide(true)),
    after_help = "Without a command, `swarm backup` accepts the arguments of `create` and of `schedule`. To restore a backup, see `swarm restore`."
)]
pub struct Backup {
    #[command(flatten)]
    short: Schedule,
    /// The arguments of an unknown command.
    #[arg(value_hint = clap::ValueHint::Other)]
    rest: Vec<String>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    Create(Create),
    #[command(alias = "list")]
    Ls(ls::Ls),
    #[command(mut_arg("path", |arg| arg.requires("every")))]
    Schedule(Schedule),
    Verify(verify::Verify),
}

impl Backup {
    /// Returns the command that is named, or that the arguments stand for.
    fn command(self) -> Result<Command> {
        if let Some(extra) = self.rest.first() {
            return Err(match self.stray_verb() {
                Some((word, meant)) => {
                    format!("{word:?} is not a command of `swarm backup`. Did you mean `{meant}`?")
                }
                None => format!("unexpected argument {extra:?}: see `swarm backup --help`"),
            }
            .into());
        }
        match (self.command, self.short) {
            (Some(_), short) if short.is_given() => Err(
                "put the options after `create`, `ls`, `schedule` or `verify`; for a file of that name, use ./NAME".into(),
            ),
            (Some(command), _) => Ok(command),
            (None, Schedule { every: None, path: Some(path), options, .. }) => Ok(Command::Create(Create { options, path })),
            (None, short) => Ok(Command::Schedule(short)),
        }
    }

    /// Returns a warning if the path looks like a command. Scripts may use such a path, so it is
    /// no error.
    fn warning(&self) -> Option<String> {
        let (word, meant) = self.stray_verb().filter(|_| self.rest.is_empty())?;
        Some(format!(
            "WARNING: {word:?} is not a command of `swarm backup`, so it is the path of a new backup. Did you mean `{meant}`? For a path, write ./{word}"
        ))
    }

    /// Returns the path if it looks like a command, and the command that it may mean.
    fn stray_verb(&self) -> Option<(&str, &str)> {
        let word = self.short.path.as_ref()?.to_str()?;
        if self.command.is_some() || !word.chars().all(char::is_alphabetic) {
            return None;
        }
        let known = Vec::from_iter(VERBS.iter().flat_map(|(verbs, _)| verbs.split(' ')));
        let verb = spelling::nearest(&word.to_lowercase(), &known)?;
        let (_, meant) = VERBS
            .iter()
            .find(|(verbs, _)| verbs.split(' ').any(|it| it == verb))?;
        Some((word, meant))
    }
}

pub async fn run(flags: Backup, target: &Target) -> Result {
    if let Some(warning) = flags.warning() {
        output::warn(&warning);
    }
    match flags.command()? {
        Command::Create(flags) => create::run(flags, &Daemon::connect(target).await?).await,
        Command::Schedule(flags) => schedule::run(flags, &Daemon::connect(target).await?).await,
        // With a location, these work without a daemon.
        Command::Ls(flags) => ls::run(flags, target).await,
        Command::Verify(flags) => verify::run(flags, target).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    fn parse(line: &str) -> Option<Backup> {
        let command = Backup::augment_args(clap::Command::new("backup").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split_whitespace());
        Backup::from_arg_matches(&matches.ok()?).ok()
    }

    fn meaning(line: &str) -> Option<String> {
        Some(format!("{:?}", parse(line)?.command().ok()?))
    }

    #[test]
    fn the_forms_without_a_command_mean_create_or_schedule() {
        for line in [
            "create file",
            "create -",
            "create --volume db --passphrase-file key dir",
            "schedule ",
            "schedule --off",
            "schedule --format json",
            "schedule --every 6h --keep 3 --volumes dir",
        ] {
            let short = line.split_once(' ').unwrap().1;
            assert_eq!(meaning(line).expect(line), meaning(short).expect(short));
        }
    }

    #[test]
    fn no_argument_is_ignored() {
        for line in [
            "create",
            "create --every 6h dir",
            "schedule dir",
            "schedule --every 6h",
            "--off schedule",
            "--volumes create dir",
            "--every 6h schedule",
            "restore file",
        ] {
            assert_eq!(meaning(line), None, "{line}");
        }
    }

    #[test]
    fn a_path_that_looks_like_a_command_gets_a_warning() {
        let warning = |line| parse(line).unwrap().warning();
        for (line, meant) in [
            ("restore", "`swarm restore"),
            ("prune", "--keep"),
            ("verfy", "backup verify"),
            ("LS", "backup ls"),
            ("--volumes craete", "backup create"),
        ] {
            assert!(warning(line).expect(line).contains(meant), "{line}");
        }
        for line in [
            "./restore",
            "restore/",
            "create restore",
            "nightly",
            "-",
            "",
        ] {
            assert_eq!(warning(line), None, "{line}");
        }
    }
}
