//! Assembles the loops that follow this node's volume assignments.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use swarm_identity::Identity;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::attempt::Node;
use super::directories;
use super::disk_transfer::DiskTransfer;
use super::port::Port;
use super::promotions;
use super::reconciler::Reconciler;
use super::standby::{self, StandbyStore};
use super::transfer::Transfer;
use crate::backups::Interruptible;
use crate::manager_link::volumes::VolumeLink;
use crate::tasks::driver::Deps;

/// How a node sends and receives volumes.
#[derive(Clone)]
pub struct MoveConfig {
    /// Reads and writes the volumes' data.
    pub transfer: Arc<dyn Transfer>,
    /// The TCP port on which the node receives volumes; 0 for any free port.
    pub port: u16,
    /// Without it, the node neither sends nor receives standbys.
    pub standbys: Option<Arc<dyn StandbyStore>>,
    /// The backups and captures in progress, which must end before the node stops.
    pub backups: Interruptible,
}

impl Default for MoveConfig {
    fn default() -> Self {
        Self {
            transfer: Arc::new(DiskTransfer),
            port: 0,
            standbys: None,
            backups: Interruptible::default(),
        }
    }
}

/// Applies the node's volume assignments and runs its moves, until `cancel` is cancelled. The node
/// receives volumes at `addr`.
pub(crate) async fn follow_assignments(
    deps: Arc<Deps>,
    moves: Option<(Arc<Identity>, MoveConfig)>,
    addr: IpAddr,
    cancel: CancellationToken,
) {
    let Some(((identity, config), link)) = moves.zip(deps.volume_link.as_ref()) else {
        return;
    };
    let node = Node {
        port: Port::new(identity.clone(), SocketAddr::new(addr, config.port)),
        identity,
        managers: deps.link.clone(),
        copies: link.copies.clone(),
        transfer: config.transfer,
        runtime: deps.runtime.clone(),
        images: deps.images.clone(),
    };
    cancel
        .run_until_cancelled(run(
            Arc::new(node),
            config.standbys,
            Some(link),
            &link.promoted,
        ))
        .await;
}

pub(super) async fn run(
    node: Arc<Node>,
    store: Option<Arc<dyn StandbyStore>>,
    link: Option<&VolumeLink>,
    promoted: &Notify,
) {
    let (publisher, assigned) = watch::channel(None);
    let (staged_ids, staged) = watch::channel(Default::default());
    let standbys = store.map(|store| standby::run(node.clone(), store, assigned.clone()));
    let directories = link.map(|it| directories::follow(it, assigned.clone()));
    tokio::select! {
        // The reconciler goes first, so that the first request names the staged copies.
        biased;
        never = Reconciler::new(node.clone()).run(assigned.clone(), staged_ids) => never,
        never = promotions::run(&node, assigned, promoted) => never,
        never = node.managers.watch_volumes(staged, publisher) => never,
        Some(never) = futures::future::OptionFuture::from(standbys) => never,
        Some(never) = futures::future::OptionFuture::from(directories) => never,
    }
}
