//! State shared between the `Containers` API and all container loops.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_network::Dataplane;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{BridgeNetwork, Container, ContainerEndpoint, Mount, MountType};
use swarm_runtime::image_service::Images;
use swarm_runtime::standalone::StandaloneRuntime;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::attachments::Attachments;
use crate::events::{EventKind, EventLog};
use crate::execs::Execs;
use crate::networks::Networks;
use crate::registry::Registry;
use crate::store::RecordStore;
use crate::volumes::{LOCAL, Users, Volumes};

pub(crate) struct Shared {
    /// The node's data directory.
    pub data_dir: PathBuf,
    pub runtime: Arc<dyn StandaloneRuntime>,
    pub images: Arc<dyn Images>,
    pub dataplane: Arc<dyn Dataplane>,
    pub attachments: Attachments,
    pub store: RecordStore<Container>,
    pub registry: Registry,
    pub volumes: Arc<Volumes>,
    /// The containers that mounted each volume when the runtime was last queried.
    pub mounted_by_runtime: Mutex<Users>,
    pub networks: Networks,
    pub execs: Execs,
    pub events: EventLog,
    /// Notified when a container that may query the host's DNS servers starts or is adopted.
    pub host_resolver_used: tokio::sync::Notify,
    /// Notified when the agent has let go of a task.
    pub task_released: tokio::sync::Notify,
    /// Stops all loops. Containers keep running.
    pub cancel: CancellationToken,
    pub loops: TaskTracker,
}

impl Shared {
    /// Emits a container event.
    pub fn emit(&self, container: &Container, action: impl Into<String>, more: &[(&str, String)]) {
        let spec = container.spec.as_ref();
        let mut attributes = spec.map(|spec| spec.labels.clone()).unwrap_or_default();
        let image = spec.map_or_else(String::new, |spec| spec.image.clone());
        attributes.insert("image".to_owned(), image);
        attributes.insert("name".to_owned(), container.name.clone());
        attributes.extend(
            more.iter()
                .map(|(key, value)| ((*key).to_owned(), value.clone())),
        );
        self.events.emit(
            EventKind::Container,
            action,
            docker_id(&container.id),
            attributes,
        );
    }

    /// Emits a network's "connect" or "disconnect" event for a container.
    pub fn emit_endpoint_event(
        &self,
        container: &Container,
        action: &str,
        endpoint: &ContainerEndpoint,
    ) {
        let id = &endpoint.network_id;
        let (id, name, driver) = match self.networks.get(id) {
            Some(bridge) => (docker_id(id), bridge.name, "bridge"),
            None => (id.clone(), endpoint.network_name.clone(), "overlay"),
        };
        let attributes = BTreeMap::from([
            ("container".to_owned(), docker_id(&container.id)),
            ("name".to_owned(), name),
            ("type".to_owned(), driver.to_owned()),
        ]);
        self.events.emit(EventKind::Network, action, id, attributes);
    }

    /// Emits a volume's "create" or "destroy" event.
    pub fn emit_volume_event(&self, name: &str, action: &str) {
        self.emit_driver_event(name, &self.driver_of(name), action);
    }

    /// Like [`Self::emit_volume_event`], for a volume that has no record any more.
    pub fn emit_driver_event(&self, name: &str, driver: &str, action: &str) {
        let attributes = BTreeMap::from([("driver".to_owned(), driver.to_owned())]);
        self.events
            .emit(EventKind::Volume, action, name, attributes);
    }

    /// Emits a "mount" event for each volume of a container that is starting.
    pub fn emit_mount_events(&self, container: &Container) {
        for mount in volume_mounts(container) {
            let mut attributes = self.mount_attributes(container, mount);
            attributes.extend([
                ("destination".to_owned(), mount.target.clone()),
                ("propagation".to_owned(), String::new()),
                ("read/write".to_owned(), (!mount.read_only).to_string()),
            ]);
            self.events
                .emit(EventKind::Volume, "mount", &mount.source, attributes);
        }
    }

    /// Emits an "unmount" event for each volume of a container that has exited.
    pub fn emit_unmount_events(&self, container: &Container) {
        for mount in volume_mounts(container) {
            let attributes = self.mount_attributes(container, mount);
            self.events
                .emit(EventKind::Volume, "unmount", &mount.source, attributes);
        }
    }

    fn mount_attributes(&self, container: &Container, mount: &Mount) -> BTreeMap<String, String> {
        BTreeMap::from([
            ("container".to_owned(), docker_id(&container.id)),
            ("driver".to_owned(), self.driver_of(&mount.source)),
        ])
    }

    fn driver_of(&self, volume: &str) -> String {
        let volume = self.volumes.get(volume);
        let driver = volume.as_ref().map_or(LOCAL, |volume| &volume.driver);
        driver.to_owned()
    }

    /// Emits a network's "create" or "destroy" event.
    pub fn emit_network_event(&self, network: &BridgeNetwork, action: &str) {
        let attributes = BTreeMap::from([
            ("name".to_owned(), network.name.clone()),
            ("type".to_owned(), "bridge".to_owned()),
        ]);
        self.events.emit(
            EventKind::Network,
            action,
            docker_id(&network.id),
            attributes,
        );
    }
}

/// Returns the names of the container's volumes.
pub(crate) fn volumes_of(container: &Container) -> impl Iterator<Item = &str> {
    volume_mounts(container).map(|mount| mount.source.as_str())
}

fn volume_mounts(container: &Container) -> impl Iterator<Item = &Mount> {
    let mounts = container.spec.iter().flat_map(|spec| &spec.mounts);
    mounts.filter(|mount| mount.r#type() == MountType::Volume)
}
