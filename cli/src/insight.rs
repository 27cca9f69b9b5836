//! Diagnostic commands: `why`, `status`, `whatif`, `events`, `audit`, `diff`, `show`, `dashboard`.

mod dashboard;
mod diff;
mod events;
pub mod findings;
mod period;
mod show;
mod status;
mod whatif;
mod why;

use swarm_proto::v1::ObjectKind;

use crate::daemon::Daemon;
use crate::failure::Result;

/// The diagnostic commands.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Why(why::Why),
    Status(status::Status),
    Whatif(whatif::Whatif),
    Events(events::Events),
    /// List changes made by users, with user name and source address (default: the last hour)
    Audit(events::Events),
    Diff(diff::Diff),
    Show(show::Show),
    Dashboard(dashboard::Dashboard),
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Why(flags) => why::run(flags, daemon).await,
        Command::Status(flags) => status::run(flags, daemon).await,
        Command::Whatif(flags) => whatif::run(flags, daemon).await,
        Command::Events(flags) => events::run(flags, false, daemon).await,
        Command::Audit(flags) => events::run(flags, true, daemon).await,
        Command::Diff(flags) => diff::run(flags, daemon).await,
        Command::Show(flags) => show::run(flags, daemon).await,
        Command::Dashboard(flags) => dashboard::run(flags, daemon).await,
    }
}

/// The object kinds, by their names on the command line.
const KINDS: [(&str, ObjectKind); 12] = [
    ("service", ObjectKind::Service),
    ("task", ObjectKind::Task),
    ("node", ObjectKind::Node),
    ("network", ObjectKind::Network),
    ("secret", ObjectKind::Secret),
    ("config", ObjectKind::Config),
    ("container", ObjectKind::ClusterContainer),
    ("volume", ObjectKind::ClusterVolume),
    ("volume_move", ObjectKind::VolumeMove),
    ("certificate", ObjectKind::Certificate),
    ("image", ObjectKind::ClusterImage),
    ("cluster", ObjectKind::Cluster),
];

/// Parses the name of an object kind.
fn kind(word: &str) -> std::result::Result<ObjectKind, String> {
    let found = KINDS.iter().find(|(known, _)| *known == word);
    found.map(|(_, kind)| *kind).ok_or_else(|| {
        let all: Vec<&str> = KINDS.iter().map(|(word, _)| *word).collect();
        format!("unknown kind {word:?}: must be one of {}", all.join(", "))
    })
}

/// Returns the name of an object kind for output, e.g. "service".
fn word(kind: ObjectKind) -> &'static str {
    kind.word()
}
