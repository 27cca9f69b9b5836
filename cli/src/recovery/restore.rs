//! `swarm restore`

use std::path::{Path, PathBuf};

use swarm_proto::v1::RestoreRequest;

use super::{Addresses, contents_as_json, counted};
use crate::daemon::{Daemon, chunks};
use crate::failure::Result;
use crate::output::{self, DryRunFormat};
use crate::passphrase::Passphrase;

/// Restore a swarm from a backup, with this node as its manager; the node must not be in a swarm
#[derive(clap::Args, Debug)]
pub struct Restore {
    #[command(flatten)]
    addresses: Addresses,
    /// Treat the nodes in the backup as lost; services still wait for their volumes
    #[arg(long)]
    forget_nodes: bool,
    /// Only verify the backup and show its contents; works on any node
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    /// Restore even if a manager of the swarm is still reachable
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    passphrase: Passphrase,
    /// File written by `swarm backup`, or "-" for STDIN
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
        .await?;
    let done = output::warned(done);
    if flags.format.is_json(flags.dry_run) {
        return output::json(&contents_as_json(&done));
    }
    let (objects, nodes) = (counted(&done.objects), done.nodes.join(" "));
    if flags.dry_run {
        return output::line(&format!(
            "The backup is valid. It contains {objects}, and the nodes {nodes}."
        ));
    }
    output::lines([
        format!("Swarm restored with {objects}. This node is its only manager.").as_str(),
        "",
        "On new nodes, and on remaining nodes that do not become Ready automatically, run:",
        "",
        &format!("    swarm join --token {} {}", done.token, done.addr),
        "",
        "Then add managers with `swarm node promote`, and run `swarm rebalance`.",
    ])?;
    for warning in &done.warnings {
        output::line(warning)?;
    }
    if !nodes.is_empty() {
        output::lines([
            format!(
                "The nodes in the backup ({nodes}) have 30 seconds to reconnect before their tasks are rescheduled."
            )
            .as_str(),
            "If one is lost and `swarm node ls` shows it as Down, remove it with `swarm node rm NODE`.",
        ])?;
    }
    Ok(())
}
