//! `swarm volume move`, and the moves of `swarm node drain --move-volumes`.
//!
//! The managers and nodes carry out a move. The CLI only starts it and shows its progress, so it
//! may exit and attach again at any time.

mod progress;
mod restart;

use std::time::Duration;

use swarm_proto::v1::{
    EvacuateVolumesRequest, MovePhase, MoveRequest, MoveVolumeRequest, ObjectKind, VolumeMove,
    VolumeRef,
};
use tonic::Code;

use self::progress::Display;
use super::inventory::{self, hostname, node_reference, refers_to_node};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::judge::{self, Judge, Slots};
use crate::{output, retry};

/// How long `volume move` waits for the tasks to run again after the volumes have moved.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);
/// The exit status of a process that SIGINT has ended.
const EXIT_INTERRUPTED: u8 = 130;
/// How long a node may take to report that it has removed a volume.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Move a volume, and the tasks that use it, to another node
#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "The tasks keep running while the data is copied, and stop only for the last changes.\n\
    Run the command again to follow a move that is in progress."
)]
pub struct Move {
    /// Node that has the volume; required if several nodes have a volume of that name
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Exit immediately instead of waiting for the move to complete
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Cancel the volume's move; the volume stays on its node
    #[arg(long, conflicts_with_all = ["node", "detach"])]
    cancel: bool,
    /// Volume name or ID
    volume: String,
    /// Node to move the volume to
    #[arg(required_unless_present = "cancel")]
    node: Option<String>,
}

/// Starts, attaches to or cancels a move.
pub async fn run(flags: Move, daemon: &Daemon) -> Result {
    let volume = VolumeRef {
        r#ref: flags.volume,
        node: node_reference(daemon, flags.from).await?,
    };
    if flags.cancel {
        return cancel(&volume, daemon).await;
    }
    let nodes = inventory::nodes(daemon).await?;
    let request = MoveVolumeRequest {
        volume: Some(volume),
        target: node_reference(daemon, flags.node).await?,
    };
    let mut started = daemon.volume_moves().move_volume(request.clone()).await;
    if started
        .as_ref()
        .is_err_and(|it| it.code() == Code::FailedPrecondition)
    {
        await_removals(daemon, &request.target).await;
        started = daemon.volume_moves().move_volume(request).await;
    }
    let started = started?.into_inner();
    let mut display = Display::new(nodes, flags.quiet);
    display.announce(&started)?;
    if flags.detach {
        return Ok(());
    }
    let name = started.volumes.first().map_or("", |volume| &volume.name);
    let wait = async {
        let ended = display.follow(daemon, vec![started.clone()]).await?;
        check_complete(&ended, &display)?;
        let slots = judge::slots(&restart::awaited(daemon, &ended).await?);
        Judge::of_restart(daemon)
            .wait(&slots, "the data has moved", RESTART_TIMEOUT, flags.quiet)
            .await
    };
    until_interrupted(wait, name).await
}

/// Waits briefly for the diverged volumes on `target` to lose their records. A fail-back has just removed
/// them, and their node may not have reported that yet.
async fn await_removals(daemon: &Daemon, target: &str) {
    let pending = async || {
        let all = inventory::volumes(daemon, Default::default()).await?;
        let diverged = all.iter().filter(|idle| {
            refers_to_node(target, &idle.node_id, &idle.hostname)
                && all
                    .iter()
                    .any(|used| used.name() == idle.name() && idle.has_diverged_from(used))
        });
        Ok(Vec::from_iter(diverged.map(|it| it.id.clone())))
    };
    let gone = daemon.follow(&[ObjectKind::ClusterVolume], true, pending);
    // The next request explains what is still in the way.
    let _ = tokio::time::timeout(REMOVAL_TIMEOUT, gone).await;
}

/// Moves the volume with this ID to a node, unless it is there or has gone along with another.
pub async fn move_to(daemon: &Daemon, id: &str, target: &str) -> Result {
    let records = inventory::volumes(daemon, inventory::named(id)).await?;
    if records
        .iter()
        .any(|it| it.generation > 0 || it.node_id == target)
    {
        return Ok(());
    }
    let flags = Move {
        from: None,
        detach: false,
        quiet: false,
        cancel: false,
        volume: id.to_owned(),
        node: Some(target.to_owned()),
    };
    run(flags, daemon).await
}

/// Moves all volumes that tie tasks to the node. Returns their slots, and the
/// reasons why the remaining ones cannot move.
pub async fn evacuate(daemon: &Daemon, node_id: &str) -> Result<(Slots, Vec<String>)> {
    let mut display = Display::new(inventory::nodes(daemon).await?, false);
    let mut moved = Vec::new();
    // The managers may start only some of the moves at a time.
    loop {
        let batch = retry::across_failover(async || {
            let node = node_id.to_owned();
            let request = EvacuateVolumesRequest { node };
            let batch = daemon.volume_moves().evacuate_volumes(request).await;
            Ok(batch?.into_inner())
        })
        .await?;
        if batch.moves.is_empty() {
            batch.unused.iter().for_each(|text| output::warn(text));
            return Ok((restart::awaited(daemon, &moved).await?, batch.skipped));
        }
        for started in &batch.moves {
            display.announce(started)?;
        }
        let ended = display.follow(daemon, batch.moves).await?;
        check_complete(&ended, &display)?;
        moved.extend(ended);
    }
}

/// Runs `wait` until Ctrl-C, and then says how to cancel the move of `volume`.
pub async fn until_interrupted<T>(
    wait: impl Future<Output = Result<T>>,
    volume: &str,
) -> Result<T> {
    tokio::select! {
        result = wait => result,
        _ = tokio::signal::ctrl_c() => {
            output::warn("Operation continuing in background.");
            output::warn(&format!(
                "Run the command again to follow it, or `swarm volume move --cancel {volume}` to cancel a move."
            ));
            Err(Failure::Exit(EXIT_INTERRUPTED))
        }
    }
}

/// Fails with a line for each move that has failed or was cancelled.
fn check_complete(ended: &[VolumeMove], display: &Display) -> Result {
    let failures = ended.iter().filter_map(|moving| {
        let outcome = match moving.phase() {
            MovePhase::Complete => return None,
            MovePhase::Cancelled => "was cancelled".to_owned(),
            _ => format!("failed: {}", moving.message),
        };
        Some(format!(
            "the move of {} to {} {outcome}; the data stays on {}",
            moving.names(),
            display.hostname(&moving.target),
            display.hostname(&moving.source)
        ))
    });
    match failures.collect::<Vec<_>>() {
        lines if lines.is_empty() => Ok(()),
        lines => Err(Failure::Lines(lines)),
    }
}

async fn cancel(volume: &VolumeRef, daemon: &Daemon) -> Result {
    let (name, from) = (&volume.r#ref, &volume.node);
    let nodes = inventory::nodes(daemon).await?;
    let volumes = inventory::volumes(daemon, inventory::named(name)).await?;
    let mut moves = inventory::active_moves(daemon).await?;
    moves.retain(|moving| {
        let source = hostname(&nodes, &moving.source);
        !name.is_empty()
            && volumes.iter().any(|volume| moving.includes(&volume.id))
            && (from.is_empty() || refers_to_node(from, &moving.source, source))
    });
    let moving = match &moves[..] {
        [moving] => moving,
        [] if volumes.is_empty() => {
            return Err(Failure::Missing(format!("no such volume: {name}")));
        }
        [] => return Err(format!("volume {name} has no move in progress").into()),
        several => {
            let sources = several.iter().map(|one| hostname(&nodes, &one.source));
            let sources = sources.collect::<Vec<_>>().join(", ");
            let text = format!("volumes named {name} are moving from {sources}: add --from NODE");
            return Err(text.into());
        }
    };
    let id = moving.id.clone();
    let mut client = daemon.volume_moves();
    let ended = client.cancel_move(MoveRequest { id }).await?.into_inner();
    if ended.phase() == MovePhase::Complete {
        let target = hostname(&nodes, &ended.target);
        return Err(format!("cannot cancel: volume {name} has already moved to {target}").into());
    }
    output::line(&format!(
        "Cancelled the move of {}; the data stays on {}.",
        moving.names(),
        hostname(&nodes, &moving.source)
    ))
}
