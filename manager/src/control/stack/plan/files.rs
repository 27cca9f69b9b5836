//! Plans the secrets and configs of a stack.

use swarm_proto::actions::{create, update};
use swarm_proto::id::random_id;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{Config, FileSpec, ObjectKind, Secret, StackAction, object};
use tonic::Status;

use super::{Planner, belongs};
use crate::certificates::secret_named;
use crate::control::files::{content_differs, is_replaced};
use crate::control::{error, expecting, routes, validate};

impl Planner<'_> {
    /// Plans a secret or config. A spec without data keeps the current data.
    pub(super) fn file(&mut self, kind: ObjectKind, spec: &FileSpec) -> Result<(), Status> {
        let name = spec.name();
        let id = self.state.resolve(kind, name).ok();
        let old = id
            .as_ref()
            .and_then(|id| self.state.file(kind, id).cloned());
        let old = old.filter(|old| old.name() == name);
        let is_foreign = |old: &FileSpec| !belongs(old.annotations.as_ref(), self.stack);
        // The user has created a pruned file again, as a rollback's refusal advises.
        if self.rollback.is_some() && old.as_ref().is_some_and(is_foreign) {
            self.planned.warnings.push(format!(
                "{} {name} has been created again outside the stack, and keeps its current data",
                kind.word()
            ));
            self.step(StackAction::Keep, kind, name, String::new());
            return Ok(());
        }
        // As in Docker, stacks can share a file by giving it the same name and data. This would
        // let a user with limits test guesses at the data of other teams' secrets.
        let is_shared = |old: &FileSpec| is_foreign(old) && !content_differs(old, spec);
        if !self.rights.are_limited() && old.as_ref().is_some_and(is_shared) {
            let detail = "exists outside the stack, with the same data".to_owned();
            self.step(StackAction::Keep, kind, name, detail);
            return Ok(());
        }
        let mut spec = FileSpec {
            annotations: self.labelled(spec.annotations.clone()),
            ..spec.clone()
        };
        if spec.data.is_empty() {
            let Some(old) = &old else {
                return Err(Status::failed_precondition(format!(
                    "{} {name} was removed, and its data is not retained: deploy the stack's file again, or create it first",
                    kind.word()
                )));
            };
            if self.rollback.is_some() {
                self.planned.warnings.push(format!(
                    "{} {name} keeps its current data: the previous data is not retained",
                    kind.word()
                ));
            }
            spec.data.clone_from(&old.data);
            spec.template_driver.clone_from(&old.template_driver);
        }
        validate::file(kind, &spec).map_err(error::invalid)?;
        let (Some(old), Some(id)) = (old, id) else {
            let former = self.rollback.and_then(|it| it.former_id(kind, name));
            let id = former.unwrap_or_else(random_id);
            self.act(vec![create(file_object(kind, id, 0, spec))])?;
            self.step(StackAction::Create, kind, name, String::new());
            self.record_undo(kind, name, None);
            return Ok(());
        };
        self.check_owner(kind, name, old.annotations.as_ref())?;
        if old == spec {
            self.step(StackAction::Keep, kind, name, String::new());
            return Ok(());
        }
        let has_new_data = content_differs(&old, &spec);
        if has_new_data {
            let users = self.state.services();
            let users = users.filter(|user| is_replaced(user.spec.as_ref(), kind, &id));
            let users: Vec<String> = users.map(|user| user.id.clone()).collect();
            self.renewed.extend(users);
        }
        let version = match kind {
            ObjectKind::Secret => self.state.secret(&id).map(|known| known.version()),
            _ => self.state.config(&id).map(|known| known.version()),
        };
        self.act(vec![update(file_object(
            kind,
            id,
            version.unwrap_or(0),
            spec,
        ))])?;
        let detail = if has_new_data { "data" } else { "labels" };
        self.step(StackAction::Update, kind, name, detail.to_owned());
        self.record_undo(kind, name, Some(before_file(kind, old)));
        Ok(())
    }

    /// Checks a planned secret against the routes that take their certificate or users from it.
    pub(super) fn check_route_secret(&self, kind: ObjectKind, name: &str) -> Result<(), Status> {
        let secret = secret_named(&self.state, name).filter(|_| kind == ObjectKind::Secret);
        let Some((secret, spec)) = secret.and_then(|it| Some((it, it.spec.as_ref()?))) else {
            return Ok(());
        };
        routes::check_new_users(&self.state, name, &spec.data)?;
        routes::check_new_certificate(&self.state, &secret.id, &spec.data)
    }
}

fn file_object(kind: ObjectKind, id: String, version: u64, spec: FileSpec) -> object::Object {
    let (spec, meta) = (Some(spec), expecting(version));
    match kind {
        ObjectKind::Secret => object::Object::Secret(Secret { id, meta, spec }),
        _ => object::Object::Config(Config { id, meta, spec }),
    }
}

/// Returns the undo record of a secret or config. The record omits a secret's data.
pub(super) fn before_file(kind: ObjectKind, mut spec: FileSpec) -> Before {
    if kind == ObjectKind::Secret {
        spec.data.clear();
        return Before::Secret(spec);
    }
    Before::Config(spec)
}
