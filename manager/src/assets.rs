//! A node's assets: the certificates, users and trusted proxies of routes, and the images that it must keep or will need.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::v1::{
    Assets, HostCertificates, KeptImage, Node, RouteUsers, Service, ServiceSpec, TrustedProxies,
};
use swarm_store::{Change, Event, State, Store, WatchError};
use tokio::sync::watch;

use crate::images::{digests_in_cluster, kept, reconciler, upcoming};
use crate::routing::served;
use crate::{certificates, htpasswd};

/// Returns the assets of a node.
#[must_use]
pub fn of(state: &State, node_id: &str, wants_certificates: bool) -> Assets {
    let images = state.all_images().filter_map(|image| {
        Some(KeptImage {
            copy: Some(image.copies.get(node_id)?.clone()),
            id: image.id.clone(),
            reference: image.reference(),
        })
    });
    Assets {
        certificates: Some(if wants_certificates && may_serve_routes(state, node_id) {
            HostCertificates {
                trusted_proxies: trusted_proxies(state).cloned(),
                users: users(state),
                ..certificates::served(state)
            }
        } else {
            HostCertificates::default()
        }),
        images: images.collect(),
        upcoming: upcoming::of_node(state, node_id),
    }
}

/// Whether the node would enforce the routes' access rules. One that is too old may not know them.
#[must_use]
pub fn may_serve_routes(state: &State, node_id: &str) -> bool {
    let is_too_old = state.node(node_id).is_some_and(|node| node.is_too_old());
    !is_too_old || !served::all(state).iter().any(|it| it.has_access_rules())
}

/// Returns the load balancers in front of the routes.
pub(crate) fn trusted_proxies(state: &State) -> Option<&TrustedProxies> {
    state.cluster()?.spec.as_ref()?.trusted_proxies.as_ref()
}

/// Returns the users of all routes. A proxy refuses every request of a route whose users it lacks.
fn users(state: &State) -> Vec<RouteUsers> {
    let routes = served::all(state);
    let names = routes.iter().map(|route| route.basic_auth.as_str());
    let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
    let read = |name: &str| {
        let secret = certificates::secret_named(state, name)?.spec.as_ref()?;
        Some(RouteUsers {
            secret: name.to_owned(),
            hashes: htpasswd::parse(&secret.data).ok()?,
        })
    };
    names.into_iter().filter_map(read).collect()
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
    let level = |node: &Node| {
        (
            node.role(),
            node.description.as_ref().map(|it| it.feature_level),
        )
    };
    let has_images = || change.state.all_images().next().is_some();
    let has_assets = |service: &Arc<Service>| {
        let has_any =
            |spec: &ServiceSpec| spec.routes.is_some() || digests_in_cluster(spec).next().is_some();
        service.specs().any(has_any) || kept::has_login(service) || upcoming::is_rolling(service)
    };
    change.events.iter().any(|event| match event {
        Event::Cluster { .. } | Event::Certificate { .. } | Event::ClusterImage { .. } => true,
        // A route can name a secret that a recovery has lost.
        Event::Secret { old, new } => {
            let is_named = |name: &str| {
                let mut named = change.state.routes().flat_map(|it| it.1.secrets());
                named.any(|it| it == name)
            };
            old.is_some() || new.iter().any(|secret| is_named(secret.name()))
        }
        Event::Service { old, new } => old.iter().chain(new).any(has_assets),
        Event::StackRevision { .. } => has_images(),
        Event::ClusterVolume { old, new } => {
            let [old, new] = [old, new].map(|it| Some(&it.as_ref()?.standby.as_ref()?.node_id));
            old != new && has_images()
        }
        Event::Task {
            old: Some(old),
            new: Some(new),
        } => !kept::has_pulled(old) && kept::lacks_record(&change.state, new),
        // What is served depends on the managers' feature level.
        Event::Node {
            old: Some(old),
            new: Some(new),
        } if level(old) != level(new) => true,
        Event::Node { old, new } => {
            let [old, new] = [old, new].map(|node| node.as_deref().map(reconciler::can_keep));
            new.is_none() || (old != new && has_images())
        }
        _ => false,
    })
}
