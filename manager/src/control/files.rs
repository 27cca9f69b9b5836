//! Requests for secrets and configs, the files that services mount in their containers.

use swarm_proto::actions::{create, remove, update};
use swarm_proto::id::random_id;
use swarm_proto::metadata::with_warnings;
use swarm_proto::v1::{
    Config, CreateFileRequest, FileSpec, GetFileRequest, ListConfigsResponse, ListFilesRequest,
    ListSecretsResponse, ObjectKind, RemoveFileRequest, RemoveFileResponse, Secret, ServiceSpec,
    UpdateFileRequest,
};
use swarm_store::uses;
use tonic::{Code, Response, Status};

use super::filter::{NameMatch, check, passes};
use super::page::Page;
use super::references::{Budget, check_new_data};
use super::{Control, bounded, error, expecting, found, redact, validate, written};
use crate::orchestrator::renewal::with_new_tasks;

/// Maximum attempts of an update that conflicts with concurrent changes to the services.
const ATTEMPTS: usize = 10;

fn spec_of(given: Option<FileSpec>, kind: ObjectKind) -> Result<FileSpec, Status> {
    given.ok_or_else(|| {
        Status::invalid_argument(format!("the spec of the {} is missing", kind.word()))
    })
}

/// Returns the old spec with the labels of `given`. If `given` has data, also takes that data and,
/// unless `labels_only` is set, the template driver. Docker ignores the driver too.
fn changed(old: Option<FileSpec>, given: &FileSpec, labels_only: bool) -> FileSpec {
    let mut spec = old.unwrap_or_default();
    let labels = given.annotations.clone().unwrap_or_default().labels;
    spec.annotations.get_or_insert_default().labels = labels;
    if !given.data.is_empty() {
        spec.data.clone_from(&given.data);
        if !labels_only {
            spec.template_driver.clone_from(&given.template_driver);
        }
    }
    spec
}

/// Whether tasks would see different content: the data or its template driver differs.
pub(super) fn content_differs(old: &FileSpec, new: &FileSpec) -> bool {
    old.data != new.data || old.template_driver != new.template_driver
}

/// Whether changing the data of this secret or config requires replacing the service's tasks. Jobs
/// are exempt: their next run reads the new data, and an update must not start a run.
pub(super) fn is_replaced(spec: Option<&ServiceSpec>, kind: ObjectKind, id: &str) -> bool {
    uses(spec, kind, id) && spec.is_some_and(|spec| !spec.is_job())
}

macro_rules! verbs {
    ($($Kind:ident, $one:ident, $after:ident, $many:ident:
       $get:ident, $list:ident -> $List:ident, $create:ident, $update:ident, $remove:ident;)*) => {
        impl Control { $(
            pub(super) async fn $get(&self, request: GetFileRequest) -> Result<$Kind, Status> {
                let state = self.state().await?;
                let kind = ObjectKind::$Kind;
                let id = state.resolve(kind, &request.r#ref).map_err(error::resolve)?;
                let mut shown = found(state.$one(&id), kind.word(), &id)?;
                redact::$one(&mut shown);
                Ok(shown)
            }

            pub(super) async fn $list(&self, request: ListFilesRequest) -> Result<$List, Status> {
                check(request.filters.as_ref(), &[])?;
                let page = Page::of(request.page_size, &request.page_token)?;
                let state = self.state().await?;
                let found = state.$after(page.after()).filter(|one| {
                    let labels = Some(one.labels());
                    let filters = request.filters.as_ref();
                    passes(filters, NameMatch::Substring, &one.id, one.name(), labels)
                });
                let shown = found.map(|one| {
                    let mut shown = $Kind::clone(one);
                    redact::$one(&mut shown);
                    shown
                });
                let (mut $many, next_page_token) = page.take(shown, |one| &one.id)?;
                $many.sort_by(|a, b| (a.name(), &a.id).cmp(&(b.name(), &b.id)));
                bounded($List { $many, next_page_token })
            }

            pub(super) async fn $create(&self, request: CreateFileRequest) -> Result<$Kind, Status> {
                let kind = ObjectKind::$Kind;
                let spec = spec_of(request.spec, kind)?;
                validate::file(kind, &spec).map_err(error::invalid)?;
                if kind == ObjectKind::Secret {
                    // A route can name a secret that a recovery has lost.
                    let state = self.consensus.store().state();
                    super::routes::check_new_users(&state, spec.name(), &spec.data)?;
                }
                let id = random_id();
                let new = $Kind {
                    id: id.clone(),
                    spec: Some(spec),
                    ..$Kind::default()
                };
                let state = self.write(vec![create(new)]).await?;
                let mut shown = written(state.$one(&id), kind.word(), &id)?;
                redact::$one(&mut shown);
                Ok(shown)
            }

            /// Updates a secret or config. If its content changes, the same transaction triggers
            /// the replacement of the tasks of all services that use it.
            pub(super) async fn $update(&self, request: UpdateFileRequest) -> Result<Response<$Kind>, Status> {
                let kind = ObjectKind::$Kind;
                let given = spec_of(request.spec, kind)?;
                let mut attempt = 1;
                let mut budget = Budget::default();
                loop {
                    let state = self.state().await?;
                    let id = state.resolve(kind, &request.r#ref).map_err(error::resolve)?;
                    let old = found(state.$one(&id), kind.word(), &id)?;
                    if request.version != 0 && old.version() != request.version {
                        return Err(error::out_of_sequence());
                    }
                    let named = given.name();
                    if !named.is_empty() && named != old.name() {
                        let message = format!("a {} cannot be renamed", kind.word());
                        return Err(Status::invalid_argument(message));
                    }
                    let spec = changed(old.spec.clone(), &given, request.labels_only);
                    validate::file(kind, &spec).map_err(error::invalid)?;
                    let has_new_data = old.spec.as_ref().is_none_or(|old| content_differs(old, &spec));
                    let mut actions = vec![update($Kind {
                        spec: Some(spec.clone()),
                        meta: expecting(old.version()),
                        id: id.clone(),
                    })];
                    if has_new_data && request.labels_only {
                        // Check permissions first. Otherwise the error would reveal whether the
                        // caller correctly guessed the data of another user's secret.
                        self.check_rights(&state, &actions)?;
                        return Err(Status::invalid_argument("only updates to Labels are allowed"));
                    }
                    if has_new_data {
                        self.check_rights(&state, &actions)?;
                        check_new_data(&state, kind, &id, &spec, &mut budget)?;
                        let users = state.services().filter(|user| is_replaced(user.spec.as_ref(), kind, &id));
                        let replaced = users.map(|user| with_new_tasks(user));
                        actions.extend(replaced.map(update));
                    }
                    let warnings = self.review_certificates(&state, &actions)?;
                    match self.write(actions).await {
                        Err(status) if status.code() == Code::Aborted && attempt < ATTEMPTS => {
                            attempt += 1;
                        }
                        state => {
                            let mut shown = written(state?.$one(&id), kind.word(), &id)?;
                            redact::$one(&mut shown);
                            return Ok(with_warnings(shown, &warnings));
                        }
                    }
                }
            }

            pub(super) async fn $remove(&self, request: RemoveFileRequest) -> Result<RemoveFileResponse, Status> {
                let state = self.state().await?;
                let kind = ObjectKind::$Kind;
                let id = state.resolve(kind, &request.r#ref).map_err(error::resolve)?;
                let latest = self.consensus.store().state();
                super::held::check_removal(&latest, kind, &id, (self.clock)())?;
                self.write(vec![remove(kind, &id, 0)]).await?;
                Ok(RemoveFileResponse { id })
            }
        )* }
    };
}

verbs! {
    Secret, secret, secrets_after, secrets:
        get_secret, list_secrets -> ListSecretsResponse, create_secret, update_secret, remove_secret;
    Config, config, configs_after, configs:
        get_config, list_configs -> ListConfigsResponse, create_config, update_config, remove_config;
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Annotations, FileReference, Service};

    use super::super::testing::{Fixture, service_spec};
    use super::*;

    fn spec(name: &str, data: &str) -> FileSpec {
        FileSpec {
            annotations: Some(Annotations {
                name: name.to_owned(),
                ..Annotations::default()
            }),
            data: data.as_bytes().to_vec().into(),
            ..FileSpec::default()
        }
    }

    async fn with_files(
        fixture: &Fixture,
        name: &str,
        secrets: &[(&str, &str)],
    ) -> Result<Service, Status> {
        let mut spec = service_spec(name);
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        container.secrets = secrets
            .iter()
            .map(|(id, target)| FileReference {
                id: (*id).to_owned(),
                target: (*target).to_owned(),
                ..FileReference::default()
            })
            .collect();
        fixture.create_service(spec).await
    }

    async fn made(fixture: &Fixture, name: &str, data: &str) -> Result<Secret, Status> {
        let spec = Some(spec(name, data));
        fixture
            .control
            .create_secret(CreateFileRequest { spec })
            .await
    }

    #[tokio::test]
    async fn new_data_replaces_the_tasks_that_use_it_without_a_new_revision() {
        let fixture = Fixture::new();
        let secret = made(&fixture, "password", "hunter2").await.unwrap();
        assert!(
            secret.spec.as_ref().unwrap().data.is_empty(),
            "the data is never returned"
        );
        let web = with_files(&fixture, "web", &[("password", "")])
            .await
            .unwrap();
        let api = with_files(&fixture, "api", &[]).await.unwrap();
        let file = &web
            .spec
            .as_ref()
            .unwrap()
            .task
            .as_ref()
            .unwrap()
            .container
            .as_ref()
            .unwrap()
            .secrets[0];
        assert_eq!(
            (file.id.as_str(), file.target.as_str()),
            (secret.id.as_str(), "password")
        );

        let request = |data: &str, version| UpdateFileRequest {
            r#ref: "password".to_owned(),
            version,
            spec: Some(spec("", data)),
            labels_only: false,
        };
        let stale = fixture
            .control
            .update_secret(request("x", 1))
            .await
            .unwrap_err();
        assert_eq!(stale.code(), Code::Aborted);
        fixture
            .control
            .update_secret(request("hunter3", secret.version()))
            .await
            .unwrap();
        let state = fixture.control.consensus.store().state();
        let held = state.file(ObjectKind::Secret, &secret.id).unwrap();
        assert_eq!((held.name(), &held.data[..]), ("password", &b"hunter3"[..]));
        let task = |id: &str| {
            let service = state.service(id).unwrap();
            (
                service
                    .spec
                    .as_ref()
                    .unwrap()
                    .task
                    .as_ref()
                    .unwrap()
                    .force_update,
                service.revision,
            )
        };
        assert_eq!(task(&web.id), (1, web.revision));
        assert_eq!(task(&api.id), (0, api.revision));
        // Changing only the labels replaces no tasks.
        fixture.control.update_secret(request("", 0)).await.unwrap();
        let state = fixture.control.consensus.store().state();
        assert_eq!(
            state
                .service(&web.id)
                .unwrap()
                .spec
                .as_ref()
                .unwrap()
                .task
                .as_ref()
                .unwrap()
                .force_update,
            1
        );
    }

    #[tokio::test]
    async fn a_new_template_driver_replaces_the_tasks_unless_only_labels_may_change() {
        let fixture = Fixture::new();
        let secret = made(&fixture, "motd", "{{.Service.Name}}").await.unwrap();
        let web = with_files(&fixture, "web", &[("motd", "")]).await.unwrap();
        for (labels_only, driver, replacements) in [(true, "", 0), (false, "golang", 1)] {
            let request = UpdateFileRequest {
                r#ref: "motd".to_owned(),
                version: 0,
                spec: Some(FileSpec {
                    template_driver: "golang".to_owned(),
                    ..spec("", "{{.Service.Name}}")
                }),
                labels_only,
            };
            fixture.control.update_secret(request).await.unwrap();
            let state = fixture.control.consensus.store().state();
            let stored = state.file(ObjectKind::Secret, &secret.id).unwrap();
            assert_eq!(stored.template_driver, driver);
            let spec = state.service(&web.id).unwrap().spec.as_ref().unwrap();
            assert_eq!(spec.task.as_ref().unwrap().force_update, replacements);
        }
    }

    #[tokio::test]
    async fn invalid_secrets_are_rejected_with_the_reason() {
        let fixture = Fixture::new();
        for (name, data, expected) in [
            ("", "x", "name must be provided"),
            ("-a", "x", "invalid name"),
            (
                "a",
                "",
                "secret data must be larger than 0 and less than 512000 bytes",
            ),
        ] {
            let refused = made(&fixture, name, data).await.unwrap_err();
            assert!(refused.message().contains(expected), "{refused}");
        }
        made(&fixture, "a", "x").await.unwrap();
        made(&fixture, "b", "x").await.unwrap();
        for (files, expected) in [
            (vec![("missing", "")], "secret missing not found"),
            (
                vec![("a", "x"), ("b", "/run/secrets/x")],
                "have a conflicting target",
            ),
        ] {
            let refused = with_files(&fixture, "web", &files).await.unwrap_err();
            assert!(refused.message().contains(expected), "{refused}");
        }
    }
}
