//! Decides which images are pulled or copied from Docker, and makes the services use the copies.

use swarm_docker_api::import::{Image, copy_tag};
use swarm_proto::image::ImageRef;
use swarm_proto::v1::{ContainerSpec, PullPolicy};

use crate::import::batch::{Batch, Pull};
use crate::import::hosts::Host;
use crate::import::snapshot::Snapshot;

pub fn add(snapshot: &Snapshot, batch: &mut Batch) {
    let mut services = std::mem::take(&mut batch.services);
    for service in &mut services {
        let task = service.spec.task.get_or_insert_default();
        let container = task.container.get_or_insert_default();
        add_image(snapshot, service.source.name(), container, batch);
    }
    batch.services = services;
}

fn add_image(snapshot: &Snapshot, service: &str, container: &mut ContainerSpec, batch: &mut Batch) {
    let name = container.image.clone();
    let pullable = snapshot.pullable.get(&name);
    container.pull_auth = pullable.cloned().flatten();
    let holders = snapshot.hosts.iter().filter_map(|host| {
        let image = host.images.iter().find(|image| is_called(image, &name))?;
        Some((host, image))
    });
    let mut copies: Vec<(&Host, &Image)> = holders.collect();
    let pulled = copies.extract_if(.., |(_, image)| pullable.is_some() && was_pulled(image));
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
    let is_from_registry = copies.iter().any(|(_, image)| was_pulled(image));
    if pullable.is_none() && (is_from_registry || copies.is_empty()) {
        let result = match copies.is_empty() {
            true => "no node has it in Docker",
            false => "it runs only on the nodes that get a copy",
        };
        batch.warn(format!(
            "service {service}: the registry does not give us {name}, and {result}; Docker does not reveal registry credentials, so if it needs any, use `docker login` and --with-registry-auth"
        ));
    }
    if copies.is_empty() {
        return;
    }
    container.set_pull_policy(PullPolicy::Missing);
    if let Some(own_tag) = copy_tag(&name) {
        let tag = name.split_once('@').map_or("", |(tag, _)| tag);
        let is_tagged = copies.iter().all(|(_, image)| is_called(image, tag));
        container.image = if is_tagged { tag.to_owned() } else { own_tag };
    }
    for (host, _) in copies {
        let copy = (host.place.clone(), name.clone());
        if !batch.images.contains(&copy) {
            batch.images.push(copy);
        }
    }
}

fn was_pulled(image: &Image) -> bool {
    (image.repo_digests.iter()).any(|digest| !digest.starts_with("<none>"))
}

/// Whether Docker resolves `name` to this image: by its digest if it has one, else by tag or ID.
fn is_called(image: &Image, name: &str) -> bool {
    let key = |text: &str| {
        let reference = ImageRef::parse(text).ok()?;
        let version = reference.digest().or(reference.tag())?;
        Some(format!(
            "{}/{} {version}",
            reference.registry(),
            reference.repository()
        ))
    };
    let hex = |id: &str| id.trim_start_matches("sha256:").to_owned();
    let wanted = key(name);
    let mut names = image.repo_tags.iter().chain(&image.repo_digests);
    (wanted.is_some() && names.any(|other| key(other) == wanted))
        || (name.len() >= 12 && hex(&image.id).starts_with(&hex(name)))
}
