//! `swarm restore`

use std::path::{Path, PathBuf};

use swarm_proto::v1::RestoreRequest;

use super::{Addresses, Passphrase, counted};
use crate::daemon::{Daemon, chunks};
use crate::failure::Result;
use crate::output;

/// Make this node, which is in no swarm, the manager of what a backup has
#[derive(clap::Args, Debug)]
pub struct Restore {
    #[command(flatten)]
    addresses: Addresses,
    /// The nodes of the backup are gone: do not wait for them, nor for their volumes
    #[arg(long)]
    forget_nodes: bool,
    /// Only check that the backup opens, and say what it has; on any node
    #[arg(long)]
    dry_run: bool,
    /// Restore although a manager of the swarm still answers
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    passphrase: Passphrase,
    /// What `swarm backup` has written, or "-" for standard input
    file: PathBuf,
}

pub async fn run(flags: Restore, daemon: &Daemon) -> Result {
    let file = std::fs::read(if flags.file == Path::new("-") {
        Path::new("/dev/stdin")
    } else {
        &flags.file
    })
    .map_err(|error| format!("cannot read {}: {error}", flags.file.display()))?;
    let first = RestoreRequest {
        passphrase: flags.passphrase.get(false)?,
        addresses: Some(flags.addresses.into()),
        forget_nodes: flags.forget_nodes,
        dry_run: flags.dry_run,
        force: flags.force,
        ..RestoreRequest::default()
    };
    let rest = chunks(&file.into()).map(|data| RestoreRequest {
        data,
        ..RestoreRequest::default()
    });
    let done = daemon
        .recovery()
        .restore(tokio_stream::iter([first].into_iter().chain(rest)))
        .await?
        .into_inner();
    let (objects, nodes) = (counted(&done.objects), done.nodes.join(" "));
    if flags.dry_run {
        return output::line(&format!(
            "The backup is whole. It has {objects}, and the nodes {nodes}."
        ));
    }
    output::lines([
        format!("Swarm restored with {objects}. This node is its only manager.").as_str(),
        "",
        "On new nodes, and on those that are left and do not become Ready by themselves, run:",
        "",
        &format!("    swarm join --token {} {}", done.token, done.addr),
        "",
        "Then `swarm node promote` some of them, and `swarm rebalance`.",
    ])?;
    for warning in &done.warnings {
        output::line(warning)?;
    }
    if !nodes.is_empty() {
        output::lines([
            "The backup's nodes are awaited for half a minute; then their tasks run elsewhere. Remove those that are gone:",
            "",
            &format!("    swarm node rm --force {nodes}"),
        ])?;
    }
    Ok(())
}
