//! Decides which images are pulled or copied from Docker, and makes the services use the copies.

use std::collections::BTreeSet;

use swarm_docker_api::import::{Image, copy_tag};
use swarm_proto::image::ImageRef;
use swarm_proto::v1::{ContainerSpec, PullPolicy};

use crate::image::pull::tagged;
use crate::import::batch::{Batch, DOCKER_ID, ImageCopy, Pull};
use crate::import::hosts::Host;
use crate::import::snapshot::Snapshot;
use crate::import::source::Source;
use crate::import::versions::{self, is_called, is_id, was_pulled};

type Copies<'a> = Vec<(&'a Host, &'a Image)>;

pub fn add(snapshot: &Snapshot, batch: &mut Batch) {
    let mut services = std::mem::take(&mut batch.services);
    for service in &mut services {
        let task = service.spec.task.get_or_insert_default();
        let container = task.container.get_or_insert_default();
        add_image(snapshot, &service.source, container, batch);
    }
    batch.services = services;
}

fn add_image(
    snapshot: &Snapshot,
    source: &Source,
    container: &mut ContainerSpec,
    batch: &mut Batch,
) {
    let (service, name) = (source.name(), versions::pinned(&snapshot.hosts, source));
    let pullable = snapshot.pullable.get(&name);
    container.image.clone_from(&name);
    container.pull_auth = pullable.cloned().flatten();
    let ran = versions::local_id(&snapshot.hosts, source);
    let holders = snapshot.hosts.iter().filter_map(|host| {
        let is_meant = |it: &&Image| ran.map_or_else(|| is_called(it, &name), |id| it.id == id);
        Some((host, host.images.iter().find(is_meant)?))
    });
    let mut copies: Copies<'_> = holders.collect();
    let is_known = name.contains('@') || ran.is_some() || source.images.is_empty();
    if !is_known
        && (source.images.len() > 1 || !copies.iter().any(|(_, it)| source.images.contains(&it.id)))
    {
        batch.warn(format!(
            "service {service}: no one image can be named for what its tasks ran, so they start on what {name} means now"
        ));
    }
    let is_from_registry = |image: &Image| ran.is_none() && was_pulled(image);
    let pulled = copies.extract_if(.., |(_, it)| pullable.is_some() && is_from_registry(it));
    for (host, _) in pulled {
        let pull = Pull {
            place: host.place.clone(),
            image: name.clone(),
            auth: container.pull_auth.clone(),
        };
        if host.takes_tasks_here() && !batch.pulls.contains(&pull) {
            batch.pulls.push(pull);
        }
    }
    let has_registry = copies.iter().any(|(_, image)| is_from_registry(image));
    if pullable.is_none() && (has_registry || copies.is_empty()) {
        let result = if copies.is_empty() {
            "no node has it in Docker"
        } else {
            "it runs on Docker's copy"
        };
        batch.warn(format!(
            "service {service}: the registry does not give us {name}, and {result}; Docker does not reveal registry credentials, so if it needs any, use `docker login` and --with-registry-auth"
        ));
    }
    let Some(&(_, first)) = copies.first() else {
        return;
    };
    container.set_pull_policy(PullPolicy::Missing);
    let ids: BTreeSet<&String> = copies.iter().map(|(_, image)| &image.id).collect();
    // The cluster's images come before a registry's, so a copy must not take a registry's tag, nor
    // that of another pushed image.
    let named = ImageRef::parse(&name).ok();
    let is_pushed = snapshot.here.images.iter().any(|it| {
        named.as_ref().is_some_and(|named| it.is_named(named))
            && it.labels.get(DOCKER_ID) != Some(&first.id)
    });
    let is_own = !has_registry && pullable.is_none() && !is_pushed;
    let share_as = (ids.len() == 1).then(|| shared_name(&name, first, is_own, batch));
    if let Some(shared) = &share_as {
        container.image.clone_from(shared);
    } else {
        use_local_copies(service, &copies, container, batch);
    }
    add_copies(copies, &name, share_as.as_deref(), batch);
}

/// Plans to copy the image from Docker on each of its hosts.
fn add_copies(copies: Copies<'_>, name: &str, share_as: Option<&str>, batch: &mut Batch) {
    for (host, image) in copies {
        let copy = ImageCopy {
            place: host.place.clone(),
            image: if is_called(image, name) {
                name.to_owned()
            } else {
                image.id.clone()
            },
            id: image.id.clone(),
            share_as: share_as.map(str::to_owned),
        };
        if !batch.images.contains(&copy) {
            batch.images.push(copy);
        }
    }
}

/// Returns the tag under which the cluster stores the image that Docker's service calls `name`.
fn shared_name(name: &str, image: &Image, is_own: bool, batch: &Batch) -> String {
    let by_id = || format!("imported:{:.12}", image.id.trim_start_matches("sha256:"));
    if is_id(image, name) {
        return by_id();
    }
    let tag = tagged(name);
    let mut others = batch.images.iter().filter(|it| it.id != image.id);
    let is_taken = others.any(|it| it.share_as.as_ref() == Some(&tag));
    if is_own && !is_taken && !name.contains('@') && is_called(image, name) {
        return tag;
    }
    let own_tag = copy_tag(name).or_else(|| copy_tag(&format!("{name}@{}", image.id)));
    own_tag.unwrap_or_else(by_id)
}

/// Makes the service run each node's own copy, by tag.
fn use_local_copies(
    service: &str,
    copies: &Copies<'_>,
    container: &mut ContainerSpec,
    batch: &mut Batch,
) {
    let name = container.image.clone();
    batch.warn(format!(
        "service {service} runs only on the nodes that get a copy of {name}; to share one version, use `swarm image push`"
    ));
    if let Some(own_tag) = copy_tag(&name) {
        let tag = name.split_once('@').map_or("", |(tag, _)| tag);
        let is_tagged = copies.iter().all(|(_, image)| is_called(image, tag));
        container.image = if is_tagged { tag.to_owned() } else { own_tag };
    }
}
