//! Diagnostic commands: `why`, `status`, `whatif`, `events`, `audit`, `diff`, `show`, `dashboard`.

mod dashboard;
mod diff;
mod events;
pub mod findings;
mod period;
mod show;
mod standbys;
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
    /// List changes made by users and their access to tasks, with user name and source address (default: the last hour)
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

/// The object kinds that the command line accepts.
const KINDS: [ObjectKind; 13] = [
    ObjectKind::Service,
    ObjectKind::Task,
    ObjectKind::Node,
    ObjectKind::Network,
    ObjectKind::Secret,
    ObjectKind::Config,
    ObjectKind::ClusterContainer,
    ObjectKind::ClusterVolume,
    ObjectKind::VolumeMove,
    ObjectKind::VolumeRestore,
    ObjectKind::Certificate,
    ObjectKind::ClusterImage,
    ObjectKind::Cluster,
];

/// Parses the name of an object kind.
fn kind(word: &str) -> std::result::Result<ObjectKind, String> {
    let found = KINDS.into_iter().find(|kind| kind.word() == word);
    found.ok_or_else(|| {
        let all = KINDS.map(ObjectKind::word);
        format!("unknown kind {word:?}: must be one of {}", all.join(", "))
    })
}
