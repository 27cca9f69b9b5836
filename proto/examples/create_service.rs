//! Creates a service over gRPC, and watches it until its task runs.
//!
//! Build it with `cargo build -p swarm-proto --example create_service`, and run
//! `sudo target/debug/examples/create_service IMAGE` on a manager.

use std::error::Error;

use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::object::Object;
use swarm_proto::v1::{
    Annotations, ContainerSpec, CreateServiceRequest, ObjectKind, ServiceSpec, TaskSpec, TaskState,
    WatchRequest,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let argument = std::env::args_os().nth(1);
    let image = argument.and_then(|it| it.into_string().ok());
    let image = image.ok_or("usage: create_service IMAGE")?;
    let task_id = create_and_watch("unix:///run/swarm/swarm.sock".to_owned(), image).await?;
    println!("task {task_id} is running");
    Ok(())
}

/// Creates the service "example" with one replica of `image`, and returns the ID of its running task.
pub async fn create_and_watch(endpoint: String, image: String) -> Result<String, Box<dyn Error>> {
    let mut control = ControlClient::connect(endpoint).await?;

    let container = ContainerSpec {
        image,
        args: vec!["sleep".to_owned(), "1000000".to_owned()],
        ..ContainerSpec::default()
    };
    let task = TaskSpec {
        container: Some(container),
        ..TaskSpec::default()
    };
    let mut spec = ServiceSpec {
        annotations: Some(Annotations {
            name: "example".to_owned(),
            ..Annotations::default()
        }),
        task: Some(task.into()),
        ..ServiceSpec::default()
    };
    spec.replicate(1, None);
    let request = CreateServiceRequest { spec: Some(spec) };
    let created = control.create_service(request).await?.into_inner();
    let service = created.service.ok_or("the response has no service")?;

    // A watch begins with a snapshot, so it cannot miss a task that has already started.
    let request = WatchRequest {
        kinds: vec![ObjectKind::Task.into()],
        service_ids: vec![service.id],
        ..WatchRequest::default()
    };
    let mut messages = control.watch(request).await?.into_inner();
    while let Some(message) = messages.message().await? {
        for event in message.events {
            let Some(Object::Task(task)) = event.object.and_then(|it| it.object) else {
                continue;
            };
            match task.state() {
                TaskState::Running => return Ok(task.id),
                TaskState::Failed | TaskState::Rejected => {
                    let reason = task.reason().map_or("", |it| &it.message);
                    return Err(format!("task {} has not started: {reason}", task.id).into());
                }
                _ => {}
            }
        }
    }
    Err("the manager has ended the watch".into())
}
