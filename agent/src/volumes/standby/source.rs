//! The source's side of a standby: at each interval, captures the volumes and sends their differences.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_identity::net::BoxStream;
use swarm_proto::backoff::Backoff;
use swarm_proto::bug_injection::Bug;
use swarm_proto::standby::INTERVAL_MIN;
use swarm_proto::v1::{AssignedStandby, StandbyReply, StandbyRound, Volume};
use tokio::time::{Instant, sleep_until};

use super::super::link::Link;
use super::super::transfer::TransferError;
use super::super::wire;
use super::Side;
use super::store::{NoCapture, Snapshots};

/// The delays after failures that cost little. None exceeds the interval.
const RETRY: Backoff = Backoff::new(INTERVAL_MIN, Duration::MAX);
/// The number of intervals that a round waits at most, after others that paused the task in vain.
const SLOW_INTERVALS_MAX: u32 = 16;
/// A failure is reported when it is this many in a row. The first may be a restart of a task or a node.
const FAILURES_REPORTED: u32 = 2;

enum Failure {
    TooSlow(String),
    Other(String),
}

impl From<NoCapture> for Failure {
    fn from(error: NoCapture) -> Self {
        match error {
            NoCapture::TooSlow(why) => Self::TooSlow(why),
            NoCapture::Failed(why) => Self::Other(why),
        }
    }
}

impl From<TransferError> for Failure {
    fn from(error: TransferError) -> Self {
        Self::Other(match error {
            TransferError::Connection(why) => {
                format!(
                    "no connection to the standby's node ({why}); check the network between the two"
                )
            }
            other => other.to_string(),
        })
    }
}

impl Failure {
    /// Returns the time from the start of this round to the next. It is failure number `count` in a row.
    fn delay(&self, count: u32, every: Duration) -> Duration {
        match self {
            Self::TooSlow(_) => Backoff::new(every, every * SLOW_INTERVALS_MAX).delay_after(count),
            Self::Other(_) => RETRY.delay_after(count).min(every),
        }
    }
}

pub(super) async fn run(side: &Side) -> ! {
    let (mut standby, mut failures) = (side.standby.clone(), 0_u32);
    let mut snapshots = side.store.snapshots();
    loop {
        let reachable = standby.wait_for(|it| it.endpoint.is_some()).await;
        let Ok(current) = reachable.map(|it| it.clone()) else {
            std::future::pending::<!>().await;
        };
        let (began, origins) = (Instant::now(), first_serials(side, &current));
        let failure = round(side, &current, &mut snapshots).await.err();
        failures = failure.as_ref().map_or(0, |_| failures.saturating_add(1));
        match &failure {
            None => note(side, &current, None),
            Some(Failure::Other(why)) if failures < FAILURES_REPORTED => {
                tracing::info!(why, "the round has failed; trying again");
            }
            Some(Failure::Other(why) | Failure::TooSlow(why)) => note(side, &current, Some(why)),
        }
        // The stamps of a reused copy need this pause.
        let earliest = Instant::now() + INTERVAL_MIN;
        loop {
            let every = standby.borrow_and_update().every();
            let delay = failure
                .as_ref()
                .map_or(every, |it| it.delay(failures, every));
            tokio::select! {
                () = sleep_until(earliest.max(began + delay)) => break,
                () = restored(side, &current, &origins, earliest) => break,
                Ok(()) = standby.changed() => {}
                problem = crowds_out(&*snapshots) => {
                    snapshots = side.store.snapshots();
                    note(side, &current, Some(&problem));
                }
            }
        }
    }
}

/// Returns the numbers that a restore of the volumes raises; `None` if a volume is missing.
fn first_serials(side: &Side, standby: &AssignedStandby) -> Option<Vec<u64>> {
    let records = standby.volumes.iter().map(|it| side.store.record(&it.name));
    let serials = records.map(|it| Some(it?.ancestry.unwrap_or_default().first_serial));
    serials.collect()
}

/// Resolves when a restore has made the standby unusable, but not before `earliest`.
async fn restored(
    side: &Side,
    standby: &AssignedStandby,
    before: &Option<Vec<u64>>,
    earliest: Instant,
) {
    sleep_until(earliest).await;
    let mut changes = side.node.copies.changes();
    // Looking for a missing volume counts as a change.
    while let now @ Some(_) = first_serials(side, standby) {
        if now != *before {
            return;
        }
        if changes.changed().await.is_err() {
            break;
        }
    }
    std::future::pending().await
}

/// Runs one round. `snapshots` has the reusable copies of the last one, and gets those of this one.
async fn round(
    side: &Side,
    standby: &AssignedStandby,
    snapshots: &mut Box<dyn Snapshots>,
) -> Result<(), Failure> {
    let endpoint = standby.endpoint.clone().unwrap_or_default();
    let connected = Link::from(standby).connect(&side.node, &endpoint).await;
    let mut peer = connected.map_err(TransferError::connection)?;
    // No task is paused for a target that cannot take the result.
    let held = await_reply(&mut peer).await?;
    let (round, pause) = snapshots.capture(&standby.volumes).await?;
    let sent = tokio::select! {
        sent = send(side, &**snapshots, &round, &held, peer) => sent,
        problem = crowds_out(&**snapshots) => {
            *snapshots = side.store.snapshots();
            return Err(Failure::Other(problem));
        }
    };
    snapshots.keep_reusable();
    let (pause_ms, sent_bytes) = (pause.as_millis(), sent?);
    tracing::debug!(pause_ms, sent_bytes, "the round is complete");
    Ok(())
}

/// Returns the bytes of file data that were sent. `held` has the serial numbers of the target's copies.
async fn send(
    side: &Side,
    snapshots: &dyn Snapshots,
    round: &StandbyRound,
    held: &BTreeMap<String, u64>,
    mut peer: BoxStream,
) -> Result<u64, TransferError> {
    let is_rolled_back = |it: &&Volume| held.get(&it.id()) > Some(&it.standby_serial);
    let rolled_back = round.volumes.iter().find(is_rolled_back);
    if let Some(volume) = rolled_back.filter(|_| !Bug::RoundErasesRollback.enabled()) {
        // Noting the round would erase the evidence. The target closes once it has acted on that.
        announce(&mut peer, round).await?;
        let _closed = await_reply(&mut peer).await;
        let name = &volume.name;
        return Err(TransferError::Failed(format!(
            "volume {name} is older than its standby, as after a rollback of its disk; rounds resume once the standby's node has set that copy aside"
        )));
    }
    for volume in &round.volumes {
        let noted = side.store.note_round(volume.clone()).await;
        noted.map_err(|error| TransferError::Failed(error.message))?;
    }
    announce(&mut peer, round).await?;
    let mut sent_bytes = 0;
    for volume in &round.volumes {
        let sent = snapshots.send(&volume.id(), peer).await;
        let (pass, rest) = sent.map_err(|error| error.in_volume(&volume.name))?;
        (sent_bytes, peer) = (pass.sent_bytes.saturating_add(sent_bytes), rest);
    }
    await_reply(&mut peer).await.map(|_| sent_bytes)
}

async fn announce(peer: &mut BoxStream, round: &StandbyRound) -> Result<(), TransferError> {
    let written = wire::write(peer, round).await;
    written.map_err(TransferError::connection)
}

/// Returns the serial numbers in the reply.
async fn await_reply(peer: &mut BoxStream) -> Result<BTreeMap<String, u64>, TransferError> {
    let reply: StandbyReply = wire::read(peer).await.map_err(TransferError::connection)?;
    if reply.failure.is_empty() {
        Ok(reply.serials)
    } else {
        Err(TransferError::Failed(format!(
            "on the standby's node: {}",
            reply.failure
        )))
    }
}

/// Resolves when the containers need the space of the copies, with the message for users.
fn crowds_out(snapshots: &dyn Snapshots) -> impl Future<Output = String> + use<> {
    let crowding = snapshots.crowds_out();
    async move {
        let shortage = crowding.await;
        format!(
            "the volume's disk is nearly full, so the temporary copy for its standby was deleted: {shortage}"
        )
    }
}

/// Publishes why the last round has failed, or that it has not.
fn note(side: &Side, standby: &AssignedStandby, problem: Option<&str>) {
    side.problems.send_if_modified(|all| {
        let earlier = match problem {
            Some(why) => all.insert(standby.group.clone(), why.to_owned()),
            None => all.remove(&standby.group),
        };
        let is_news = earlier.as_deref() != problem;
        if let Some(why) = problem.filter(|_| is_news) {
            tracing::warn!(why, "the standby is not being updated");
        }
        is_news
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_that_has_paused_the_task_delays_rounds_beyond_the_interval() {
        let delays = |failure: Failure| {
            [1, 2, 99].map(|count| failure.delay(count, Duration::from_secs(60)).as_secs())
        };
        assert_eq!(delays(Failure::Other(String::new())), [2, 4, 60]);
        assert_eq!(delays(Failure::TooSlow(String::new())), [60, 120, 960]);
    }
}
