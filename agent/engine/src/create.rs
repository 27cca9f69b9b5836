//! Creates a standalone container: its record, root file system and volumes.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::ContainerId;
use swarm_proto::port_check::NEEDS_OWN_NETWORK;
use swarm_proto::v1::{
    Container, ContainerSpec, HealthConfig, Mount, MountType, Volume, VolumeRole,
};
use swarm_proto::volume_record::is_built_in;
use swarm_runtime::Fill;
use swarm_runtime::image_service::Image;

use crate::driver::begin;
use crate::endpoints::resolve_networking;
use crate::error::ContainerError;
use crate::machine::Machine;
use crate::registry::view;
use crate::request::NewContainer;
use crate::sandbox::{Mode, config_without_network, mode, owner};
use crate::shared::Shared;
use crate::steps::runtime_error;
use crate::tasks::volumes::redirect_docker_volumes;
use crate::view::ContainerView;
use crate::volumes::usage::Wanted;
use crate::{namespaces, volume_removal};

/// Creates the container. Undoes the completed steps if a later one fails.
pub(crate) async fn create(
    shared: &Arc<Shared>,
    wanted: NewContainer,
) -> Result<ContainerView, ContainerError> {
    let NewContainer {
        mut container,
        volumes_from,
        volume_driver,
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
    let networking = container.networking.take().unwrap_or_default();
    container.networking = Some(resolve_networking(shared, networking).await?);
    if let Some(check) = spec_mut(&mut container).port_check() {
        check.map_err(ContainerError::invalid)?;
        if mode(container.networking.as_ref()) != Mode::Own {
            return Err(ContainerError::invalid(NEEDS_OWN_NETWORK));
        }
    }
    if let Some(host) = &mut container.host {
        namespaces::resolve(&shared.registry, host)?;
    }
    let mut mounts = spec_mut(&mut container).mounts.clone();
    container.named_volumes =
        add_mounts(shared, &mut mounts, &volumes_from, &image, &volume_driver)?;

    let id = ContainerId::random();
    container.name = shared.registry.reserve(&container.name, &id)?;
    container.id = id.to_string();
    container.created_at = Some(SystemTime::now().into());
    container.image_id = image.id;
    container.progress = Some(Default::default());
    let mut anonymous = Vec::new();
    let wanted = shared.volumes.want(&id);
    let volumes = mounts
        .iter()
        .filter(|mount| mount.r#type() == MountType::Volume);
    volumes.for_each(|mount| wanted.add(&mount.source));
    let made = make(shared, &mut container, mounts, &wanted, &mut anonymous).await;
    if let Err(error) = made {
        if let Err(error) = shared.runtime.remove(&owner(&container)).await {
            tracing::warn!(%error, "cannot clean up a container whose creation failed");
        }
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
    wanted: &Wanted<'_>,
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
            wanted.add(&volume.name);
            anonymous.push(volume.name.clone());
        }
        if !is_built_in(&volume.driver) {
            mount.volume_driver = volume.driver;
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
    let mut config = config_without_network(container, spec);
    namespaces::unshare(&mut config.host);
    shared
        .runtime
        .create_rootfs(&config)
        .await
        .map_err(runtime_error)?;
    let mounts = container.spec.as_ref().map_or(&[][..], |spec| &spec.mounts);
    for mount in mounts {
        if mount.r#type() == MountType::Volume && !mount.no_copy {
            let path = shared.volumes.acquire_standalone(mount, &id).await?;
            if shared.volumes.get(&mount.source)?.role() == VolumeRole::Superseded {
                continue;
            }
            let fill = Fill::new(mount, &mount.source, path);
            let filled = shared.runtime.fill_volume(&config.owner, &fill).await;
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

/// Adds the `--volumes-from` mounts and an anonymous volume for each `VOLUME` of the image. Returns
/// the volumes that the user specified by name, including those inherited with `--volumes-from`.
fn add_mounts(
    shared: &Shared,
    mounts: &mut Vec<Mount>,
    volumes_from: &[String],
    image: &Image,
    volume_driver: &str,
) -> Result<Vec<String>, ContainerError> {
    let mut inherited_unnamed = Vec::new();
    let own = mounts.len();
    for mount in mounts.iter_mut() {
        redirect_docker_volumes(mount, &shared.data_dir);
        mount
            .follow_data_dir(&shared.data_dir)
            .map_err(ContainerError::invalid)?;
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
        // Not `NotFound`, which would make clients pull the image.
        let other = shared.registry.find(reference);
        let other = other.map_err(|error| ContainerError::invalid(error.message))?;
        if shared.registry.has_ended(&other) {
            return Err(ContainerError::conflict(format!(
                "cannot use the volumes of container {reference}: its task has ended, and keeps no mounts; name the volumes with --volume"
            )));
        }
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
                volume_driver: volume_driver.to_owned(),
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
