//! The agents' `Tasks` API: reports of usage and access, queries for removed tasks, and secret and config data.

use std::sync::Arc;

use swarm_identity::UntilSent;
use swarm_proto::task_model::is_live;
use swarm_proto::template::{self, Placeholders};
use swarm_proto::v1::tasks_server::Tasks;
use swarm_proto::v1::{
    AwaitSuccessorRequest, AwaitSuccessorResponse, ForgottenRequest, ForgottenResponse,
    GetTaskFileRequest, GetTaskFileResponse, ObjectKind, ReportAccessRequest, ReportAccessResponse,
    ReportUsageResponse, Task, TaskState, UsageReport,
};
use swarm_store::{State, files_of};
use tonic::{Request, Response, Status};

use super::Control;
use super::attachment::node_of;
use super::references::Contents;
use super::transfers::SMALL_FILE_MAX;
use crate::deployments::records::reverted_creations;

/// Whether the task is deleted or marked for removal. An agent may ask about a task that is marked
/// but not yet deleted, so both count as removed.
fn is_forgotten(state: &State, task: &str) -> bool {
    let task = state.task(task);
    task.is_none_or(|task| task.desired_state() == TaskState::Remove)
}

/// Whether any secret or config of the task is a template.
fn has_templates(state: &State, task: &Task) -> bool {
    let container = task.container();
    container.is_some_and(|container| {
        [ObjectKind::Secret, ObjectKind::Config]
            .into_iter()
            .any(|kind| {
                let files = files_of(container, kind).iter();
                let mut specs = files.filter_map(|file| state.file(kind, &file.id));
                specs.any(|spec| !spec.template_driver.is_empty())
            })
    })
}

/// Returns the content of one of the task's secrets or configs, with templates expanded.
fn data(state: &State, task: &Task, kind: ObjectKind, id: &str) -> Result<bytes::Bytes, Status> {
    let container = task.container().cloned();
    let mut container = container.unwrap_or_default();
    if !files_of(&container, kind).iter().any(|file| file.id == id) {
        return Err(Status::permission_denied(
            "the task does not use the requested secret or config",
        ));
    }
    let gone = || Status::not_found(format!("{} {id} not found", kind.word()));
    let spec = state.file(kind, id).ok_or_else(gone)?;
    // Check the sizes of all the task's files only when the agent requests the first file. Once is
    // enough, because the agent stops at the first error.
    let first = container.secrets.iter().chain(&container.configs).next();
    let is_first = first.is_some_and(|file| file.id == id);
    let is_plain = spec.template_driver.is_empty();
    if is_plain && !is_first {
        return Ok(spec.data.clone());
    }
    let node = state.node(&task.node_id);
    let node = node.and_then(|node| node.description.as_ref());
    let place = Placeholders::of(task, &task.node_id, node);
    // Expand the container's environment variables only if a templated file might read them.
    if has_templates(state, task) {
        // The error need not name the secret or config, because the agent adds the name.
        template::expand(&mut container, place).map_err(super::error::invalid)?;
    }
    let contents = Contents::new(&container, place, |kind, id| state.file(kind, id));
    if is_first {
        contents.check().map_err(Status::invalid_argument)?;
    }
    if is_plain {
        return Ok(spec.data.clone());
    }
    let filled = contents.expand(spec).map_err(Status::invalid_argument)?;
    Ok(filled.into())
}

impl Tasks for Control {
    async fn report_usage(
        &self,
        request: Request<UsageReport>,
    ) -> Result<Response<ReportUsageResponse>, Status> {
        let node_id = node_of(&request)?.to_string();
        self.store_usage(UsageReport {
            node_id,
            ..request.into_inner()
        })
        .await
        .map(Response::new)
    }

    async fn report_access(
        &self,
        request: Request<ReportAccessRequest>,
    ) -> Result<Response<ReportAccessResponse>, Status> {
        let node_id = node_of(&request)?;
        self.record_access(&node_id, request.into_inner()).await?;
        Ok(Response::new(ReportAccessResponse {}))
    }

    async fn await_successor(
        &self,
        request: Request<AwaitSuccessorRequest>,
    ) -> Result<Response<AwaitSuccessorResponse>, Status> {
        let found = self.successor(&node_of(&request)?, request.get_ref()).await;
        found.map(Response::new)
    }

    async fn forgotten(
        &self,
        request: Request<ForgottenRequest>,
    ) -> Result<Response<ForgottenResponse>, Status> {
        let state = self.state().await?;
        let ForgottenRequest {
            mut task_ids,
            mut service_ids,
        } = request.into_inner();
        task_ids.retain(|task| is_forgotten(&state, task));
        // The logs of these removed services explain why their deployment has failed.
        let reverted = reverted_creations(&state);
        service_ids.retain(|id| state.service(id).is_none() && !reverted.contains(id.as_str()));
        Ok(Response::new(ForgottenResponse {
            task_ids,
            service_ids,
        }))
    }

    async fn get_file(
        &self,
        request: Request<GetTaskFileRequest>,
    ) -> Result<Response<GetTaskFileResponse>, Status> {
        let node = node_of(&request)?;
        // Wait in the node's queue before reading the state, so that queued requests do not keep
        // old state snapshots in memory.
        let transfer = self.transfers.begin(&node).await?;
        let state = self.state().await?;
        let request = request.into_inner();
        let task = state
            .task(&request.task_id)
            .filter(|task| task.node_id == *node && is_live(task));
        let task = task.ok_or_else(|| {
            Status::permission_denied("the task is not assigned to this node, or has been stopped")
        })?;
        let (task, kind, id) = (Arc::clone(task), request.kind(), request.id);
        let size = state.file(kind, &id).map_or(0, |spec| spec.data.len());
        let is_costly = size > SMALL_FILE_MAX || has_templates(&state, &task);
        let work = move || data(&state, &task, kind, &id);
        let (data, transfer) = if is_costly {
            self.transfers.prepare(transfer, work).await?
        } else {
            (work()?, transfer)
        };
        let mut response = Response::new(GetTaskFileResponse { data });
        response.extensions_mut().insert(UntilSent::new(transfer));
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use swarm_identity::{Caller, PeerIdentity};
    use swarm_proto::v1::{Annotations, FileReference, FileSpec, NodeRole, Secret, TaskStatus};
    use swarm_store::testing::{create, node, service, task};
    use tonic::Code;

    use super::super::testing::{Fixture, service_spec};
    use super::*;

    #[tokio::test]
    async fn removed_tasks_are_forgotten_and_stopped_tasks_are_not() {
        let fixture = Fixture::new();
        let with = |id: &str, desired: TaskState| {
            create(Task {
                desired_state: desired.into(),
                ..task(id, "web", &[])
            })
        };
        fixture.write([
            create(service("web", "web", &[])),
            with("ended", TaskState::Shutdown),
            with("leaves", TaskState::Remove),
        ]);
        let task_ids = ["ended", "leaves", "gone"].map(str::to_owned).to_vec();
        let service_ids = ["web", "old"].map(str::to_owned).to_vec();
        let request = Request::new(ForgottenRequest {
            task_ids,
            service_ids,
        });
        let response = fixture.control.forgotten(request).await.unwrap();
        assert_eq!(response.get_ref().service_ids, ["old"]);
        assert_eq!(response.into_inner().task_ids, ["leaves", "gone"]);
    }

    fn secret(id: &str, data: &str, template_driver: &str) -> swarm_proto::v1::StoreAction {
        create(Secret {
            id: id.to_owned(),
            spec: Some(FileSpec {
                annotations: Some(Annotations {
                    name: id.to_owned(),
                    ..Annotations::default()
                }),
                data: data.as_bytes().to_vec().into(),
                template_driver: template_driver.to_owned(),
            }),
            ..Secret::default()
        })
    }

    async fn get_secret(
        fixture: &Fixture,
        id: &str,
        caller: &str,
    ) -> Result<Response<GetTaskFileResponse>, Status> {
        let mut request = Request::new(GetTaskFileRequest {
            task_id: "t".to_owned(),
            kind: ObjectKind::Secret.into(),
            id: id.to_owned(),
        });
        request.extensions_mut().insert(Caller::Peer(PeerIdentity {
            node_id: caller.into(),
            role: NodeRole::Worker,
            cluster_id: "c1".into(),
            as_of: 0,
        }));
        fixture.control.get_file(request).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_gets_no_file_while_its_previous_response_is_unsent() {
        let fixture = Fixture::new();
        let mut with_file = task("t", "web", &[]);
        let spec = with_file.spec.get_or_insert_default();
        spec.container.get_or_insert_default().secrets = vec![FileReference {
            id: "plain".to_owned(),
            target: "plain".to_owned(),
            ..FileReference::default()
        }];
        with_file.node_id = "n1".to_owned();
        with_file.status = Some(TaskStatus {
            state: TaskState::Assigned.into(),
            ..TaskStatus::default()
        });
        fixture.write([
            create(node("n1", "192.0.2.1")),
            secret("plain", "hunter2", ""),
            create(service("web", "web", &[])),
            create(with_file),
        ]);
        let unsent = get_secret(&fixture, "plain", "n1").await.unwrap();
        let refused = get_secret(&fixture, "plain", "n1").await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable);
        drop(unsent);
        get_secret(&fixture, "plain", "n1").await.unwrap();
    }

    #[tokio::test]
    async fn only_the_node_of_a_task_reads_its_expanded_files() {
        let fixture = Fixture::new();
        let text = "{{.Task.Slot}} {{env \"A\"}} {{secret \"plain\"}}{{env \"B\"}}";
        let mut with_files = task("t", "web", &[]);
        let container = with_files
            .spec
            .get_or_insert_default()
            .container
            .get_or_insert_default();
        container.env = vec!["A={{.Node.Hostname}}".to_owned()];
        container.secrets = ["plain", "filled", "broken"]
            .into_iter()
            .map(|id| FileReference {
                id: id.to_owned(),
                target: id.to_owned(),
                ..FileReference::default()
            })
            .collect();
        with_files.node_id = "n1".to_owned();
        with_files.status = Some(TaskStatus {
            state: TaskState::Assigned.into(),
            ..TaskStatus::default()
        });
        fixture.write([
            create(node("n1", "192.0.2.1")),
            secret("plain", "hunter2", ""),
            secret("filled", text, "golang"),
            secret("other", "x", ""),
            secret("broken", "{{config \"absent\"}}", "golang"),
            create(service("web", "web", &[])),
            create(with_files),
        ]);
        let ask = async |id: &str, caller: &str| {
            let response = get_secret(&fixture, id, caller).await;
            response.map(|response| String::from_utf8(response.into_inner().data.into()).unwrap())
        };
        assert_eq!(ask("plain", "n1").await.unwrap(), "hunter2");
        let filled = ask("filled", "n1").await.unwrap();
        assert!(
            filled.starts_with("1 ") && filled.ends_with(" hunter2"),
            "{filled}"
        );
        let broken = ask("broken", "n1").await.unwrap_err();
        assert_eq!(broken.message(), "the service has no config \"absent\"");
        for (id, caller) in [("plain", "n2"), ("other", "n1")] {
            let refused = ask(id, caller).await.unwrap_err();
            assert_eq!(refused.code(), Code::PermissionDenied);
        }
    }

    #[tokio::test]
    async fn oversized_files_are_refused_for_a_new_service_and_for_a_stored_task() {
        let fixture = Fixture::new();
        let big = "{{secret \"big\"}}";
        fixture.write([
            secret("big", &"x".repeat(500_000), ""),
            secret("bomb", &big.repeat(1000), "golang"),
            secret("large", &big.repeat(6), "golang"),
            secret("blank", &"{{\"\"}}".repeat(80_000), "golang"),
        ]);
        let with = |id: &str, copies: usize| {
            let reference = |id: &str, target: String| FileReference {
                id: id.to_owned(),
                target,
                ..FileReference::default()
            };
            let mut spec = service_spec("web");
            let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
            container.secrets = vec![reference("big", "big".to_owned())];
            let copies = (0..copies).map(|copy| reference(id, copy.to_string()));
            container.secrets.extend(copies);
            spec
        };
        for (id, copies, cause) in [
            ("bomb", 1, "the template expands to more than 4 MiB"),
            ("large", 3, "add up to more than 8 MiB"),
            ("blank", 18, "add up to more than 8 MiB"),
            ("big", 70, "add up to more than 32 MiB"),
        ] {
            let spec = with(id, copies);
            let refused = fixture.create_service(spec.clone()).await.unwrap_err();
            assert!(refused.message().contains(cause), "{refused}");
            assert!(refused.message().starts_with(&format!("secret {id}: ")));
            // A task that an earlier release accepted.
            let stored = Task {
                spec: spec.task,
                ..Task::default()
            };
            let state = fixture.control.state().await.unwrap();
            let refused = data(&state, &stored, ObjectKind::Secret, "big").unwrap_err();
            assert!(refused.message().contains(cause), "{refused}");
        }
        fixture.create_service(with("large", 2)).await.unwrap();
    }
}
