//! Names the image that a Docker service's tasks ran, which its tag may no longer mean. Pure.

use std::collections::BTreeSet;

use swarm_docker_api::import::Image;
use swarm_proto::image::ImageRef;

use super::hosts::Host;
use super::source::Source;
use crate::image::pull::tagged;

/// Returns the service's image with the digest that all its tasks ran, if Docker knows of one.
pub fn pinned(hosts: &[Host], source: &Source) -> String {
    let name = source.image();
    let Some(named) = ImageRef::parse(name)
        .ok()
        .filter(|it| it.digest().is_none())
    else {
        return name.to_owned();
    };
    let digests_of = |id: &String| -> BTreeSet<String> {
        let images = hosts.iter().flat_map(|host| &host.images);
        let known = images
            .filter(|it| it.id == *id)
            .flat_map(|it| &it.repo_digests);
        known
            .filter_map(|text| ImageRef::parse(text).ok())
            .filter(|it| (it.registry(), it.repository()) == (named.registry(), named.repository()))
            .filter_map(|it| it.digest().map(str::to_owned))
            .collect()
    };
    let common = source.images.iter().map(digests_of).reduce(|a, b| &a & &b);
    match common.and_then(|mut digests| digests.pop_first()) {
        Some(digest) => format!("{}@{digest}", tagged(name)),
        None => name.to_owned(),
    }
}

/// Returns the ID of the image that all tasks ran, if it has no digest and a host still has it.
pub fn local_id<'a>(hosts: &[Host], source: &'a Source) -> Option<&'a str> {
    let id = source.images.first().filter(|_| source.images.len() == 1)?;
    let mut images = hosts.iter().flat_map(|host| &host.images);
    (!pinned(hosts, source).contains('@') && images.any(|it| it.id == *id)).then_some(id)
}

pub fn was_pulled(image: &Image) -> bool {
    image
        .repo_digests
        .iter()
        .any(|digest| !digest.starts_with("<none>"))
}

/// Returns the tags of an image that was built or loaded on its host; none for other images.
pub fn local_tags(image: &Image) -> impl Iterator<Item = &String> {
    image
        .repo_tags
        .iter()
        .filter(|tag| !tag.starts_with("<none>") && !was_pulled(image))
}

/// Whether `name` is the image's ID, or a prefix of it.
pub fn is_id(image: &Image, name: &str) -> bool {
    let hex = |id: &str| id.trim_start_matches("sha256:").to_owned();
    name.len() >= 12 && hex(&image.id).starts_with(&hex(name))
}

/// Whether Docker resolves `name` to this image: by its digest if it has one, else by tag or ID.
pub fn is_called(image: &Image, name: &str) -> bool {
    let key = |text: &str| {
        let reference = ImageRef::parse(text).ok()?;
        let version = reference.digest().or(reference.tag())?;
        Some(format!(
            "{}/{} {version}",
            reference.registry(),
            reference.repository()
        ))
    };
    let wanted = key(name);
    let mut names = image.repo_tags.iter().chain(&image.repo_digests);
    (wanted.is_some() && names.any(|other| key(other) == wanted)) || is_id(image, name)
}

/// Returns the image to set in Docker on the way back, unless the service's tag still means the one
/// that ran. `now` is the tag with the digest that its registry gives, if it answers.
pub fn for_way_back(hosts: &[Host], source: &Source, now: Option<&str>) -> Option<String> {
    let name = source.image();
    if let Some(id) = local_id(hosts, source) {
        let holders = hosts.iter().flat_map(|host| &host.images);
        let is_called_so = holders
            .filter(|it| it.id == id)
            .all(|it| is_called(it, name));
        return (!is_called_so || now.is_some()).then(|| id.to_owned());
    }
    let ran = pinned(hosts, source);
    let digest = |image: &str| image.split_once('@').map(|(_, it)| it.to_owned());
    (ran != name && digest(&ran) != now.and_then(digest)).then_some(ran)
}
