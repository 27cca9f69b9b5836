//! Follows moves until they end, and shows their phases and progress.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use swarm_proto::v1::{MovePhase, MoveProgress, MoveRequest, Node, VolumeMove};
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

use super::restart;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::human::show_bytes;
use crate::output::screen::Screen;
use crate::retry;
use crate::volume::inventory;

/// Minimum time between two lines about the same pass, if the output is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The progress display for any number of moves.
pub(super) struct Display {
    screen: Screen,
    nodes: BTreeMap<String, Node>,
    /// The current pass of each move, by the move's ID.
    passes: BTreeMap<String, Pass>,
}

/// The observations of one pass over a move's data.
struct Pass {
    /// The move's attempt, its phase and the number of the pass.
    key: (u64, MovePhase, u32),
    first_seen: Instant,
    first_bytes: u64,
    last_drawn: Option<Instant>,
}

impl Pass {
    fn new(moving: &VolumeMove, now: Instant) -> Self {
        let progress = moving.progress.unwrap_or_default();
        Self {
            key: (moving.attempt, moving.phase(), progress.pass),
            first_seen: now,
            first_bytes: progress.done_bytes,
            last_drawn: None,
        }
    }

    /// Formats the progress, such as ": 120MB of 1GB, 60MB/s"; empty if none has been reported.
    fn amounts(&self, progress: MoveProgress, now: Instant) -> String {
        let (done, total) = (progress.done_bytes, progress.total_bytes);
        let mut text = match (done, total) {
            (0, 0) => return String::new(),
            _ if total < done => format!(": {}", show_bytes(done)),
            _ => format!(": {} of {}", show_bytes(done), show_bytes(total)),
        };
        let gained = u128::from(done.saturating_sub(self.first_bytes));
        let rate = (gained * 1000).checked_div((now - self.first_seen).as_millis());
        if let Some(rate @ 1..) = rate.and_then(|rate| u64::try_from(rate).ok()) {
            text.push_str(&format!(", {}/s", show_bytes(rate)));
        }
        text
    }
}

impl Display {
    pub(super) fn new(nodes: BTreeMap<String, Node>, quiet: bool) -> Self {
        Self {
            screen: Screen::new(quiet),
            nodes,
            passes: BTreeMap::new(),
        }
    }

    pub(super) fn hostname<'a>(&'a self, node_id: &'a str) -> &'a str {
        inventory::hostname(&self.nodes, node_id)
    }

    /// Says which volumes move where.
    pub(super) fn announce(&mut self, moving: &VolumeMove) -> Result {
        let (names, source) = (moving.names(), self.hostname(&moving.source));
        let target = self.hostname(&moving.target);
        let text = match moving.volumes.len() {
            1 => format!("Moving volume {names} from {source} to {target}"),
            _ => format!(
                "Moving volumes {names} from {source} to {target}: tasks mount them together"
            ),
        };
        self.screen.line(&text)
    }

    /// Shows the moves until all have ended, and returns their final states. Fails if all that
    /// remain wait for failing replicas, or for nodes that are down.
    pub(super) async fn follow(
        &mut self,
        daemon: &Daemon,
        moves: Vec<VolumeMove>,
    ) -> Result<Vec<VolumeMove>> {
        let mut active = moves.clone();
        let each = moves.into_iter().map(|one| Box::pin(watch(daemon, one)));
        let mut updates = stream::select_all(each);
        let mut ended = Vec::new();
        let mut since = Instant::now();
        loop {
            let Ok(update) = timeout_at(since + restart::GRACE, updates.next()).await else {
                check_nodes(&active, &inventory::nodes(daemon).await?)?;
                if active.iter().all(VolumeMove::awaits_turn) {
                    restart::check_awaited(daemon, &active).await?;
                }
                since = Instant::now();
                continue;
            };
            let Some(moving) = update else { break };
            let moving = moving.map_err(|failure| {
                let advice =
                    "The move continues in the background: run the command again to follow it.";
                let lines = failure.text().into_iter().chain([advice.to_owned()]);
                Failure::Lines(lines.collect())
            })?;
            self.draw(&moving, Instant::now())?;
            if !moving.awaits_turn() {
                since = Instant::now();
            }
            active.retain(|other| other.id != moving.id);
            if moving.is_active() {
                active.push(moving)
            } else {
                ended.push(moving)
            }
        }
        for moving in ended
            .iter()
            .filter(|moving| moving.phase() == MovePhase::Complete)
        {
            let (names, source) = (moving.names(), self.hostname(&moving.source));
            let text = format!(
                "The old copy of {names} stays on {source} until `swarm volume prune --node {source}` or `swarm volume rm NAME --node {source}` removes it."
            );
            self.screen.line(&text)?;
        }
        Ok(ended)
    }

    fn draw(&mut self, moving: &VolumeMove, now: Instant) -> Result {
        if let Some(text) = self.phase_line(moving, now) {
            let name = format!("{} {} {}", moving.id, moving.attempt, moving.phase);
            self.screen.draw(&name, &text)?;
        }
        // While the move is active, its message says what it waits for.
        let name = format!("{} message", moving.id);
        if moving.is_active() && !moving.message.is_empty() {
            self.screen
                .draw(&name, &format!("{}: {}", moving.names(), moving.message))
        } else {
            self.screen.erase(&name)
        }
    }

    /// Returns the line for the move's phase, or `None` if there is nothing to show yet.
    fn phase_line(&mut self, moving: &VolumeMove, now: Instant) -> Option<String> {
        let current = Pass::new(moving, now);
        if self
            .passes
            .get(&moving.id)
            .is_none_or(|known| known.key != current.key)
        {
            self.passes.insert(moving.id.clone(), current);
        }
        let pass = self.passes.get_mut(&moving.id)?;
        let is_recent = pass.last_drawn.is_some_and(|at| now - at < LINE_INTERVAL);
        if is_recent && self.screen.terminal.is_none() {
            return None;
        }
        pass.last_drawn = Some(now);
        let progress = moving.progress.unwrap_or_default();
        let amounts = pass.amounts(progress, now);
        let text = match moving.phase() {
            MovePhase::Copying if progress.pass > 1 => {
                format!("copying changes (pass {}){amounts}", progress.pass)
            }
            MovePhase::Copying => format!("copying{amounts}"),
            MovePhase::Stopping => "stopping tasks".to_owned(),
            MovePhase::Finishing => "sending the last changes and verifying".to_owned(),
            MovePhase::Complete => format!("moved to {}", self.hostname(&moving.target)),
            // The command's error reports these.
            MovePhase::Failed | MovePhase::Cancelled => return None,
        };
        Some(format!("{}: {text}", moving.names()))
    }
}

/// Streams the states of a move, up to its final state or an error.
fn watch(daemon: &Daemon, moving: VolumeMove) -> impl Stream<Item = Result<VolumeMove>> {
    stream::try_unfold((Some(moving.id), None), move |(id, mut open)| async move {
        let Some(id) = id else { return Ok(None) };
        let state = retry::across_failover(async || next_state(daemon, &id, &mut open).await);
        let state = state.await?;
        let id = state.is_active().then_some(id);
        Ok(Some((state, (id, open))))
    })
}

/// Reads the next state from `open`, after opening it if it is `None`. An error leaves it `None`.
async fn next_state(
    daemon: &Daemon,
    id: &str,
    open: &mut Option<Streaming<VolumeMove>>,
) -> Result<VolumeMove> {
    let mut states = match open.take() {
        Some(states) => states,
        None => {
            let request = MoveRequest { id: id.to_owned() };
            let opened = daemon.volume_moves().watch_move(request).await?;
            opened.into_inner()
        }
    };
    let state = states.message().await?;
    let state = state.ok_or_else(|| tonic::Status::unavailable("the manager has stopped"))?;
    *open = Some(states);
    Ok(state)
}

/// Fails if a node of some moves is down, and the other moves wait for their turn.
fn check_nodes(active: &[VolumeMove], nodes: &BTreeMap<String, Node>) -> Result {
    let down_node = |moving: &VolumeMove| {
        let mut ends = [&moving.source, &moving.target]
            .into_iter()
            .filter_map(|id| nodes.get(id));
        ends.find(|node| !node.is_ready())
    };
    let stalled = active.iter().filter_map(|moving| {
        let host = down_node(moving)?.hostname();
        Some(format!(
            "the move of {} waits for node {host}, which is down",
            moving.names()
        ))
    });
    let mut lines: Vec<String> = stalled.collect();
    let can_progress = |it: &VolumeMove| down_node(it).is_none() && !it.awaits_turn();
    if lines.is_empty() || active.iter().any(can_progress) {
        return Ok(());
    }
    lines.push(
        "It resumes when the node returns. To cancel it, run `swarm volume move --cancel NAME`."
            .to_owned(),
    );
    Err(Failure::Lines(lines))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::inventory::tests::{inventory, moving, volume};
    use swarm_proto::v1::NodeState;

    #[test]
    fn plain_output_has_a_line_for_each_phase_and_few_for_progress() {
        let mut display = Display::new(inventory(Vec::new()).nodes, true);
        display.screen.terminal = None;
        let began = Instant::now();
        let mut line = |second, phase: MovePhase, pass, megabytes: u64| {
            let state = VolumeMove {
                phase: phase.into(),
                progress: Some(MoveProgress {
                    done_bytes: megabytes * 1_000_000,
                    total_bytes: 1_000_000_000,
                    pass,
                }),
                ..moving(&volume("data", "h1"))
            };
            let line = display.phase_line(&state, began + Duration::from_secs(second));
            line.unwrap_or_default()
        };
        use MovePhase::{Complete, Copying, Stopping};
        assert_eq!(line(0, Copying, 1, 100), "data: copying: 100MB of 1GB");
        assert_eq!(line(1, Copying, 1, 150), "");
        assert_eq!(
            line(5, Copying, 1, 400),
            "data: copying: 400MB of 1GB, 60MB/s"
        );
        assert_eq!(
            line(6, Copying, 2, 0),
            "data: copying changes (pass 2): 0B of 1GB"
        );
        assert_eq!(line(6, Stopping, 2, 0), "data: stopping tasks");
        assert_eq!(line(7, Complete, 3, 0), "data: moved to h2");
    }

    #[test]
    fn the_wait_ends_if_a_node_of_the_move_is_down() {
        use crate::volume::inventory::tests::{inventory, moving, volume};
        let mut nodes = inventory(Vec::new()).nodes;
        let active = [moving(&volume("data", "h1"))];
        for (state, goes_on) in [(NodeState::Ready, true), (NodeState::Down, false)] {
            for node in nodes.values_mut() {
                node.status.get_or_insert_default().set_state(state);
            }
            assert_eq!(check_nodes(&active, &nodes).is_ok(), goes_on);
        }
    }
}
