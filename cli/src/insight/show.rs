//! `swarm show`

use std::time::Duration;

use serde_json::{Value, json};
use swarm_docker_api::swarm::file::File;
use swarm_docker_api::swarm::network::Network;
use swarm_docker_api::swarm::node::Node;
use swarm_docker_api::swarm::service::Service;
use swarm_proto::task_state;
use swarm_proto::v1::{Certificate, Cluster, GetPastRequest, Object, Task, object};

use super::period;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human::now;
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
    /// "volume_move", "volume_restore", "certificate", "image")
    kind: String,
    /// ID of the object, or its name at that time
    #[arg(value_name = "NAME")]
    name: String,
}

/// Prints the earlier state of the object in the format of `inspect`.
pub async fn run(flags: Show, daemon: &Daemon) -> Result {
    let at = period::start("at", &flags.at, now())?;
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
        Some(object::Object::Cluster(found)) => cluster(found),
        Some(object::Object::ClusterVolume(found)) => volume::json::volume(found),
        Some(object::Object::VolumeMove(found)) => volume::json::volume_move(found),
        Some(object::Object::VolumeRestore(restore)) => json!({
            "ID": restore.id,
            "Volumes": restore.wanted().map(|it| &it.name).collect::<Vec<_>>(),
            "Node": restore.hostname,
            "Phase": restore.phase().as_str_name().trim_start_matches("RESTORE_PHASE_").to_lowercase(),
        }),
        Some(object::Object::Certificate(found)) => certificate(found),
        Some(object::Object::ClusterImage(image)) => json!({
            "ID": image.id,
            "Name": image.short_name(),
            "Digest": image.digest,
            "Labels": image.labels,
            "Nodes": image.holders().collect::<Vec<_>>(),
        }),
        Some(
            object::Object::StackRevision(_)
            | object::Object::StagedPart(_)
            | object::Object::DataCopy(_),
        )
        | None => Value::Null,
    }
}

fn cluster(cluster: &Cluster) -> Value {
    let spec = cluster.spec.clone().unwrap_or_default();
    let nanos = |span: Option<prost_types::Duration>| {
        u64::try_from(Duration::try_from(span?).ok()?.as_nanos()).ok()
    };
    let users = cluster.client_certificates.iter().map(|known| &known.name);
    let backups = cluster.backup_schedule.as_ref().map(|schedule| {
        json!({
            "Dir": schedule.dir,
            "Every": nanos(schedule.every),
            "Keep": schedule.keep,
            "KeepDaily": schedule.keep_daily,
            "KeepWeekly": schedule.keep_weekly,
            "Volumes": schedule.volumes.as_ref().map(|volumes| &volumes.names),
        })
    });
    json!({
        "ID": cluster.id,
        "TaskHistoryRetentionLimit": spec.task_history_limit,
        "Allowed": spec.allowed,
        "Certificates": users.collect::<Vec<_>>(),
        "Labels": spec.annotations.unwrap_or_default().labels,
        "HeartbeatPeriod": nanos(spec.heartbeat_period),
        "NodeCertExpiry": nanos(spec.node_cert_expiry),
        "SnapshotInterval": spec.snapshot_interval,
        "AutoLockManagers": spec.autolock,
        "RebalancePerHour": spec.rebalance_per_hour,
        "ACME": spec.acme.map(|acme| json!({ "Directory": acme.directory, "Email": acme.email })),
        "TrustedProxies": spec.trusted_proxies.map(|it| json!({ "Networks": it.networks, "TerminateTLS": it.terminate_tls })),
        "DefaultAddrPool": cluster.default_addr_pool,
        "RootCA": cluster.root_ca.as_ref().map(|root| &root.digest),
        "BackupSchedule": backups,
    })
}

fn certificate(certificate: &Certificate) -> Value {
    let issued = certificate.issued.as_ref();
    json!({
        "ID": certificate.id,
        "Host": certificate.host,
        "Directory": issued.map(|issued| &issued.directory),
        "NotAfter": issued.and_then(|issued| issued.not_after).map(|time| time.to_string()),
        "Error": certificate.failure.as_ref().map(|failure| &failure.cause),
    })
}

fn task(task: &Task) -> Value {
    let status = task.status.clone().unwrap_or_default();
    let container = task.container();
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
