//! Plans the removal of the objects that a stack no longer has.

use std::sync::Arc;

use swarm_proto::actions::remove;
use swarm_proto::metadata::with_object;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{Network, ObjectKind, Service, ServiceSpec, StackAction};
use swarm_store::State;
use tonic::Status;

use super::files::before_file;
use super::services::with_names;
use super::{DesiredStack, Planner, belongs};
use crate::control::held;
use crate::migrations::first_start;
use crate::volumes::overlap::common_data;
use crate::volumes::{data_rule, kept, rivals};

impl Planner<'_> {
    fn remove(
        &mut self,
        kind: ObjectKind,
        id: &str,
        name: &str,
        before: Before,
    ) -> Result<(), Status> {
        let now = since_epoch(&self.at);
        if kind != ObjectKind::Service && held::check_removal(&self.state, kind, id, now).is_err() {
            self.keep_in_use(kind, name);
            return Ok(());
        }
        let removed = self.act(vec![remove(kind, id, 0)]);
        removed.map_err(|status| with_object(status, kind, name))?;
        self.step(StackAction::Remove, kind, name, String::new());
        self.record_undo(kind, name, Some(before));
        Ok(())
    }

    fn keep_in_use(&mut self, kind: ObjectKind, name: &str) {
        let detail = "still in use: the next deployment can remove it".to_owned();
        self.step(StackAction::Keep, kind, name, detail);
    }

    /// Plans the removal of services. Runs first, because other services may need their ports.
    pub(super) fn remove_services(&mut self, wanted: &DesiredStack) -> Result<(), Status> {
        let all: Vec<Arc<Service>> = self.state.services().cloned().collect();
        for old in all {
            let spec = old.spec.clone().unwrap_or_default();
            let is_ours = belongs(spec.annotations.as_ref(), self.stack);
            if is_ours && wanted.should_remove(ObjectKind::Service, old.name()) {
                self.check_rename(&old, wanted)?;
                first_start::check_removal(&self.state, &old)?;
                for (new, _) in self.successors(&old, wanted) {
                    let left = kept::left_by(&self.state, &old, new.name());
                    self.planned.warnings.extend(left);
                }
                let before = Before::Service(with_names(&self.state, spec));
                self.remove(ObjectKind::Service, &old.id, old.name(), before)?;
                self.record_grants(&old);
            } else if is_ours && wanted.is_disabled(ObjectKind::Service, old.name()) {
                self.check_alternative(&old, wanted)?;
                let detail = "its profile is not enabled".to_owned();
                self.step(StackAction::Keep, ObjectKind::Service, old.name(), detail);
            } else if is_ours
                && wanted.rollback.is_none()
                && !wanted.services.iter().any(|spec| spec.name() == old.name())
            {
                let detail = "not in the file: --prune removes it".to_owned();
                self.step(StackAction::Keep, ObjectKind::Service, old.name(), detail);
            }
        }
        Ok(())
    }

    /// Refuses a second writer of the data of a service that is `kept` for its profile. Profiles may be
    /// alternatives, such as two versions of a database.
    fn check_alternative(&self, kept: &Service, wanted: &DesiredStack) -> Result<(), Status> {
        let successors = self.successors(kept, wanted);
        let mut servers = successors.iter().filter(|(new, _)| !new.is_job());
        match servers.next() {
            Some((new, source)) if !kept.is_job() => Err(Status::failed_precondition(format!(
                "service {}: {old} keeps running although its profile is not enabled, and both would write to {source}: to replace it, first run `swarm service rm {old}`; to run both, enable its profile too",
                new.name(),
                old = kept.name()
            ))),
            _ => Ok(()),
        }
    }

    /// Refuses a service of the file that begins to write to the data of one that is kept only for lack
    /// of `--prune`. Runs after the services are planned; `before` precedes the deployment.
    pub(super) fn check_renames(
        &self,
        before: &State,
        wanted: &DesiredStack,
    ) -> Result<(), Status> {
        if wanted.rollback.is_some() {
            return Ok(());
        }
        let has_left = |it: &&Arc<Service>| {
            let annotations = it.spec.as_ref().and_then(|it| it.annotations.as_ref());
            belongs(annotations, self.stack)
                && wanted.services.iter().all(|new| new.name() != it.name())
        };
        for kept in self.state.services().filter(has_left) {
            for (spec, _) in self.successors(kept, wanted) {
                let shared = |state| {
                    let new = State::service_by_name(state, spec.name())?;
                    rivals::common_source(state, new, kept)
                };
                if let (None, Some(source)) = (shared(before), shared(&self.state)) {
                    return Err(Status::failed_precondition(format!(
                        "service {}: {old} is not in the file but keeps running, and both would write to {source}, which can corrupt a database: to rename or replace {old}, deploy with --prune; if both may write there at once, put {old} back into the file, or add the mount option `consistency=overlap`",
                        spec.name(),
                        old = kept.name()
                    )));
                }
            }
        }
        Ok(())
    }

    /// Returns the services of the file that write to the data of `old`, and have not always done so.
    fn successors<'a>(
        &self,
        old: &Service,
        wanted: &'a DesiredStack,
    ) -> Vec<(&'a ServiceSpec, &'a str)> {
        let is_new = |spec: &&ServiceSpec| {
            let known = self.state.service_by_name(spec.name());
            known.is_none_or(|it| !rivals::were_deployed_together(&self.state, it, old))
        };
        let new = wanted.services.iter().filter(is_new);
        new.filter_map(|it| Some((it, common_data(it, old.spec.as_ref()?)?)))
            .collect()
    }

    /// Refuses to rename a service of an earlier release whose removal would delete a part of its data.
    fn check_rename(&self, old: &Service, wanted: &DesiredStack) -> Result<(), Status> {
        if wanted.rollback.is_some()
            || !data_rule::has_unkept_data(&self.state, old)
            || self.successors(old, wanted).is_empty()
        {
            return Ok(());
        }
        let name = old.name();
        Err(Status::failed_precondition(format!(
            "renaming service {name} would delete what it has written to a VOLUME of its image: first run `swarm service update {name}`, or remove it with `swarm service rm {name}`"
        )))
    }

    /// Plans the removal of networks, secrets and configs. Runs last, once no service uses them.
    pub(super) fn remove_others(&mut self, wanted: &DesiredStack) -> Result<(), Status> {
        // A rollback and a profile leave services alone, which may still use an object.
        let covers_all_services = self.rollback.is_none() && wanted.disabled.is_empty();
        let networks: Vec<Arc<Network>> = self.state.networks_after("").cloned().collect();
        for old in networks.iter().filter(|old| !old.removing) {
            let spec = old.spec.clone().unwrap_or_default();
            let is_ours = belongs(spec.annotations.as_ref(), self.stack);
            if is_ours && wanted.should_remove(ObjectKind::Network, old.name()) {
                let (kind, before) = (ObjectKind::Network, Before::Network(spec));
                let removed = self.remove(kind, &old.id, old.name(), before);
                if wanted.services.is_empty() && covers_all_services {
                    removed?;
                } else if removed.is_err() {
                    // The network is still used by tasks that this deployment is about to replace.
                    self.keep_in_use(kind, old.name());
                }
            }
        }
        let secrets = self.state.secrets_after("");
        let secrets = secrets.map(|old| (ObjectKind::Secret, old.id.clone(), old.spec.clone()));
        let configs = self.state.configs_after("");
        let configs = configs.map(|old| (ObjectKind::Config, old.id.clone(), old.spec.clone()));
        let files: Vec<_> = secrets.chain(configs).collect();
        for (kind, id, spec) in files {
            let spec = spec.unwrap_or_default();
            let is_ours = belongs(spec.annotations.as_ref(), self.stack);
            if is_ours && wanted.should_remove(kind, spec.name()) {
                let name = spec.name().to_owned();
                let removed = self.remove(kind, &id, &name, before_file(kind, spec));
                if covers_all_services {
                    removed?;
                } else if removed.is_err() {
                    self.keep_in_use(kind, &name);
                }
            }
        }
        Ok(())
    }
}
