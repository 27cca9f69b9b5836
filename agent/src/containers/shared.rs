//! What the loops of all containers and the handle have in common.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{BridgeNetwork, Container, ContainerEndpoint, MountType};
use tokio::sync::RwLock;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::events::{EventKind, EventLog};
use super::execs::Execs;
use super::kept::Kept;
use super::networks::Networks;
use super::roster::Roster;
use super::volumes::{LOCAL, Users, Volumes};
use crate::attachments::Attachments;
use crate::network::Dataplane;
use crate::runtime::people::Images;
use crate::runtime::personal::PersonalRuntime;

pub(crate) struct Shared {
    pub runtime: Arc<dyn PersonalRuntime>,
    pub images: Arc<dyn Images>,
    pub dataplane: Arc<dyn Dataplane>,
    pub attachments: Attachments,
    pub kept: Kept<Container>,
    pub roster: Roster,
    pub volumes: Volumes,
    /// The containers that mounted each volume when the runtime was last asked.
    pub mounted_by_runtime: Mutex<Users>,
    pub networks: Networks,
    pub execs: Execs,
    pub events: EventLog,
    /// Read: a container that names volumes or networks is made. Write: one of these is removed. Who holds it waits for no
    /// container's loop: those take it, too.
    pub uses: RwLock<()>,
    /// Ends all loops; containers go on.
    pub cancel: CancellationToken,
    pub loops: TaskTracker,
}

impl Shared {
    /// Tells of something that has happened to a container.
    pub fn tell(&self, container: &Container, action: impl Into<String>, more: &[(&str, String)]) {
        let spec = container.spec.as_ref();
        let mut attributes = spec.map(|spec| spec.labels.clone()).unwrap_or_default();
        let image = spec.map_or_else(String::new, |spec| spec.image.clone());
        attributes.insert("image".to_owned(), image);
        attributes.insert("name".to_owned(), container.name.clone());
        attributes.extend(
            more.iter()
                .map(|(key, value)| ((*key).to_owned(), value.clone())),
        );
        self.events.tell(
            EventKind::Container,
            action,
            docker_id(&container.id),
            attributes,
        );
    }

    /// Tells that a container is on a network ("connect") or no more ("disconnect").
    pub fn tell_network(&self, container: &Container, action: &str, endpoint: &ContainerEndpoint) {
        let network = self.networks.get(&endpoint.network_id);
        let attributes = BTreeMap::from([
            ("container".to_owned(), docker_id(&container.id)),
            (
                "name".to_owned(),
                network.map_or_else(String::new, |network| network.name),
            ),
            ("type".to_owned(), "bridge".to_owned()),
        ]);
        self.events.tell(
            EventKind::Network,
            action,
            docker_id(&endpoint.network_id),
            attributes,
        );
    }

    /// Tells that a volume was made ("create") or removed ("destroy").
    pub fn tell_volume(&self, name: &str, action: &str) {
        let attributes = BTreeMap::from([("driver".to_owned(), LOCAL.to_owned())]);
        self.events
            .tell(EventKind::Volume, action, name, attributes);
    }

    /// Tells that a network was made ("create") or removed ("destroy").
    pub fn tell_of_network(&self, network: &BridgeNetwork, action: &str) {
        let attributes = BTreeMap::from([
            ("name".to_owned(), network.name.clone()),
            ("type".to_owned(), "bridge".to_owned()),
        ]);
        self.events.tell(
            EventKind::Network,
            action,
            docker_id(&network.id),
            attributes,
        );
    }
}

/// The names of its volumes.
pub(crate) fn volumes_of(container: &Container) -> impl Iterator<Item = &str> {
    let mounts = container.spec.as_ref().map_or(&[][..], |spec| &spec.mounts);
    let volumes = mounts
        .iter()
        .filter(|mount| mount.r#type() == MountType::Volume);
    volumes.map(|mount| mount.source.as_str())
}
