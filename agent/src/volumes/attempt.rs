//! What the loop of one attempt of a move works with, on either side.

use std::sync::Arc;

use swarm_engine::ContainerError;
use swarm_engine::copies::VolumeCopies;
use swarm_identity::Identity;
use swarm_proto::v1::move_update::Update;
use swarm_proto::v1::{AssignedImage, AssignedVolume, MoveUpdate, PullPolicy, Volume, VolumeMove};
use swarm_runtime::{PullRules, Runtime};
use tokio::sync::{Mutex, watch};

use super::port::Port;
use super::transfer::Transfer;
use crate::manager_link::ManagerLink;
use crate::tasks::driver::{Images, Pulling};

/// The dependencies shared by all moves and standbys.
pub(super) struct Node {
    pub identity: Arc<Identity>,
    pub managers: ManagerLink,
    pub port: Port,
    pub copies: Arc<dyn VolumeCopies>,
    pub transfer: Arc<dyn Transfer>,
    pub runtime: Arc<dyn Runtime>,
    pub images: Arc<Images>,
}

impl Node {
    /// Pulls the images of tasks that may follow their volumes here, so that they add no downtime.
    /// Returns whether the node has them all.
    pub async fn pull_images(&self, images: &[AssignedImage]) -> bool {
        // The assignment does not say who chose an image, so grant nothing that its task might lack.
        let rules = PullRules {
            policy: PullPolicy::Missing,
            restricted: true,
            ..PullRules::default()
        };
        let mut has_all = true;
        for wanted in images {
            let _pulling = Pulling::begin(self.images.clone()).await;
            let pulled = self
                .runtime
                .pull_with(&wanted.image, wanted.auth.as_ref(), rules);
            if let Err(error) = pulled.await {
                tracing::warn!(image = wanted.image, %error, "cannot pull the image before its task");
                has_all = false;
            }
        }
        has_all
    }
}

/// The state of a move, published after the roles that it implies have been stored.
#[derive(Default)]
pub(super) struct MoveState {
    pub moving: VolumeMove,
    /// The cluster's records of the move's volumes.
    pub records: Vec<AssignedVolume>,
    /// This node's copies of those volumes, except superseded ones.
    pub copies: Vec<Volume>,
    /// Why one of the copies could not be given its role.
    pub refusal: Option<ContainerError>,
    pub images: Vec<AssignedImage>,
}

/// One attempt of a move. Its loop is aborted when the attempt is over.
pub(super) struct Attempt {
    pub node: Arc<Node>,
    /// The move when the loop started. Its volumes, nodes and attempt do not change.
    pub moving: VolumeMove,
    pub epoch: u64,
    pub state: watch::Receiver<MoveState>,
    /// Held while the loop stages or promotes copies. The loop is not aborted meanwhile, so that no
    /// such change takes effect after it has ended.
    pub changing: Arc<Mutex<()>>,
}

impl Attempt {
    /// Sends `update` until a manager has answered. Returns `None` if the attempt is over.
    pub async fn update(&self, update: Update) -> Option<VolumeMove> {
        let update = MoveUpdate {
            id: self.moving.id.clone(),
            attempt: self.moving.attempt,
            update: Some(update),
        };
        self.node.managers.update_move(update).await
    }

    /// Waits until `find` returns something for the move's state.
    pub async fn wait_for<T>(&self, find: impl Fn(&MoveState) -> Option<T>) -> T {
        let mut state = self.state.clone();
        loop {
            if let Some(found) = find(&state.borrow_and_update()) {
                return found;
            }
            if state.changed().await.is_err() {
                // The loop is about to be aborted.
                return std::future::pending().await;
            }
        }
    }

    /// Whether the move is past COPYING.
    pub fn stops_tasks(&self) -> bool {
        self.state.borrow().moving.stops_tasks()
    }
}
