//! Hides the [secret values](swarm_proto::hidden) of an object from a user who may not change
//! them, and keeps their placeholders out of the state. Pure.

use std::sync::Arc;

use swarm_proto::Shared;
use swarm_proto::hidden::{self, HIDDEN, Hider};
use swarm_proto::v1::{
    Annotations, ClusterVolume, Object, PersonRole, Rights, Service, ServiceRevision, ServiceSpec,
    Task, TaskSpec, object,
};
use swarm_store::State;
use tonic::Status;

use super::rights::effects::Effects;

/// The user to whom objects are sent.
#[derive(Clone, Debug)]
pub struct Viewer {
    /// The whole state, also outside the user's access scope.
    state: Arc<State>,
    rights: Rights,
}

/// The secret values of a spec that a user may see.
#[derive(Clone, Copy, PartialEq)]
enum Visible {
    All,
    /// All but the options of a log driver that only admins configure.
    AllButLog,
    Nothing,
}

impl Viewer {
    /// Creates the viewer for a user with `rights`.
    #[must_use]
    pub fn new(state: Arc<State>, rights: Rights) -> Self {
        Self { state, rights }
    }

    /// Hides the values in the versions of one object, given newest first.
    pub fn versions<'a>(&self, versions: impl IntoIterator<Item = &'a mut Object>) {
        let hider = &mut Hider::default();
        for version in versions {
            match &mut version.object {
                Some(object::Object::Service(service)) => self.service_with(hider, service),
                Some(object::Object::Task(task)) => self.task(task),
                Some(object::Object::ClusterVolume(volume)) => self.volume_with(hider, volume),
                _ => {}
            }
        }
    }

    /// Hides the values in all specs of a service.
    pub fn service(&self, service: &mut Service) {
        self.service_with(&mut Hider::default(), service);
    }

    /// Hides the values in the revisions of a service, given oldest first.
    pub(super) fn revisions(&self, service_id: &str, revisions: &mut [ServiceRevision]) {
        self.revisions_with(&mut Hider::default(), service_id, revisions);
    }

    /// Hides the values in a task's spec.
    pub fn task(&self, task: &mut Task) {
        let annotations = task.service_annotations.as_deref();
        let hider = &mut Hider::default();
        self.hide(hider, &task.service_id, annotations, &mut task.spec);
    }

    /// Hides the options of a volume, which only admins set.
    pub fn volume(&self, volume: &mut ClusterVolume) {
        self.volume_with(&mut Hider::default(), volume);
    }

    fn is_admin(&self) -> bool {
        self.rights.include(PersonRole::Admin)
    }

    fn volume_with(&self, hider: &mut Hider, volume: &mut ClusterVolume) {
        if !self.is_admin()
            && let Some(details) = &mut volume.details
        {
            hider.options("volume", &mut details.options);
        }
    }

    fn service_with(&self, hider: &mut Hider, service: &mut Service) {
        let id = &service.id;
        for spec in service.spec.iter_mut().chain(&mut service.previous_spec) {
            self.hide(hider, id, spec.annotations.as_ref(), &mut spec.task);
        }
        self.revisions_with(hider, id, &mut service.history);
    }

    fn revisions_with(&self, hider: &mut Hider, id: &str, revisions: &mut [ServiceRevision]) {
        for spec in revisions.iter_mut().rev().flat_map(|it| &mut it.spec) {
            let spec: &mut ServiceSpec = spec;
            self.hide(hider, id, spec.annotations.as_ref(), &mut spec.task);
        }
    }

    fn hide(
        &self,
        hider: &mut Hider,
        service_id: &str,
        annotations: Option<&Annotations>,
        task: &mut Option<Shared<TaskSpec>>,
    ) {
        if self.is_admin() {
            return;
        }
        let Some(task) = task else { return };
        let version = ServiceSpec {
            annotations: annotations.cloned(),
            task: Some(task.clone()),
            ..ServiceSpec::default()
        };
        // An earlier version often has the same values as the current one.
        let current = self.state.service(service_id);
        let current = current.and_then(|service| service.spec.as_ref());
        let visible = [Some(&version), current]
            .map(|spec| spec.map_or(Visible::All, |spec| self.visible(service_id, spec)));
        if visible.contains(&Visible::Nothing) {
            hider.task(task);
        } else if visible.contains(&Visible::AllButLog)
            && let Some(driver) = &mut task.log_driver
        {
            hider.log_driver(driver);
        }
    }

    /// Returns the values of `spec` that a user who is no admin could change.
    fn visible(&self, service_id: &str, spec: &ServiceSpec) -> Visible {
        let covers = |named: Option<&Annotations>| match named {
            Some(named) => self.rights.cover(&named.labels),
            None => !self.rights.are_limited(),
        };
        if !self.rights.include(PersonRole::Deploy) || !covers(spec.annotations.as_ref()) {
            return Visible::Nothing;
        }
        let effects = Effects::of(&self.state, service_id, Some(spec));
        let files = effects.files.iter();
        let mut files = files.filter_map(|(kind, id)| self.state.file(*kind, id));
        if effects.privilege.is_some() || !files.all(|file| covers(file.annotations.as_ref())) {
            Visible::Nothing
        } else if effects.remote_log.is_some() {
            Visible::AllButLog
        } else {
            Visible::All
        }
    }
}

/// Gives `new` the stored values for which it has placeholders.
pub(super) fn restore(stored: Option<&ServiceSpec>, new: &mut ServiceSpec) {
    if let Some(stored) = stored.and_then(|spec| spec.task.as_deref())
        && let Some(new) = &mut new.task
        && !hidden::placeholders(new).is_empty()
    {
        hidden::restore(stored, new);
    }
}

/// Refuses a spec with a placeholder that `stored` lacks. Its tasks would get the placeholder in
/// place of a password.
pub(super) fn check_placeholders(
    stored: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), Status> {
    let of = |spec: &ServiceSpec| spec.task.as_deref().map(hidden::placeholders);
    let Some(found) = of(new).filter(|found| !found.is_empty()) else {
        return Ok(());
    };
    let known = stored.and_then(of).unwrap_or_default();
    match found.iter().find(|setting| !known.contains(setting)) {
        Some(setting) => Err(Status::invalid_argument(format!(
            "service {}: {} is {HIDDEN:?}, which stands for a value that its reader may not see: \
             give the value itself, or ask an admin to make the change",
            new.name(),
            setting.escape_debug()
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
