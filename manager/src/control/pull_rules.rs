//! Sets the fields of a service's spec that say where its nodes may get the image. Pure.
//!
//! `image_restricted` records that a user with limits chose the image, and `image_in_cluster` that
//! it was pushed to the cluster. They are stored in the spec, so a rollback or an undo restores them
//! with the image; the values that a client sends are ignored.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use swarm_proto::actions::update;
use swarm_proto::difference::Difference;
use swarm_proto::image::ImageRef;
use swarm_proto::metadata::with_field;
use swarm_proto::v1::{ClusterImage, Platform, Rights, Service, ServiceSpec, TaskSpec};
use swarm_store::State;
use tonic::Status;

use super::rights::deployer_may;
use crate::images::{self, tags::Tag};

/// The result of choosing the images of a service and its hooks.
#[derive(Debug, Default)]
pub(super) struct Choice {
    /// What the user must know about other users' pushes of the tag.
    pub warnings: Vec<String>,
    /// The images that the service and its hooks keep, and that users with fewer rights have pushed.
    untrusted: Vec<Arc<ClusterImage>>,
}

impl Choice {
    /// Rejects an update to `new` that gives a kept image more access than its pusher could.
    pub(super) fn check(&self, state: &State, new: &Service) -> Result<(), Status> {
        let old = state.service(&new.id).and_then(|old| old.spec.as_ref());
        let (Some(old), Some(spec)) = (old, &new.spec) else {
            return Ok(());
        };
        // Nodes would check a new mount against this user's rights, and not the pusher's.
        let [had, has] = [old, spec].map(|it| it.task.as_deref().map_or(&[][..], TaskSpec::mounts));
        let adds_no_mount = has.iter().all(|mount| had.contains(mount));
        let is_permitted = |pusher: &Rights| deployer_may(state, pusher, &update(new.clone()));
        let exposed = self
            .untrusted
            .iter()
            .find(|it| !(adds_no_mount && it.pushed_by.as_ref().is_some_and(is_permitted)));
        let Some(image) =
            exposed.filter(|_| !Difference::between(old, spec, state).changes.is_empty())
        else {
            return Ok(());
        };
        Err(refusal(format!(
            "this change may give more access to the deployed image, which was pushed by {}, who has fewer rights than you: specify {} to keep it, or push your own",
            image.shown_pusher(),
            image.short_reference()
        )))
    }
}

fn refusal(message: String) -> Status {
    with_field(Status::failed_precondition(message), "task.container.image")
}

/// Returns the pushed image that `named` means in `spec`, where it replaces the digest `current`.
fn choose<'a>(
    state: &'a State,
    rights: &'a Rights,
    current: Option<&str>,
    named: &ImageRef,
    spec: &ServiceSpec,
    choice: &mut Choice,
) -> Result<Option<&'a Arc<ClusterImage>>, Status> {
    let mut image = images::resolve(state, rights, named);
    let tag = Tag::of(state, rights, named);
    if let Some(tag) = tag.as_ref().filter(|_| named.digest().is_none()) {
        if let Some(kept) = current.and_then(|digest| tag.skipped_with(digest)) {
            image = Some(kept);
            choice
                .untrusted
                .extend(image.filter(|it| !images::is_trusted(it, rights)).cloned());
            choice.warnings.push(format!(
                "keeping the deployed image {}, pushed by {}, because you have no newer push of the tag: to replace it, push again or specify a digest",
                kept.short_reference(),
                kept.shown_pusher()
            ));
        } else {
            tag.check(current, spec).map_err(refusal)?;
        }
        choice
            .warnings
            .extend(tag.warning(image.map(|it| it.digest.as_str())));
    } else if image.is_none() {
        // The client has pinned the tag to a registry's image.
        choice
            .warnings
            .extend(tag.and_then(|tag| tag.warning(named.digest())));
    }
    Ok(image)
}

/// Returns the platforms for a service with `image`. One that has the image already keeps its own.
fn platforms(image: &ClusterImage, old: Option<&Service>) -> Vec<Platform> {
    match old.and_then(|old| old.spec.as_ref()) {
        Some(old) if images::digest_in_cluster(old) == Some(image.digest.as_str()) => {
            let placement = old.task.as_ref().and_then(|task| task.placement.as_ref());
            placement.map(|it| it.platforms.clone()).unwrap_or_default()
        }
        _ => Vec::from_iter(image.platform.clone()),
    }
}

/// Sets the managers' fields in `spec`, which a client has sent to create a service or to update
/// `old`. While a manager is older, removes the fields that it could not store.
///
/// # Errors
/// Fails if the service would get an older image than another of its users has pushed.
pub(super) fn assign(
    state: &State,
    rights: &Rights,
    old: Option<&Service>,
    spec: &mut ServiceSpec,
) -> Result<Choice, Status> {
    let current = old.and_then(|old| old.container());
    let unchanged =
        current.filter(|old| spec.container().is_some_and(|new| old.image == new.image));
    let named = spec
        .container()
        .and_then(|it| ImageRef::parse(&it.image).ok());
    let visible = old
        .filter(|old| rights.cover(old.labels()))
        .and_then(|old| old.spec.as_ref());
    let mut choice = Choice::default();
    let in_cluster = match (unchanged, named) {
        (_, None) => false,
        (None, Some(named)) => {
            let digest = visible.and_then(images::digest_in_cluster);
            let image = choose(state, rights, digest, &named, spec, &mut choice)?;
            if let Some(image) = image.filter(|_| named.digest().is_none()) {
                let task = spec.task.get_or_insert_default();
                task.container.get_or_insert_default().image =
                    named.pinned(&image.digest).to_string();
                task.placement.get_or_insert_default().platforms = platforms(image, old);
            }
            image.is_some()
        }
        (Some(old), Some(named)) => {
            let tag = Tag::of(state, rights, &named).filter(|_| named.digest().is_none());
            choice
                .warnings
                .extend(tag.and_then(|tag| tag.warning(None)));
            old.image_in_cluster
        }
    };
    assign_hooks(state, rights, visible, spec, &mut choice)?;
    choice.warnings.dedup();
    let Some(new) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else {
        return Ok(choice);
    };
    let unchanged = current.filter(|old| old.image == new.image);
    new.image_restricted = unchanged.map_or(rights.are_limited(), |old| old.image_restricted);
    new.image_in_cluster = in_cluster;
    Ok(choice)
}

/// Returns the digest of the pushed image that a hook with the tag `named` replaces: that of the
/// deployed hook with this tag, or else the service's.
fn replaced_by_hook<'a>(old: &'a ServiceSpec, named: &ImageRef) -> Option<&'a str> {
    let mut pushed = old.hooks().iter().filter(|hook| hook.image_in_cluster);
    let own = pushed.find_map(|hook| {
        let (tag, digest) = hook.image.rsplit_once('@')?;
        (ImageRef::parse(tag).ok()?.whole() == named.whole()).then_some(digest)
    });
    own.or_else(|| images::digest_in_cluster(old))
}

/// Like [`assign`], for the hooks that have an image of their own.
fn assign_hooks(
    state: &State,
    rights: &Rights,
    old: Option<&ServiceSpec>,
    spec: &mut ServiceSpec,
    choice: &mut Choice,
) -> Result<(), Status> {
    let known = old.map_or(&[][..], ServiceSpec::hooks);
    let unchanged = |image: &str| known.iter().find(|old| old.image == image);
    let mut hooks = spec.hooks().to_vec();
    for hook in &mut hooks {
        hook.image_in_cluster = unchanged(&hook.image).is_some_and(|old| old.image_in_cluster);
        if let (None, Ok(named)) = (unchanged(&hook.image), ImageRef::parse(&hook.image)) {
            let digest = old.and_then(|old| replaced_by_hook(old, &named));
            let image = choose(state, rights, digest, &named, spec, choice)?;
            if let Some(image) = image.filter(|_| named.digest().is_none()) {
                hook.image = named.pinned(&image.digest).to_string();
            }
            hook.image_in_cluster = image.is_some();
        }
        hook.image_restricted = !hook.image.is_empty()
            && unchanged(&hook.image).map_or(rights.are_limited(), |old| old.image_restricted);
    }
    if let Some(task) = &mut spec.task {
        task.pre_start = hooks;
    }
    Ok(())
}
