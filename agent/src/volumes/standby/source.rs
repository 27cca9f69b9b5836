//! The source's side of a standby: at each interval, captures the volumes and sends their differences.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::select_all;
use swarm_identity::net::BoxStream;
use swarm_proto::backoff::Backoff;
use swarm_proto::standby::INTERVAL_MIN;
use swarm_proto::v1::{AssignedStandby, StandbyReply};
use tokio::time::{Instant, sleep_until};

use super::super::disk_transfer::send_copy;
use super::super::link::Link;
use super::super::transfer::TransferError;
use super::super::wire;
use super::Side;
use crate::backups::capture::{Capture, NoCapture, Reusable, capture};
use crate::backups::snapshot::Snapshot;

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

pub(super) async fn run(side: &Side) -> Infallible {
    let (mut standby, mut failures) = (side.standby.clone(), 0_u32);
    let mut snapshots = Reusable::new();
    loop {
        let reachable = standby.wait_for(|it| it.endpoint.is_some()).await;
        let Ok(current) = reachable.map(|it| it.clone()) else {
            return std::future::pending().await;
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
                problem = crowds_out(snapshots.values()) => {
                    snapshots.clear();
                    note(side, &current, Some(&problem));
                }
            }
        }
    }
}

/// Returns the numbers that a restore of the volumes raises; `None` if a volume is missing.
fn first_serials(side: &Side, standby: &AssignedStandby) -> Option<Vec<u64>> {
    let records = (standby.volumes.iter()).map(|it| side.local.containers.volume_record(&it.name));
    let serials = records.map(|it| Some(it.ok()?.ancestry.unwrap_or_default().first_serial));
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
    snapshots: &mut Reusable,
) -> Result<(), Failure> {
    let endpoint = standby.endpoint.clone().unwrap_or_default();
    let connected = Link::from(standby).connect(&side.node, &endpoint).await;
    let mut peer = connected.map_err(TransferError::connection)?;
    // No task is paused for a target that cannot take the result.
    await_reply(&mut peer).await?;
    let captured = capture(&side.local, &standby.volumes, std::mem::take(snapshots)).await?;
    let in_use = captured.copies.iter().map(|copy| &copy.snapshot);
    let sent = tokio::select! {
        sent = send(&captured, peer) => sent,
        problem = crowds_out(in_use) => return Err(Failure::Other(problem)),
    };
    let pause_ms = captured.pause.as_millis();
    *snapshots = captured.into_reusable();
    let sent_bytes = sent?;
    tracing::debug!(pause_ms, sent_bytes, "the round is complete");
    Ok(())
}

/// Returns the bytes of file data that were sent.
async fn send(captured: &Capture, mut peer: BoxStream) -> Result<u64, TransferError> {
    let announced = wire::write(&mut peer, &captured.round()).await;
    announced.map_err(TransferError::connection)?;
    let mut sent_bytes = 0;
    for copy in &captured.copies {
        let sent = send_copy(copy.snapshot.tree(), peer).await;
        let (pass, rest) = sent.map_err(|error| error.in_volume(&copy.record.name))?;
        (sent_bytes, peer) = (pass.sent_bytes.saturating_add(sent_bytes), rest);
    }
    await_reply(&mut peer).await.map(|()| sent_bytes)
}

async fn await_reply(peer: &mut BoxStream) -> Result<(), TransferError> {
    let StandbyReply { failure } = wire::read(peer).await.map_err(TransferError::connection)?;
    match failure.is_empty() {
        true => Ok(()),
        false => Err(format!("on the standby's node: {failure}").into()),
    }
}

/// Resolves when the containers need the space of the copies, with the message for users.
fn crowds_out<'a>(snapshots: impl Iterator<Item = &'a Snapshot>) -> impl Future<Output = String> {
    let each: Vec<_> = snapshots.map(|it| Box::pin(it.crowds_out())).collect();
    async move {
        if each.is_empty() {
            return std::future::pending().await;
        }
        let (shortage, ..) = select_all(each).await;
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
