//! Creates a standalone container: its record, root file system and volumes.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_network::bridges;
use swarm_proto::ContainerId;
use swarm_proto::v1::{
    Container, ContainerEndpoint, ContainerNetworking, ContainerSpec, HealthConfig, Mount,
    MountType, Network, Volume,
};
use swarm_runtime::image_service::Image;

use super::driver::begin;
use super::machine::Machine;
use super::registry::view;
use super::request::NewContainer;
use super::sandbox::{config_without_network, owner};
use super::shared::Shared;
use super::steps::runtime_error;
use super::{ContainerError, ContainerView, volume_removal};

/// Creates the container. Undoes the completed steps if a later one fails.
pub(crate) async fn create(
    shared: &Arc<Shared>,
    wanted: NewContainer,
) -> Result<ContainerView, ContainerError> {
    let NewContainer {
        mut container,
        volumes_from,
    } = wanted;
    let spec = container.spec.get_or_insert_default();
    let image = shared
        .images
        .inspect(&spec.image)
        .await
        .map_err(runtime_error)?;
    let health = shared
        .runtime
        .image_health(&spec.image)
        .await
        .map_err(runtime_error)?;
    take_from_image(spec, &image, health);
    if container.auto_remove && container.restart.is_some_and(|rule| rule.when != 0) {
        let text = "can't create 'AutoRemove' container with restart policy";
        return Err(ContainerError::invalid(text));
    }
    let uses = shared.uses.read().await;
    let networking = container.networking.take().unwrap_or_default();
    container.networking = Some(resolve_networking(shared, networking).await?);
    if let Some(host) = &mut container.host {
        for mode in [&mut host.pid_mode, &mut host.ipc_mode] {
            if let Some(other) = mode.strip_prefix("container:") {
                *mode = format!("container:{}", shared.registry.find(other)?.container.id);
            }
        }
    }
    let mut mounts = spec_mut(&mut container).mounts.clone();
    container.named_volumes = add_mounts(shared, &mut mounts, &volumes_from, &image)?;

    let id = ContainerId::random();
    container.name = shared.registry.reserve(&container.name, &id)?;
    container.id = id.to_string();
    container.created_at = Some(SystemTime::now().into());
    container.image_id = image.id;
    container.progress = Some(Default::default());
    let mut anonymous = Vec::new();
    let made = make(shared, &mut container, mounts, &mut anonymous).await;
    if let Err(error) = made {
        if let Err(error) = shared.runtime.remove(&owner(&container)).await {
            tracing::warn!(%error, "cannot clean up a container whose creation failed");
        }
        drop(uses);
        volume_removal::release(shared, &id).await;
        volume_removal::remove_anonymous(shared, &anonymous, &id).await;
        shared.registry.remove(&id);
        return Err(error);
    }
    shared.emit(&container, "create", &[]);
    begin(shared, Machine::new(container.clone()), Vec::new());
    Ok(view(Arc::new(container)))
}

fn spec_mut(container: &mut Container) -> &mut ContainerSpec {
    container.spec.get_or_insert_default()
}

/// Creates the volumes, root file system and record. Adds new anonymous volumes to `anonymous`.
async fn make(
    shared: &Shared,
    container: &mut Container,
    mut mounts: Vec<Mount>,
    anonymous: &mut Vec<String>,
) -> Result<(), ContainerError> {
    for mount in mounts
        .iter_mut()
        .filter(|mount| mount.r#type() == MountType::Volume)
    {
        let volume = Volume {
            name: mount.source.clone(),
            anonymous: mount.source.is_empty(),
            labels: mount.volume_labels.clone(),
            driver: mount.volume_driver.clone(),
            options: mount.volume_options.clone(),
            ..Volume::default()
        };
        let (volume, new) = shared.volumes.ensure(volume).await?;
        if new {
            shared.emit_volume_event(&volume.name, "create");
        }
        if mount.source.is_empty() {
            anonymous.push(volume.name.clone());
        }
        mount.source = volume.name;
    }
    spec_mut(container).mounts = mounts;
    let id = ContainerId::from(&container.id);
    let mut spec = container.spec.clone().unwrap_or_default();
    for mount in &mut spec.mounts {
        if mount.r#type() == MountType::Volume {
            mount.source = shared
                .volumes
                .path(&mount.source)
                .to_string_lossy()
                .into_owned();
            mount.set_type(MountType::Bind);
        }
    }
    let config = config_without_network(container, spec);
    shared
        .runtime
        .create_rootfs(&config)
        .await
        .map_err(runtime_error)?;
    let mounts = container.spec.as_ref().map_or(&[][..], |spec| &spec.mounts);
    for mount in mounts {
        if mount.r#type() == MountType::Volume && !mount.no_copy {
            let path = shared.volumes.acquire(&mount.source, &id).await?;
            let filled = shared
                .runtime
                .fill_volume(&config.owner, &mount.target, &path)
                .await;
            filled.map_err(runtime_error)?;
        }
    }
    shared.volumes.release(&id).await;
    shared.store.write(&id, container).await
}

/// Fills in labels, stop signal and health check from the image where the spec leaves them unset.
fn take_from_image(spec: &mut ContainerSpec, image: &Image, health: Option<HealthConfig>) {
    for (key, value) in image.labels() {
        spec.labels.entry(key).or_insert(value);
    }
    if spec.stop_signal.is_empty() {
        let own = image.config["StopSignal"].as_str();
        own.unwrap_or_default().clone_into(&mut spec.stop_signal);
    }
    let Some(image) = health else {
        return;
    };
    let own = spec.healthcheck.get_or_insert_default();
    if own.test.is_empty() {
        own.test = image.test;
    }
    if own.retries == 0 {
        own.retries = image.retries;
    }
    for (own, image) in [
        (&mut own.interval, image.interval),
        (&mut own.timeout, image.timeout),
        (&mut own.start_period, image.start_period),
        (&mut own.start_interval, image.start_interval),
    ] {
        *own = own.or(image);
    }
}

/// Resolves the endpoint's network reference to a local bridge or, failing that, a cluster network.
pub(crate) async fn resolve_network(
    shared: &Shared,
    endpoint: &mut ContainerEndpoint,
) -> Result<(), ContainerError> {
    shared.networks.ensure_default().await?;
    let missing = match shared.networks.find(&endpoint.network_id) {
        Ok(network) => {
            endpoint.network_id = network.id;
            return Ok(());
        }
        Err(error) => error,
    };
    let networks = shared.attachments.networks().await;
    let networks = networks.map_err(|status| ContainerError::unavailable(status.message()))?;
    let named = |network: &&Network| name_of(network) == endpoint.network_id;
    let begins = |network: &&Network| network.id.starts_with(&endpoint.network_id);
    let mut begin = networks.iter().filter(begins);
    let found = match networks.iter().find(named) {
        Some(found) => found,
        None => match (begin.next(), begin.next()) {
            (Some(found), None) => found,
            _ => return Err(missing),
        },
    };
    let name = name_of(found);
    if !found.spec.as_ref().is_some_and(|spec| spec.attachable) {
        return Err(not_attached(
            name,
            &format!("network {name} not manually attachable"),
        ));
    }
    name.clone_into(&mut endpoint.network_name);
    endpoint.network_id.clone_from(&found.id);
    Ok(())
}

fn name_of(network: &Network) -> &str {
    let annotations = network
        .spec
        .as_ref()
        .and_then(|spec| spec.annotations.as_ref());
    annotations.map_or("", |annotations| &annotations.name)
}

/// Returns Docker's error for a failed network attachment.
pub(crate) fn not_attached(network: &str, reason: &str) -> ContainerError {
    ContainerError::forbidden(format!("Could not attach to network {network}: {reason}"))
}

/// Replaces names with IDs, and moves the endpoint of the primary network (`mode`) to the front.
async fn resolve_networking(
    shared: &Shared,
    mut networking: ContainerNetworking,
) -> Result<ContainerNetworking, ContainerError> {
    if let Some(other) = networking.mode.strip_prefix("container:") {
        let other = shared.registry.find(other)?;
        if !networking.ports.is_empty() {
            let text = "conflicting options: port publishing and the container type network mode";
            return Err(ContainerError::invalid(text));
        }
        return Ok(ContainerNetworking {
            mode: format!("container:{}", other.container.id),
            ..ContainerNetworking::default()
        });
    }
    if matches!(networking.mode.as_str(), "host" | "none") {
        // Drop the ports: host networking needs no publishing, and "none" cannot publish any.
        return Ok(ContainerNetworking {
            mode: networking.mode,
            ..ContainerNetworking::default()
        });
    }
    if matches!(networking.mode.as_str(), "" | "default") {
        let first = networking.endpoints.first();
        networking.mode = first.map_or(bridges::DEFAULT.to_owned(), |one| one.network_id.clone());
    }
    let mut first = ContainerEndpoint {
        network_id: networking.mode.clone(),
        ..ContainerEndpoint::default()
    };
    resolve_network(shared, &mut first).await?;
    networking.mode.clone_from(&first.network_id);
    for endpoint in &mut networking.endpoints {
        resolve_network(shared, endpoint).await?;
        check_endpoint(endpoint)?;
    }
    let endpoints = &mut networking.endpoints;
    match endpoints
        .iter()
        .position(|one| one.network_id == networking.mode)
    {
        Some(at) => endpoints[..=at].rotate_right(1),
        None => endpoints.insert(0, first),
    }
    Ok(networking)
}

/// Rejects endpoint options that the default bridge does not support.
pub(crate) fn check_endpoint(endpoint: &ContainerEndpoint) -> Result<(), ContainerError> {
    let default = endpoint.network_id == bridges::DEFAULT;
    if default && !endpoint.wanted_address.is_empty() {
        let text = "user specified IP address is supported on user defined networks only";
        return Err(ContainerError::invalid(text));
    }
    if default && !endpoint.aliases.is_empty() {
        let text = "network-scoped alias is supported only for containers in user defined networks";
        return Err(ContainerError::invalid(text));
    }
    Ok(())
}

/// Adds the `--volumes-from` mounts and an anonymous volume for each `VOLUME` of the image. Returns
/// the volumes that the user named, for this container or for a `--volumes-from` container.
fn add_mounts(
    shared: &Shared,
    mounts: &mut Vec<Mount>,
    volumes_from: &[String],
    image: &Image,
) -> Result<Vec<String>, ContainerError> {
    let mut inherited_unnamed = Vec::new();
    let own = mounts.len();
    for mount in mounts.iter() {
        let bind = mount.r#type() == MountType::Bind && !mount.create_source;
        if bind && std::fs::symlink_metadata(&mount.source).is_err() {
            return Err(ContainerError::invalid(format!(
                "invalid mount config for type \"bind\": bind source path does not exist: {}",
                mount.source
            )));
        }
    }
    for from in volumes_from {
        let (reference, read_only) = match from.rsplit_once(':') {
            Some((reference, "ro")) => (reference, true),
            Some((reference, "rw" | "z" | "Z")) => (reference, false),
            Some((_, mode)) => {
                return Err(ContainerError::invalid(format!(
                    "invalid mode for volumes-from: {mode}"
                )));
            }
            None => (from.as_str(), false),
        };
        let other = shared.registry.find(reference)?;
        inherited_unnamed.extend(volume_removal::unnamed_volumes(&other.container));
        let theirs = other.container.spec.iter().flat_map(|spec| &spec.mounts);
        for mount in theirs.filter(|mount| mount.r#type() != MountType::Tmpfs) {
            if !mounts.iter().any(|own| own.target == mount.target) {
                mounts.push(Mount {
                    read_only: mount.read_only || read_only,
                    ..mount.clone()
                });
            }
        }
    }
    let wanted = image.config["Volumes"].as_object();
    for target in wanted.into_iter().flat_map(|volumes| volumes.keys()) {
        if !mounts
            .iter()
            .any(|own| own.target.trim_end_matches('/') == target.trim_end_matches('/'))
        {
            mounts.push(Mount {
                r#type: MountType::Volume.into(),
                target: target.clone(),
                ..Mount::default()
            });
        }
    }
    let named = mounts.iter().enumerate().filter(|(at, mount)| {
        let is_unnamed =
            mount.source.is_empty() || (*at >= own && inherited_unnamed.contains(&mount.source));
        mount.r#type() == MountType::Volume && !is_unnamed
    });
    Ok(named.map(|(_, mount)| mount.source.clone()).collect())
}
