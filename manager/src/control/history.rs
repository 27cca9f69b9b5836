//! Requests for a service's revision history, and rollbacks to an earlier revision.

use swarm_proto::actions::update;
use swarm_proto::metadata::with_warnings;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    GetServiceRequest, ObjectKind, RollbackServiceRequest, Service, ServiceHistory,
    ServiceRevision, ServiceSpec,
};
use swarm_store::{State, files_of};
use tonic::{Response, Status};

use super::service::{keep_credentials, service_id};
use super::{Control, bounded, error, expecting, found, privileges, redact, written};
use crate::orchestrator::rollback::{self, Obstacle};
use crate::orchestrator::view::is_live;

impl Control {
    pub(super) async fn rollback_service(
        &self,
        request: RollbackServiceRequest,
    ) -> Result<Response<Service>, Status> {
        let state = self.state().await?;
        let id = service_id(&state, &request.r#ref)?;
        let old = found(state.service(&id), "service", &id)?;
        if request.version != 0 && old.version() != request.version {
            return Err(error::out_of_sequence());
        }
        if request.to == 0 {
            check_not_rolled_back(&old)?;
        }
        let earlier = match request.to {
            0 => old.history.last(),
            number => old.history.iter().find(|kept| kept.number == number),
        };
        let earlier = earlier.ok_or_else(|| no_such_revision(&old, request.to))?;
        let mut spec = earlier.spec.as_deref().cloned().unwrap_or_default();
        let mut warnings = changed_files(&state, &old, earlier);
        if !warnings.is_empty() {
            keep_force_update(&state, &old, &mut spec);
        }
        warnings.extend(skipped_hooks(earlier));
        keep_credentials(old.spec.as_ref(), &mut spec);
        use_recreated_files(&state, &mut spec);
        privileges::check(&state, old.spec.as_ref(), &spec)?;
        super::routes::resolve(&state, old.spec.as_ref(), &mut spec)?;
        warnings.extend(super::routes::review(&state, old.name(), Some(&spec))?);
        let mut new = rollback::restore(&state, &old, earlier, spec, (self.clock)())
            .map_err(|obstacle| refusal(&old, earlier, &obstacle))?;
        new.meta = expecting(old.version());
        if new.restored_revision == new.revision && new.spec.iter().all(|it| it.schedule.is_none())
        {
            warnings.push(format!(
                "a rollback runs no job: `swarm service update --force {}` runs the restored version",
                old.name()
            ));
        }
        let state = self.write(vec![update(new)]).await?;
        let service = written(state.service(&id), "service", &id)?;
        Ok(with_warnings(self.shown(service), &warnings))
    }

    pub(super) async fn get_service_history(
        &self,
        request: GetServiceRequest,
    ) -> Result<ServiceHistory, Status> {
        let state = self.state().await?;
        let id = service_id(&state, &request.r#ref)?;
        let service = found(state.service(&id), "service", &id)?;
        let mut revisions = service.history;
        revisions.push(ServiceRevision {
            number: service.revision.max(1),
            spec: service.spec.map(Into::into),
            since: service.revised_at,
            ..ServiceRevision::default()
        });
        let login =
            |revision: &ServiceRevision| revision.spec.as_ref()?.container()?.pull_auth.clone();
        let first_like = |revision| revisions.iter().find(|it| login(it) == login(revision));
        let firsts = revisions.iter().filter_map(first_like);
        let credentials_of = firsts.map(|first| first.number).collect();
        for revision in &mut revisions {
            if let Some(spec) = &mut revision.spec {
                redact::service_spec(spec);
            }
        }
        self.viewer().revisions(&id, &mut revisions);
        bounded(ServiceHistory {
            revisions,
            credentials_of,
        })
    }
}

fn refusal(service: &Service, target: &ServiceRevision, obstacle: &Obstacle) -> Status {
    let name = service.name();
    let remedy = match obstacle {
        Obstacle::Missing(_) => format!(
            "create a secret or config again under the same name, choose another version from `swarm service history {name}`, or update the service"
        ),
        Obstacle::TakenOver { service: other, .. } => {
            format!("roll back or remove {other} first, or roll back the whole stack")
        }
        Obstacle::Recreated(_) | Obstacle::Refused(_) => {
            "remove that obstacle, or update the service".to_owned()
        }
    };
    Status::failed_precondition(format!(
        "service {name} cannot return to version {}, because {obstacle}: {remedy}",
        target.number
    ))
}

/// Replaces each removed secret or config by the one that has its name now.
pub(super) fn use_recreated_files(state: &State, spec: &mut ServiceSpec) {
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else {
        return;
    };
    for (kind, files) in [
        (ObjectKind::Secret, &mut container.secrets),
        (ObjectKind::Config, &mut container.configs),
    ] {
        for file in files
            .iter_mut()
            .filter(|it| state.file(kind, &it.id).is_none())
        {
            if let Ok(id) = state.resolve(kind, &file.name)
                && state
                    .file(kind, &id)
                    .is_some_and(|it| it.name() == file.name)
            {
                file.id = id;
            }
        }
    }
}

/// Fails if the previous version is the one that an automatic rollback has given up.
fn check_not_rolled_back(service: &Service) -> Result<(), Status> {
    let status = service.update_status.as_ref();
    if !service.rolled_back || status.is_none_or(|it| it.rollback_cause.is_empty()) {
        return Ok(());
    }
    let name = service.name();
    Err(Status::failed_precondition(format!(
        "service {name} is already rolled back, and its previous version has failed: choose one from `swarm service history {name}`, and pass it to `swarm service rollback --to`"
    )))
}

fn force_update(spec: Option<&ServiceSpec>) -> u64 {
    spec.map_or(0, ServiceSpec::force_update)
}

/// Returns a warning if the `pre_start` hooks of `earlier` may never have succeeded.
fn skipped_hooks(earlier: &ServiceRevision) -> Option<String> {
    (earlier.unconverged && !earlier.spec.as_ref()?.hooks().is_empty()).then(|| {
        format!(
            "the update to version {} did not complete, and a rollback does not run its pre_start hooks: run them with `swarm service update --force`",
            earlier.number
        )
    })
}

/// Returns a warning for each secret or config that has changed while or after `earlier` used it. A
/// revision refers to them but does not contain their data.
fn changed_files(state: &State, service: &Service, earlier: &ServiceRevision) -> Vec<String> {
    // New data raises the `force_update` counter of every service that uses it.
    if force_update(service.spec.as_ref()) == force_update(earlier.spec.as_deref()) {
        return Vec::new();
    }
    let tasks = earlier.spec.iter().flat_map(|spec| &spec.task);
    let since = earlier.since.as_ref().map(since_epoch);
    let mut warnings = Vec::new();
    for container in tasks.flat_map(|task| &task.container) {
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            for file in files_of(container, kind) {
                let meta = match kind {
                    ObjectKind::Secret => state.secret(&file.id).and_then(|secret| secret.meta),
                    _ => state.config(&file.id).and_then(|config| config.meta),
                };
                let updated_at =
                    meta.and_then(|meta| meta.updated_at.filter(|at| Some(*at) != meta.created_at));
                if updated_at.as_ref().map(since_epoch) > since {
                    let (kind, name) = (kind.word(), &file.name);
                    warnings.push(format!(
                        "{kind} {name} keeps its current data: a rollback does not restore it; use `swarm {kind} update`, or deploy the earlier file"
                    ));
                }
            }
        }
    }
    warnings
}

/// Gives `spec` the service's current `force_update` counter, so that no task is replaced only to
/// get the same data again. Does nothing while tasks with the earlier counter still run.
fn keep_force_update(state: &State, service: &Service, spec: &mut ServiceSpec) {
    let Some(earlier) = &mut spec.task else {
        return;
    };
    let live = state
        .tasks_of_service(&service.id)
        .filter(|task| is_live(task));
    if live
        .flat_map(|task| &task.spec)
        .all(|spec| spec.force_update != earlier.force_update)
    {
        earlier.force_update = force_update(service.spec.as_ref());
    }
}

fn no_such_revision(service: &Service, wanted: u64) -> Status {
    let name = service.name();
    let kept: Vec<String> = service
        .history
        .iter()
        .map(|kept| kept.number.to_string())
        .collect();
    Status::failed_precondition(match (wanted, kept.as_slice()) {
        (_, []) => format!("service {name} does not have a previous spec"),
        _ => format!(
            "service {name} has no version {wanted} to roll back to; available versions: {}",
            kept.join(", ")
        ),
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{
        ReplicatedMode, ServiceMode, ServiceSpec, UpdateServiceRequest, service_mode,
    };

    use super::super::testing::{Fixture, service_spec};
    use super::*;

    fn spec(image: &str, replicas: u64) -> ServiceSpec {
        let mut spec = service_spec("web");
        let task = spec.task.as_mut().unwrap();
        task.container.as_mut().unwrap().image = image.to_owned();
        spec.mode = Some(ServiceMode {
            mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
                replicas: Some(replicas),
                autoscale: None,
            })),
        });
        spec
    }

    async fn update(fixture: &Fixture, service: &Service, spec: ServiceSpec) -> Service {
        let request = UpdateServiceRequest {
            replace_route_options: true,
            service_id: service.id.clone(),
            version: service.version(),
            spec: Some(spec),
        };
        fixture
            .control
            .update_service(request)
            .await
            .unwrap()
            .into_inner()
    }

    async fn rollback(fixture: &Fixture, to: u64) -> Result<Service, Status> {
        let request = RollbackServiceRequest {
            r#ref: "web".to_owned(),
            version: 0,
            to,
        };
        Ok(fixture
            .control
            .rollback_service(request)
            .await?
            .into_inner())
    }

    #[tokio::test]
    async fn a_service_rolls_back_to_any_version_and_keeps_its_replicas() {
        let fixture = Fixture::new();
        let mut web = fixture.create_service(spec("nginx:1", 1)).await.unwrap();
        let none = rollback(&fixture, 0).await.unwrap_err();
        assert_eq!(none.message(), "service web does not have a previous spec");
        for (image, replicas) in [("nginx:2", 1), ("nginx:2", 5), ("nginx:3", 5)] {
            web = update(&fixture, &web, spec(image, replicas)).await;
        }
        // Scaling creates no revision.
        assert_eq!(web.revision, 3);
        let back = rollback(&fixture, 0).await.unwrap();
        assert_eq!(
            (back.spec.as_ref(), back.revision),
            (Some(&spec("nginx:2", 5)), 4)
        );
        assert!(back.rolled_back && back.history.is_empty());
        let first = rollback(&fixture, 1).await.unwrap();
        assert_eq!(first.spec, Some(spec("nginx:1", 5)));
        let request = GetServiceRequest {
            r#ref: "web".to_owned(),
        };
        let history = fixture.control.get_service_history(request).await.unwrap();
        let numbers: Vec<u64> = history.revisions.iter().map(|kept| kept.number).collect();
        assert_eq!(numbers, [1, 2, 3, 4, 5]);
        let missing = rollback(&fixture, 9).await.unwrap_err();
        assert_eq!(
            missing.message(),
            "service web has no version 9 to roll back to; available versions: 1, 2, 3, 4"
        );
    }

    #[tokio::test]
    async fn a_rollback_says_that_a_secret_keeps_its_data_and_replaces_no_task_for_it() {
        use std::sync::Arc;
        use std::time::Duration;

        use swarm_proto::v1::{
            Annotations, CreateFileRequest, FileReference, FileSpec, UpdateFileRequest,
        };
        let mut fixture = Fixture::new();
        let file = |data: &'static str| {
            Some(FileSpec {
                annotations: Some(Annotations {
                    name: "key".to_owned(),
                    ..Annotations::default()
                }),
                data: data.into(),
                ..FileSpec::default()
            })
        };
        let request = CreateFileRequest { spec: file("old") };
        fixture.control.create_secret(request).await.unwrap();
        let mut first = spec("nginx", 1);
        let container = first.task.as_mut().unwrap().container.as_mut().unwrap();
        container.secrets.push(FileReference {
            name: "key".to_owned(),
            ..FileReference::default()
        });
        let web = fixture.create_service(first).await.unwrap();
        let mut second = web.spec.clone().unwrap();
        second
            .annotations
            .as_mut()
            .unwrap()
            .labels
            .insert("a".to_owned(), "b".to_owned());
        update(&fixture, &web, second).await;
        fixture.control.clock = Arc::new(|| Duration::from_secs(2_000_000));
        let request = UpdateFileRequest {
            r#ref: "key".to_owned(),
            spec: file("new"),
            ..UpdateFileRequest::default()
        };
        fixture.control.update_secret(request).await.unwrap();

        let request = RollbackServiceRequest {
            r#ref: "web".to_owned(),
            ..RollbackServiceRequest::default()
        };
        let response = fixture.control.rollback_service(request).await.unwrap();
        let warnings = swarm_proto::metadata::warnings(&response);
        assert!(warnings[0].starts_with("secret key keeps its current data"));
        assert_eq!(force_update(response.get_ref().spec.as_ref()), 1);
    }

    #[tokio::test]
    async fn ten_versions_are_kept() {
        let fixture = Fixture::new();
        let mut web = fixture.create_service(spec("nginx:0", 1)).await.unwrap();
        for number in 1..=14 {
            web = update(&fixture, &web, spec(&format!("nginx:{number}"), 1)).await;
        }
        let gone = rollback(&fixture, 4).await.unwrap_err();
        assert!(
            gone.message()
                .ends_with("available versions: 5, 6, 7, 8, 9, 10, 11, 12, 13, 14"),
            "{gone}"
        );
    }

    #[test]
    fn a_rollback_warns_about_the_hooks_of_an_unfinished_update() {
        for (hooks, unconverged, warns) in [(1, true, true), (1, false, false), (0, true, false)] {
            let mut spec = ServiceSpec::default();
            spec.task
                .get_or_insert_default()
                .pre_start
                .resize_with(hooks, Default::default);
            let earlier = ServiceRevision {
                spec: Some(spec.into()),
                unconverged,
                ..ServiceRevision::default()
            };
            assert_eq!(skipped_hooks(&earlier).is_some(), warns);
        }
    }
}
