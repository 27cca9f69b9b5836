//! `swarm show`

use serde_json::{Value, json};
use swarm_docker_api::swarm::file::File;
use swarm_docker_api::swarm::network::Network;
use swarm_docker_api::swarm::node::Node;
use swarm_docker_api::swarm::service::Service;
use swarm_proto::task_state;
use swarm_proto::v1::{GetPastRequest, Object, Task, object};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human::{now, parse_time};
use crate::output::list;
use crate::volume;

/// Display an object as it was at an earlier time
#[derive(clap::Args, Debug)]
pub struct Show {
    /// Timestamp (e.g. "03:14", "2026-01-02T13:23:37Z") or relative (e.g. "42m" for 42 minutes ago)
    #[arg(long)]
    at: String,
    /// Format output using a Go template
    #[arg(short, long)]
    format: Option<String>,
    /// Object type ("service", "task", "node", "network", "secret", "config", "volume",
    /// "volume_move")
    kind: String,
    /// ID of the object, or its name at that time
    #[arg(id = "what", value_name = "NAME")]
    name: String,
}

/// Prints the earlier state of the object in the format of `inspect`.
pub async fn run(flags: Show, daemon: &Daemon) -> Result {
    let at = parse_time(&flags.at, now())
        .map_err(|error| format!("invalid value for \"at\": {error}"))?;
    let request = GetPastRequest {
        kind: super::kind(&flags.kind)?.into(),
        r#ref: flags.name,
        at: Some(at),
    };
    let object = daemon.insight().get_past(request).await?.into_inner();
    list::inspected(flags.format.as_deref(), &[as_json(&object)], &[])
}

/// Converts an object of any kind into the JSON that `inspect` prints.
pub fn as_json(object: &Object) -> Value {
    match &object.object {
        Some(object::Object::Service(service)) => json!(Service::inspected(service.clone())),
        Some(object::Object::Node(node)) => json!(Node::extended(node, None)),
        Some(object::Object::Network(network)) => json!(Network::extended(network)),
        Some(object::Object::Task(found)) => task(found),
        Some(object::Object::Secret(secret)) => json!(File::from(secret)),
        Some(object::Object::Config(config)) => json!(File::from(config)),
        Some(object::Object::ClusterContainer(container)) => json!({
            "ID": container.id,
            "Name": container.name,
            "Image": container.image,
            "NodeID": container.node_id,
        }),
        Some(object::Object::Cluster(cluster)) => {
            let spec = cluster.spec.clone().unwrap_or_default();
            let users = cluster
                .client_certificates
                .iter()
                .map(|known| known.name.as_str());
            json!({
                "ID": cluster.id,
                "TaskHistoryRetentionLimit": spec.task_history_limit,
                "Allowed": spec.allowed,
                "Certificates": users.collect::<Vec<_>>(),
            })
        }
        Some(object::Object::ClusterVolume(found)) => volume::json::volume(found),
        Some(object::Object::VolumeMove(found)) => volume::json::volume_move(found),
        Some(object::Object::StackRevision(_) | object::Object::StagedPart(_)) | None => {
            Value::Null
        }
    }
}

fn task(task: &Task) -> Value {
    let status = task.status.clone().unwrap_or_default();
    let container = task.spec.as_ref().and_then(|spec| spec.container.as_ref());
    json!({
        "ID": task.id,
        "Name": swarm_proto::names::task_short_name(task),
        "ServiceID": task.service_id,
        "Slot": task.slot,
        "NodeID": task.node_id,
        "Image": container.map_or("", |container| &container.image),
        "State": task_state::name(status.state()),
        "DesiredState": task_state::name(task.desired_state()),
        "Error": status.err,
        "ExitCode": status.container.map(|container| container.exit_code),
    })
}
