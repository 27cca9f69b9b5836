//! The target's side of a standby: receives each round into the inboxes, commits it, and mirrors it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::select_all;
use parking_lot::Mutex;
use swarm_engine::{Containers, StandbyLease};
use swarm_identity::net::BoxStream;
use swarm_proto::backoff::Backoff;
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::{AssignedStandby, MovedVolume, StandbyReply, StandbyRound, StoredStandby};
use swarm_proto::v1::{Volume, VolumeRole};
use swarm_proto::volume_record::is_built_in;
use swarm_transfer::Control;
use tokio::time::sleep;
use tracing::Instrument as _;

use super::super::link::Link;
use super::super::transfer::Mode;
use super::super::{disk_transfer, wire};
use super::Side;

/// The delays after a failed pull. They grow long, because registries limit the number of pulls.
const PULL_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(900));

type Leases = Vec<Arc<StandbyLease>>;

struct Target<'a> {
    side: &'a Side,
    standby: AssignedStandby,
    /// The IDs of the volumes whose inbox is known to equal their mirror.
    in_step: Arc<Mutex<BTreeSet<String>>>,
}

pub(super) async fn run(side: &Side) -> Infallible {
    let target = Target {
        side,
        standby: side.standby.borrow().clone(),
        in_step: Arc::default(),
    };
    let (node, link) = (&*side.node, Link::from(&target.standby));
    let relaying = async {
        loop {
            let manager = node.managers.session().await;
            let accepting = link.accept_through(node, &manager);
            node.managers.during(Some(&manager), accepting).await;
        }
    };
    tokio::select! {
        never = target.serve() => never,
        never = relaying => never,
        never = pull_images(side) => never,
    }
}

/// Has the images ready for a promotion.
async fn pull_images(side: &Side) -> Infallible {
    let (mut standby, mut backoff) = (side.standby.clone(), PULL_RETRY);
    loop {
        let images = standby.borrow().images.clone();
        let has_all = side.node.pull_images(&images).await;
        tokio::select! {
            Ok(()) = standby.wait_for(|it| it.images != images).map_ok(drop) => backoff.reset(),
            () = sleep(backoff.next_delay()), if !has_all => {}
            else => return std::future::pending().await,
        }
    }
}

impl Target<'_> {
    /// Receives a round on each connection. A new one replaces the present one, which the source
    /// must have given up.
    async fn serve(&self) -> Infallible {
        let mut connections = Link::from(&self.standby).expect(&self.side.node);
        let mut next = connections.recv().await;
        while let Some(peer) = next {
            next = tokio::select! {
                next = connections.recv() => next,
                received = self.round(peer) => {
                    if let Err(error) = received {
                        tracing::debug!(error, "the round has failed");
                    }
                    connections.recv().await
                }
            };
        }
        std::future::pending().await
    }

    async fn round(&self, mut peer: BoxStream) -> Result<(), String> {
        let prepared = self.prepare().await;
        let leases = reply(&mut peer, prepared).await?;
        let round: StandbyRound = wire::read(&mut peer).await.map_err(|it| it.to_string())?;
        let leases = self.unless_rolled_back(&round, leases).await?;
        let revoked = leases.iter().map(|it| Box::pin(it.revoked.cancelled()));
        let (copies, mut peer) = tokio::select! {
            received = self.receive(&round, &leases, peer) => received?,
            _ = select_all(revoked) => return Err("the standby has been promoted or removed".to_owned()),
        };
        let committed = self.store().commit_standbys(copies).await;
        let mirroring = self.mirror(leases);
        reply(&mut peer, committed.map_err(|error| error.message)).await?;
        mirroring.await
    }

    fn store(&self) -> &Containers {
        &self.side.local.containers
    }

    /// Returns the leases, once no inbox holds the only complete copy.
    async fn prepare(&self) -> Result<Leases, String> {
        let mut leases = Vec::new();
        for volume in &self.standby.volumes {
            let lease = self.store().lease_standby(&volume.id).await;
            leases.push(Arc::new(lease.map_err(|error| error.message)?));
        }
        self.mirror(leases.clone()).await.map(|()| leases)
    }

    /// Promotes the copies if they are newer than the round, as after the source's disk was restored
    /// from a snapshot. The managers then report them as diverged. Returns the leases for the round.
    async fn unless_rolled_back(
        &self,
        round: &StandbyRound,
        leases: Leases,
    ) -> Result<Leases, String> {
        let copies = self.store().standbys().map_err(|error| error.message)?;
        let is_older = |sent: &&Volume| {
            let stored = copies.get(&sent.id()).and_then(|it| it.volume.as_ref());
            stored.is_some_and(|it| sent.standby_serial < it.serial)
        };
        let Some(older) = round.volumes.iter().find(is_older) else {
            return Ok(leases);
        };
        tracing::warn!("the volume is older than its standby, which is kept as a diverged volume");
        let ids = Vec::from_iter(leases.into_iter().map(|it| it.id.clone()));
        self.in_step.lock().clear();
        let promoted = self.store().promote_standbys(&older.name, &ids).await;
        promoted.map_err(|error| error.message)?;
        self.prepare().await
    }

    /// Receives a pass into each inbox. Returns what to commit, and the connection.
    async fn receive(
        &self,
        round: &StandbyRound,
        leases: &Leases,
        mut peer: BoxStream,
    ) -> Result<(Vec<(Arc<StandbyLease>, StoredStandby)>, BoxStream), String> {
        let mut copies = Vec::new();
        for (at, (lease, wanted)) in leases.iter().zip(&self.standby.volumes).enumerate() {
            let volume = stored_record(round.volumes.get(at), wanted)?;
            let was_in_step = self.in_step.lock().remove(&lease.id);
            let transfer = &self.side.node.transfer;
            let received = transfer.receive(&lease.inbox, peer, Arc::new(|_, _| {}));
            let (Mode::Final, pass, rest) = received.await.map_err(|it| it.to_string())? else {
                return Err("the source did not send a final pass".to_owned());
            };
            let is_in_step = was_in_step && (pass.changed_entries, pass.sent_bytes) == (0, 0);
            if is_in_step {
                self.in_step.lock().insert(lease.id.clone());
            }
            let copy = StoredStandby {
                volume: Some(volume),
                time: round.time,
                size_bytes: pass.total_bytes,
                in_inbox: !is_in_step,
            };
            copies.push((lease.clone(), copy));
            peer = rest;
        }
        Ok((copies, peer))
    }

    /// Starts to make the mirrors the complete trees. That goes on if the result is dropped, so
    /// that a move can then take the inboxes.
    fn mirror(&self, leases: Leases) -> impl Future<Output = Result<(), String>> + use<> {
        let (store, in_step) = (self.store().clone(), self.in_step.clone());
        let work = async move {
            for lease in leases.into_iter().filter(|_| !Bug::TornStandby.enabled()) {
                if mirror(&store, &lease).await? {
                    in_step.lock().insert(lease.id.clone());
                }
            }
            Ok(())
        };
        let task = tokio::spawn(work.in_current_span());
        async move { task.await.map_err(|error| error.to_string())? }
    }
}

/// Returns whether the mirror had to be updated.
async fn mirror(store: &Containers, lease: &Arc<StandbyLease>) -> Result<bool, String> {
    let mut copies = store.standbys().map_err(|error| error.message)?;
    let Some(mut copy) = copies.remove(&lease.id).filter(|it| it.in_inbox) else {
        return Ok(false);
    };
    let control = Arc::new(Control::default());
    let stop_if_revoked = async {
        lease.revoked.cancelled().await;
        control.stop();
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        done = disk_transfer::mirror(&lease.inbox, lease.mirror.clone(), control.clone()) => done?,
        never = stop_if_revoked => match never {},
    }
    copy.in_inbox = false;
    let committed = store.commit_standbys(vec![(lease.clone(), copy)]).await;
    committed.map(|()| true).map_err(|error| error.message)
}

/// Tells the source whether a step has succeeded, and returns its result.
async fn reply<T>(peer: &mut BoxStream, result: Result<T, String>) -> Result<T, String> {
    let failure = result.as_ref().err().cloned().unwrap_or_default();
    let written = wire::write(peer, &StandbyReply { failure }).await;
    written.map_err(|error| error.to_string()).and(result)
}

/// Checks the record that the source has sent, and returns what is kept of it.
fn stored_record(sent: Option<&Volume>, wanted: &MovedVolume) -> Result<Volume, String> {
    let is_wanted = |it: &&Volume| {
        (it.id(), &it.name) == (wanted.id.clone(), &wanted.name)
            && !it.anonymous
            && is_built_in(&it.driver)
            && it.options.is_empty()
    };
    let sent = sent.filter(is_wanted).cloned();
    Ok(Volume {
        role: VolumeRole::Active.into(),
        moved_to: String::new(),
        created_for: String::new(),
        thawed: false,
        ..sent.ok_or_else(|| format!("the source has sent another volume than {}", wanted.name))?
    })
}
