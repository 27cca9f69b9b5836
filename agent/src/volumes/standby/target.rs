//! The target's side of a standby: receives each round into the inboxes, commits it, and mirrors it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use parking_lot::Mutex;
use swarm_engine::{ContainerError, Ending};
use swarm_identity::net::BoxStream;
use swarm_proto::backoff::Backoff;
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::{AssignedStandby, MovedVolume, StandbyReply, StandbyRound, StoredStandby};
use swarm_proto::v1::{Volume, VolumeRole};
use swarm_proto::volume_record::is_built_in;
use tokio::task::JoinError;
use tokio::time::sleep;
use tracing::Instrument as _;

use super::super::link::Link;
use super::super::transfer::{Mode, TransferError};
use super::super::wire;
use super::Side;
use super::store::{StandbyStore, StandbyTrees};

/// The delays after a failed pull. They grow long, because registries limit the number of pulls.
const PULL_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(900));

/// Complete copies, by volume ID.
type Copies = BTreeMap<String, StoredStandby>;

/// Why the target has not stored a round.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Store(#[from] ContainerError),
    #[error(transparent)]
    Mirroring(#[from] JoinError),
    #[error("the volume is older than its standby")]
    RolledBack,
    #[error("the standby has been promoted or removed")]
    Revoked,
    #[error("the source did not send a final pass")]
    NotFinal,
    #[error("the source has sent another volume than {0}")]
    OtherVolume(String),
}

struct Target<'a> {
    side: &'a Side,
    standby: AssignedStandby,
    /// The IDs of the volumes whose inbox is known to equal their mirror.
    in_step: Arc<Mutex<BTreeSet<String>>>,
}

pub(super) async fn run(side: &Side) -> ! {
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
async fn pull_images(side: &Side) -> ! {
    let (mut standby, mut backoff) = (side.standby.clone(), PULL_RETRY);
    loop {
        let images = standby.borrow().images.clone();
        let has_all = side.node.pull_images(&images).await;
        tokio::select! {
            Ok(()) = standby.wait_for(|it| it.images != images).map_ok(drop) => backoff.reset(),
            () = sleep(backoff.next_delay()), if !has_all => {}
            else => std::future::pending::<!>().await,
        }
    }
}

impl Target<'_> {
    /// Receives a round on each connection. A new one replaces the present one, which the source
    /// must have given up.
    async fn serve(&self) -> ! {
        let mut connections = Link::from(&self.standby).expect(&self.side.node);
        let mut next = connections.recv().await;
        while let Some(peer) = next {
            next = tokio::select! {
                next = connections.recv() => next,
                received = self.round(peer) => {
                    if let Err(error) = received {
                        tracing::debug!(error = error.to_string(), "the round has failed");
                    }
                    connections.recv().await
                }
            };
        }
        std::future::pending().await
    }

    async fn round(&self, mut peer: BoxStream) -> Result<(), RoundError> {
        let prepared = self.prepare().await;
        let held = prepared.iter().flat_map(|(_, held)| held);
        let serials = held.filter_map(|(id, it)| Some((id.clone(), it.volume.as_ref()?.serial)));
        let serials = serials.collect();
        let (trees, held) = reply(&mut peer, prepared, serials).await?;
        let round: StandbyRound = wire::read(&mut peer).await?;
        if is_rolled_back(&round, &held) {
            self.mark_diverged(trees, held.clone()).await?;
            self.keep_diverged(&held).await?;
            return Err(RoundError::RolledBack);
        }
        let (copies, mut peer) = tokio::select! {
            received = self.receive(&round, &*trees, &held, peer) => received?,
            () = trees.revoked() => return Err(RoundError::Revoked),
        };
        let committed = trees.commit(copies).await.map_err(RoundError::from);
        let mirroring = self.mirror(trees);
        reply(&mut peer, committed, BTreeMap::new()).await?;
        mirroring.await
    }

    fn ids(&self) -> Vec<String> {
        let volumes = self.standby.volumes.iter();
        volumes.map(|it| it.id.clone()).collect()
    }

    /// Returns the group's complete copies.
    fn held(&self) -> Result<Copies, RoundError> {
        let (mut copies, ids) = (self.side.store.standbys()?, self.ids());
        copies.retain(|id, _| ids.contains(id));
        Ok(copies)
    }

    /// Returns the trees for a round, and the copies in them. None of those has diverged.
    async fn prepare(&self) -> Result<(Arc<dyn StandbyTrees>, Copies), RoundError> {
        loop {
            let trees = self.side.store.lease(&self.ids()).await?;
            let held = self.held()?;
            if held.values().any(|it| it.diverged) {
                drop(trees);
                self.keep_diverged(&held).await?;
                continue;
            }
            if let Err(error) = self.mirror(trees.clone()).await {
                // The volume may have shrunk since, so that the mirror has room for the next round.
                tracing::debug!(
                    error = error.to_string(),
                    "cannot update the mirror, which gets the round itself"
                );
            }
            return Ok((trees, self.held()?));
        }
    }

    /// Durably protects the copies from all later rounds, and gives up their trees.
    async fn mark_diverged(
        &self,
        trees: Arc<dyn StandbyTrees>,
        mut copies: Copies,
    ) -> Result<(), RoundError> {
        if Bug::RoundErasesRollback.enabled() {
            return Ok(());
        }
        copies.values_mut().for_each(|it| it.diverged = true);
        Ok(trees.commit(copies).await?)
    }

    /// Promotes copies that are newer than their volumes, or else sets them aside. The managers then
    /// report them as diverged.
    async fn keep_diverged(&self, copies: &Copies) -> Result<(), RoundError> {
        tracing::warn!("the volume is older than its standby, which is kept as a diverged copy");
        self.in_step.lock().clear();
        let (store, ids) = (&self.side.store, Vec::from_iter(copies.keys().cloned()));
        let first = copies.values().find_map(|it| it.volume.as_ref());
        let error = match store.promote(first.map_or("", |it| &it.name), &ids).await {
            Ok(()) => return Ok(()),
            Err(error) if Bug::RoundErasesRollback.enabled() => return Err(error.into()),
            Err(error) => error,
        };
        tracing::info!(
            error = error.message,
            "cannot promote the diverged copy; setting it aside"
        );
        for id in &ids {
            store.end(id, Ending::Supersede).await?;
        }
        Ok(())
    }

    /// Receives a pass into the tree of each copy that is not its complete one. Returns what to
    /// commit, and the connection.
    async fn receive(
        &self,
        round: &StandbyRound,
        trees: &dyn StandbyTrees,
        held: &Copies,
        mut peer: BoxStream,
    ) -> Result<(Copies, BoxStream), RoundError> {
        let mut copies = Copies::new();
        for (at, wanted @ MovedVolume { id, .. }) in self.standby.volumes.iter().enumerate() {
            let volume = stored_record(round.volumes.get(at), wanted)?;
            let was_in_step = self.in_step.lock().remove(id);
            let to_inbox =
                !held.get(id).is_some_and(|it| it.in_inbox) || Bug::TornStandby.enabled();
            let tree = if to_inbox {
                trees.inbox(id)?
            } else {
                trees.mirror_as_inbox(id).await?
            };
            let transfer = &self.side.node.transfer;
            let received = transfer.receive(&tree, peer, Arc::new(|_, _| {}));
            let (Mode::Final, pass, rest) = received.await? else {
                return Err(RoundError::NotFinal);
            };
            let is_in_step = was_in_step && (pass.changed_entries, pass.sent_bytes) == (0, 0);
            if is_in_step {
                self.in_step.lock().insert(id.clone());
            }
            let copy = StoredStandby {
                volume: Some(volume),
                time: round.time,
                size_bytes: pass.total_bytes,
                in_inbox: to_inbox && !is_in_step,
                diverged: false,
            };
            copies.insert(id.clone(), copy);
            peer = rest;
        }
        Ok((copies, peer))
    }

    /// Starts to make the mirrors the complete trees. That goes on if the result is dropped, so
    /// that a move can then take the inboxes.
    fn mirror(
        &self,
        trees: Arc<dyn StandbyTrees>,
    ) -> impl Future<Output = Result<(), RoundError>> + use<> {
        let (store, in_step, ids) = (self.side.store.clone(), self.in_step.clone(), self.ids());
        let work = async move {
            for id in ids.into_iter().filter(|_| !Bug::TornStandby.enabled()) {
                if mirror(&*store, &*trees, &id).await? {
                    in_step.lock().insert(id);
                }
            }
            Ok(())
        };
        let task = tokio::spawn(work.in_current_span());
        async move { task.await? }
    }
}

/// Whether a copy is newer than any that the source remembers having sent, as after the source's disk
/// was restored from a snapshot.
fn is_rolled_back(round: &StandbyRound, held: &Copies) -> bool {
    round.volumes.iter().any(|sent| {
        let stored = held.get(&sent.id()).and_then(|it| it.volume.as_ref());
        stored.is_some_and(|it| sent.standby_serial < it.serial)
    })
}

/// Returns whether the mirror had to be updated.
async fn mirror(
    store: &dyn StandbyStore,
    trees: &dyn StandbyTrees,
    id: &str,
) -> Result<bool, RoundError> {
    let Some(mut copy) = store.standbys()?.remove(id).filter(|it| it.in_inbox) else {
        return Ok(false);
    };
    trees.update_mirror(id).await?;
    copy.in_inbox = false;
    trees.commit([(id.to_owned(), copy)].into()).await?;
    Ok(true)
}

/// Tells the source whether a step has succeeded, and returns its result.
async fn reply<T>(
    peer: &mut BoxStream,
    result: Result<T, RoundError>,
    serials: BTreeMap<String, u64>,
) -> Result<T, RoundError> {
    let failure = result
        .as_ref()
        .err()
        .map(RoundError::to_string)
        .unwrap_or_default();
    wire::write(peer, &StandbyReply { failure, serials }).await?;
    result
}

/// Checks the record that the source has sent, and returns what is kept of it.
fn stored_record(sent: Option<&Volume>, wanted: &MovedVolume) -> Result<Volume, RoundError> {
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
        ..sent.ok_or_else(|| RoundError::OtherVolume(wanted.name.clone()))?
    })
}
