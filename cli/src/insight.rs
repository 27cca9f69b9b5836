//! What people ask when something is wrong: `swarm why`, `status`, `whatif`, `events`, `diff`, `show`.

mod dashboard;
mod diff;
mod events;
mod show;
mod status;
mod whatif;
mod why;

use swarm_proto::v1::ObjectKind;

use crate::daemon::Daemon;
use crate::failure::Result;

/// See `swarm --help`.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Why(why::Why),
    Status(status::Status),
    Whatif(whatif::Whatif),
    Events(events::Events),
    /// List who has changed what, and from where: of the last hour unless told otherwise
    Audit(events::Events),
    Diff(diff::Diff),
    Show(show::Show),
    Dashboard(dashboard::Dashboard),
}

/// Does what was asked.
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

/// Kinds that people name.
const KINDS: [(&str, ObjectKind); 8] = [
    ("service", ObjectKind::Service),
    ("task", ObjectKind::Task),
    ("node", ObjectKind::Node),
    ("network", ObjectKind::Network),
    ("secret", ObjectKind::Secret),
    ("config", ObjectKind::Config),
    ("container", ObjectKind::ClusterContainer),
    ("cluster", ObjectKind::Cluster),
];

/// The kind of this name.
fn kind(word: &str) -> std::result::Result<ObjectKind, String> {
    let found = KINDS.iter().find(|(known, _)| *known == word);
    found.map(|(_, kind)| *kind).ok_or_else(|| {
        let all: Vec<&str> = KINDS.iter().map(|(word, _)| *word).collect();
        format!("unknown kind {word:?}: one of {}", all.join(", "))
    })
}

/// "service", for an object of an answer.
fn word(kind: ObjectKind) -> &'static str {
    kind.word()
}
