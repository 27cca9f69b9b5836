//! A node's assets: the certificates of routes, and the images that it must keep.

use std::sync::Arc;

use swarm_proto::v1::{Assets, HostCertificates, KeptImage, Service, ServiceSpec};
use swarm_store::{Change, Event, State, Store, WatchError};
use tokio::sync::watch;

use crate::certificates;
use crate::images::{digests_in_cluster, upkeep};

/// Returns the assets of a node.
#[must_use]
pub fn of(state: &State, node_id: &str, wants_certificates: bool) -> Assets {
    let images = state.images().filter_map(|image| {
        Some(KeptImage {
            copy: Some(image.copies.get(node_id)?.clone()),
            id: image.id.clone(),
            reference: image.reference(),
        })
    });
    Assets {
        certificates: Some(match wants_certificates {
            true => certificates::served(state),
            false => HostCertificates::default(),
        }),
        images: images.collect(),
    }
}

/// Notifies of the changes that can affect routes, certificates or images. One loop watches the
/// store for all subscribers, so that other writes wake none of them. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct AssetChanges(watch::Sender<()>);

impl AssetChanges {
    /// Returns a receiver of the notifications.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.0.subscribe()
    }

    /// Sends the notifications until the store is closed.
    pub(crate) async fn follow(self, store: Arc<Store>) {
        loop {
            let (_, mut changes) = store.watch();
            self.0.send_replace(());
            loop {
                match changes.next().await {
                    Ok(change) if is_relevant(&change) => self.0.send_replace(()),
                    Ok(_) => {}
                    Err(WatchError::Lagged { .. }) => break,
                    Err(WatchError::Closed) => return,
                }
            }
        }
    }
}

fn is_relevant(change: &Change) -> bool {
    let has_images = || change.state.images().next().is_some();
    let has_assets = |service: &Arc<Service>| {
        let has_any =
            |spec: &ServiceSpec| spec.routes.is_some() || digests_in_cluster(spec).next().is_some();
        service.specs().any(has_any)
    };
    change.events.iter().any(|event| match event {
        Event::Cluster { .. } | Event::Certificate { .. } | Event::ClusterImage { .. } => true,
        // A route can name a secret that a recovery has lost.
        Event::Secret { old, new } => {
            let is_named = |name: &str| (change.state.routes()).any(|it| it.1.tls_secret == name);
            old.is_some() || new.iter().any(|secret| is_named(secret.name()))
        }
        Event::Service { old, new } => old.iter().chain(new).any(has_assets),
        Event::StackRevision { .. } => has_images(),
        Event::Node { old, new } => {
            let [old, new] = [old, new].map(|node| node.as_deref().map(upkeep::can_keep));
            new.is_none() || (old != new && has_images())
        }
        _ => false,
    })
}
