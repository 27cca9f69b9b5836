//! Store logic for secrets and configs, and their references from services.

use std::sync::Arc;

use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    Config, ContainerSpec, FileReference, FileSpec, ObjectKind, Rejection, Secret, Service,
    ServiceSpec,
};

use crate::draft::{Draft, Kind};
use crate::objects::after;
use crate::rejection::{not_found, reject};
use crate::state::State;

macro_rules! files {
    ($($Kind:ident in $many:ident, $one:ident, $after:ident: $doc:literal;)*) => {$(
        impl Kind for $Kind {
            fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
                draft.check_new(&self)?;
                let kind = ObjectKind::$Kind;
                if self.name().is_empty() {
                    let message = format!("the {} has no name", kind.word());
                    return Err(reject(Code::Invalid, message));
                }
                if draft.state.id_of(kind, self.name()).is_some() {
                    let message = format!("{} {} already exists", kind.word(), self.name());
                    return Err(reject(Code::NameTaken, message));
                }
                self.meta = draft.created_meta();
                draft.put(self);
                Ok(())
            }

            fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
                let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
                if self.name() != old.name() {
                    let message = format!("a {} cannot be renamed", ObjectKind::$Kind.word());
                    return Err(reject(Code::Invalid, message));
                }
                self.meta = draft.updated_meta(&old.meta);
                draft.put(self);
                Ok(())
            }

            fn remove(draft: &mut Draft, id: &str, expected: u64) -> Result<(), Rejection> {
                let old = draft.get_checked::<Self>(id, (expected != 0).then_some(expected))?;
                let kind = ObjectKind::$Kind;
                let users: Vec<&str> = draft.state.services()
                    .filter(|service| {
                        let spec = service.spec.as_ref();
                        let mut routes = spec.into_iter().flat_map(ServiceSpec::routes);
                        uses(spec, kind, id)
                            || (kind == ObjectKind::Secret
                                && routes.any(|it| it.secrets().any(|name| name == old.name())))
                    })
                    .map(|service| service.name())
                    .collect();
                if !users.is_empty() {
                    let services = if users.len() == 1 { "service" } else { "services" };
                    let message = format!(
                        "{} '{}' is in use by the following {services}: {}",
                        kind.word(),
                        old.name(),
                        users.join(", ")
                    );
                    return Err(reject(Code::InUse, message));
                }
                if kind == ObjectKind::Secret {
                    draft.forget_secret(old.name());
                }
                draft.delete::<Self>(id);
                Ok(())
            }

            fn unique_name(&self) -> Option<&str> {
                Some(self.name())
            }
        }

        impl State {
            #[doc = concat!("Returns a ", $doc, " by its full ID.")]
            #[must_use]
            pub fn $one(&self, id: &str) -> Option<&Arc<$Kind>> {
                self.objects.$many.get(id)
            }

            #[doc = concat!("Returns the ", $doc, "s whose IDs sort after `id`, in ID order.")]
            pub fn $after(&self, id: &str) -> impl Iterator<Item = &Arc<$Kind>> + use<'_> {
                after(&self.objects.$many, id)
            }
        }
    )*};
}

files! {
    Secret in secrets, secret, secrets_after: "secret";
    Config in configs, config, configs_after: "config";
}

/// Returns a container's secret or config references, depending on `kind`.
#[must_use]
pub fn files_of(container: &ContainerSpec, kind: ObjectKind) -> &[FileReference] {
    match kind {
        ObjectKind::Secret => &container.secrets,
        ObjectKind::Config => &container.configs,
        _ => &[],
    }
}

/// Returns whether the service spec references the secret or config.
#[must_use]
pub fn uses(spec: Option<&ServiceSpec>, kind: ObjectKind, id: &str) -> bool {
    let container = spec.and_then(ServiceSpec::container);
    container.is_some_and(|container| files_of(container, kind).iter().any(|file| file.id == id))
}

impl State {
    /// Returns the spec of a secret or config by its full ID.
    #[must_use]
    pub fn file(&self, kind: ObjectKind, id: &str) -> Option<&FileSpec> {
        match kind {
            ObjectKind::Secret => self.secret(id)?.spec.as_ref(),
            ObjectKind::Config => self.config(id)?.spec.as_ref(),
            _ => None,
        }
    }
}

impl Draft {
    /// Rejects new references to missing secrets or configs. A reference that appears in one of the
    /// service's earlier specs is allowed even if its target is gone, so that rollbacks still work.
    pub(super) fn check_files(
        &self,
        new: &Service,
        old: Option<&Service>,
    ) -> Result<(), Rejection> {
        let Some(container) = new.container() else {
            return Ok(());
        };
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            for file in files_of(container, kind) {
                let had = |service: &Service| {
                    let history = service
                        .history
                        .iter()
                        .map(|revision| revision.spec.as_deref());
                    let mut specs = [service.spec.as_ref(), service.previous_spec.as_ref()]
                        .into_iter()
                        .chain(history);
                    specs.any(|spec| uses(spec, kind, &file.id))
                };
                if self.state.file(kind, &file.id).is_none() && !old.is_some_and(had) {
                    let named = if file.name.is_empty() {
                        &file.id
                    } else {
                        &file.name
                    };
                    return Err(not_found(kind.word(), named));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Annotations;

    use super::*;
    use crate::Consensus as _;
    use crate::testing::{LocalConsensus, create, remove, service, update};

    fn secret(id: &str, name: &str) -> Secret {
        let annotations = Some(Annotations {
            name: name.to_owned(),
            ..Annotations::default()
        });
        Secret {
            id: id.to_owned(),
            spec: Some(FileSpec {
                annotations,
                data: b"hunter2".as_slice().into(),
                ..FileSpec::default()
            }),
            ..Secret::default()
        }
    }

    fn with_secret(mut service: Service, id: &str) -> Service {
        let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
        task.container.get_or_insert_default().secrets = vec![FileReference {
            id: id.to_owned(),
            ..FileReference::default()
        }];
        service
    }

    #[test]
    fn a_secret_in_use_cannot_be_removed_and_rollback_survives_its_removal() {
        let cluster = LocalConsensus::new();
        let missing = cluster.write([create(with_secret(service("s", "web", &[]), "a"))]);
        assert_eq!(missing.unwrap_err().code(), Code::NotFound);
        cluster.write([create(secret("a", "password"))]).unwrap();
        let taken = cluster.write([create(secret("b", "password"))]);
        assert_eq!(taken.unwrap_err().code(), Code::NameTaken);
        cluster
            .write([create(with_secret(service("s", "web", &[]), "a"))])
            .unwrap();
        let used = cluster
            .write([remove(ObjectKind::Secret, "a")])
            .unwrap_err();
        assert_eq!(used.code(), Code::InUse);
        assert!(
            used.message
                .ends_with("is in use by the following service: web"),
            "{}",
            used.message
        );

        let state = cluster.store().state();
        let mut without = Service::clone(state.service("s").unwrap());
        let task = without.spec.as_mut().unwrap().task.as_mut().unwrap();
        task.container.as_mut().unwrap().secrets.clear();
        cluster.write([update(without)]).unwrap();
        cluster.write([remove(ObjectKind::Secret, "a")]).unwrap();
        let state = cluster.store().state();
        let back = with_secret(Service::clone(state.service("s").unwrap()), "a");
        cluster.write([update(back)]).unwrap();
        let state = cluster.store().state();
        let other = with_secret(Service::clone(state.service("s").unwrap()), "never-there");
        let refused = cluster.write([update(other)]).unwrap_err();
        assert_eq!(refused.code(), Code::NotFound);
    }
}
