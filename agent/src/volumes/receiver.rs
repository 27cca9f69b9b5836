//! The target's half of the conversation with a move's source: stages the offered volumes, and
//! requests passes over them.

use std::sync::Arc;
use std::time::Duration;

use swarm_engine::copies::Staged;
use swarm_identity::net::BoxStream;
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::move_update::Update;
use swarm_proto::v1::{MoveProgress, TransferOffer, TransferRequest, Volume};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::attempt::Attempt;
use super::move_error::{MoveError, Retries};
use super::plan::staged_record;
use super::transfer::{Mode, Pass, TransferError};
use super::wire;

/// Pause between two rounds while a move awaits its turn.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The state of one attempt's reception, which outlasts connections.
pub(super) struct Receiver<'a> {
    attempt: &'a Attempt,
    progress: watch::Sender<MoveProgress>,
    /// Cancelled once the images are pulled.
    pulled: &'a CancellationToken,
    /// The last offer, and the copies that were staged for it.
    offer: TransferOffer,
    staged: Vec<Staged>,
    /// The completed live rounds, each summed over the volumes.
    rounds: Vec<Pass>,
}

impl<'a> Receiver<'a> {
    pub fn new(
        attempt: &'a Attempt,
        progress: watch::Sender<MoveProgress>,
        pulled: &'a CancellationToken,
    ) -> Self {
        Self {
            attempt,
            progress,
            pulled,
            offer: TransferOffer::default(),
            staged: Vec::new(),
            rounds: Vec::new(),
        }
    }

    /// Returns the staged copies after the final pass over each. A new connection replaces the
    /// present one, which the source must have given up.
    pub async fn run(
        mut self,
        mut connections: mpsc::Receiver<BoxStream>,
    ) -> Result<Vec<Staged>, MoveError> {
        let mut retries = Retries::default();
        let mut next = connections.recv().await;
        while let Some(peer) = next {
            next = tokio::select! {
                next = connections.recv() => next,
                received = self.receive(peer) => match received {
                    Ok(()) => return Ok(self.staged),
                    Err(error) if !retries.allow(&error) => return Err(error),
                    Err(error) => {
                        let error = error.to_string();
                        tracing::info!(error, "waiting for the source to connect again");
                        connections.recv().await
                    }
                },
            };
        }
        Err(MoveError::NotAccepting)
    }

    async fn receive(&mut self, mut peer: BoxStream) -> Result<(), MoveError> {
        let attempt = self.attempt;
        self.accept_offer(&mut peer).await?;
        if !attempt.stops_tasks() {
            self.check_space().await?;
        }
        let stopping = || attempt.wait_for(|state| state.moving.stops_tasks().then_some(()));
        while !attempt.stops_tasks() {
            let round;
            (round, peer) = self.round(peer, Mode::Live).await?;
            self.rounds.push(round);
            self.pulled.cancelled().await;
            if swarm_transfer::has_caught_up(&self.rounds) {
                tokio::select! {
                    _ = attempt.update(Update::CaughtUp(true)) => break,
                    () = stopping() => {}
                }
            }
        }
        // Changes that pile up during a long wait would add to the downtime.
        while timeout(REFRESH_INTERVAL, stopping()).await.is_err() {
            (_, peer) = self.round(peer, Mode::Live).await?;
        }
        if Bug::FinalPassSkipped.enabled() {
            return Ok(());
        }
        self.round(peer, Mode::Final).await.map(drop)
    }

    /// Reads an offer, and stages its volumes unless their records are unchanged.
    async fn accept_offer(&mut self, peer: &mut BoxStream) -> Result<(), MoveError> {
        let offer: TransferOffer = wire::read(peer).await.map_err(TransferError::connection)?;
        if self.staged.is_empty() || offer.volumes != self.offer.volumes {
            let records = self.records(&offer)?;
            let _changing = self.attempt.changing.lock().await;
            let mut staged = Vec::new();
            for record in records {
                staged.push(self.attempt.node.copies.stage(record).await?);
            }
            self.staged = staged;
        }
        self.offer = offer;
        Ok(())
    }

    fn records(&self, offer: &TransferOffer) -> Result<Vec<Volume>, MoveError> {
        let state = self.attempt.state.borrow();
        let volumes = self.attempt.moving.volumes.iter().enumerate();
        let records = volumes.map(|(at, moved)| {
            let record = state.records.iter().find(|record| record.id == moved.id);
            let (offered, record) = offer
                .volumes
                .get(at)
                .zip(record)
                .ok_or_else(|| MoveError::MissingRecord(moved.name.clone()))?;
            staged_record(offered, moved, record)
        });
        records.collect()
    }

    async fn check_space(&self) -> Result<(), MoveError> {
        let (mut needed, mut free) = (self.offer.size_bytes, u64::MAX);
        for staged in &self.staged {
            let capacity = self.attempt.node.transfer.capacity(staged).await?;
            needed = needed.saturating_sub(capacity.used);
            free = free.min(capacity.free);
        }
        if needed <= free {
            return Ok(());
        }
        Err(MoveError::NoSpace {
            volumes: self.attempt.moving.names(),
            needed_bytes: needed,
            free_bytes: free,
        })
    }

    /// Receives one pass over each volume, and returns their sum.
    async fn round(
        &mut self,
        mut peer: BoxStream,
        mode: Mode,
    ) -> Result<(Pass, BoxStream), MoveError> {
        let Attempt { node, moving, .. } = self.attempt;
        let number = self.progress.borrow().pass.saturating_add(1);
        let mut sum = Pass::default();
        for (at, moved) in moving.volumes.iter().enumerate() {
            let request = TransferRequest {
                volume_id: moved.id.clone(),
                frozen: mode == Mode::Final,
            };
            wire::write(&mut peer, &request)
                .await
                .map_err(TransferError::connection)?;
            let (sender, before) = (self.progress.clone(), sum.total_bytes);
            // The later volumes' sizes are known only from the offer.
            let is_last = at + 1 == moving.volumes.len();
            let at_least = if is_last { 0 } else { self.offer.size_bytes };
            let progress = Arc::new(move |done: u64, total: u64| {
                sender.send_replace(MoveProgress {
                    done_bytes: before.saturating_add(done),
                    total_bytes: before.saturating_add(total).max(at_least),
                    pass: number,
                });
            });
            let received = node
                .transfer
                .receive(&self.staged[at], peer, progress)
                .await;
            let (sent_mode, pass, rest) = received.map_err(|error| error.in_volume(&moved.name))?;
            if sent_mode != mode {
                return Err(MoveError::OtherPass);
            }
            sum.total_bytes = sum.total_bytes.saturating_add(pass.total_bytes);
            sum.sent_bytes = sum.sent_bytes.saturating_add(pass.sent_bytes);
            sum.changed_entries = sum.changed_entries.saturating_add(pass.changed_entries);
            peer = rest;
            self.accept_offer(&mut peer).await?;
        }
        tracing::info!(?mode, ?sum, "received pass {number}");
        Ok((sum, peer))
    }
}
