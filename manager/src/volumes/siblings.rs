//! Finds the services that may form one replicated store, such as `mongo1` to `mongo3`. Pure.
//!
//! That is a guess, so it only delays replacements and spreads tasks.

use std::sync::Arc;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::image::ImageRef;
use swarm_proto::template::Input;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{Mount, Service};
use swarm_store::State;

use super::backing::backing;

/// Returns the mounts in which each replica of the service has data of its own.
fn own_data<'a>(state: &State, service: &'a Service) -> impl Iterator<Item = &'a Mount> {
    let is_replicated = matches!(service.mode(), Mode::Replicated(_));
    let spec = service.task_spec().filter(|_| is_replicated);
    let mounts = spec.into_iter().flat_map(|spec| spec.mounts());
    mounts.filter(move |mount| {
        mount.is_written()
            && (mount.depends_on(Input::Slot) || mount.is_data(backing(state, service, mount)))
    })
}

/// Whether the service is replicated, and its replicas have data of their own.
pub(crate) fn has_own_data(state: &State, service: &Service) -> bool {
    own_data(state, service).next().is_some()
}

/// Returns the other services of the stack that run the same image, in any version, on other data.
#[must_use]
pub fn siblings<'a>(state: &'a State, service: &Service) -> Vec<&'a Arc<Service>> {
    let stack = service.labels().get(STACK_LABEL);
    if stack.is_none() || !has_own_data(state, service) {
        return Vec::new();
    }
    let has_other_data = |one: &Service, other: &Service| {
        let theirs = other.task_spec().map_or(&[][..], |spec| spec.mounts());
        own_data(state, one).any(|mount| {
            mount.depends_on(Input::Service) || !theirs.iter().any(|it| it.source == mount.source)
        })
    };
    let image = repository(service);
    let others = state.services().filter(|other| {
        other.id != service.id
            && other.labels().get(STACK_LABEL) == stack
            && repository(other) == image
            && has_other_data(service, other)
            && has_other_data(other, service)
    });
    others.collect()
}

/// Returns the service's image without its tag and digest.
fn repository(service: &Service) -> Option<String> {
    let name = &service.container()?.image;
    Some(ImageRef::parse(name).map_or_else(
        |_| name.clone(),
        |image| format!("{}/{}", image.registry(), image.repository()),
    ))
}
