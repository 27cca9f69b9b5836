//! The dashboard's view of the cluster, as small JSON objects that are updated individually. Pure.
//!
//! It has what lists and links need; pages request further details. Health is not computed here:
//! browsers colour each object by the findings of the status report.

pub mod changes;

use std::collections::BTreeSet;
use std::time::Duration;

use prost_types::Timestamp;
use serde_json::{Value, json};
use swarm_insight::report::standbys;
use swarm_insight::why::{Replica, ServiceHealth, View, service_health};
use swarm_manager::certificates::secret_named;
use swarm_manager::orchestrator::view::{is_lost, is_wanted};
use swarm_proto::cron::CronSchedule;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Annotations, ClusterVolume, DataCopy, FileReference, FileSpec, Finding, JobRun, Meta, Network,
    Node, PublishMode, Report, Route, RunState, Service, ServiceSpec, ServiceUsage, Severity, Task,
    TaskState, UpdateState,
};
use swarm_proto::{NodeId, confirmation, task_state};
use swarm_store::State;

use self::changes::Model;

/// Builds the dashboard's view of the cluster. `report` is `None` until the first one is available.
#[must_use]
pub fn model(
    state: &State,
    now: Duration,
    leader: Option<&NodeId>,
    report: Option<&Report>,
) -> Model {
    let view = View::new(state, now);
    let findings = report.map_or(&[][..], |report| &report.findings);
    let mut model = Model::new();
    let mut put = |section, id: &str, value: Value| {
        model.insert((section, id.to_owned()), value.to_string());
    };
    for found in state.nodes() {
        put("nodes", &found.id, node(found, leader));
    }
    for found in state.services() {
        let health = service_health(&view, found);
        put(
            "services",
            &found.id,
            service(&view, found, &health, findings),
        );
        for replica in &health.replicas {
            // Show the replica's newest task that should be running, or else its most recent task.
            let current = replica.tasks.iter().rev().find(|task| is_wanted(task));
            if let Some(current) = current.or(replica.tasks.last()) {
                put("tasks", &current.id, task(replica, current));
            }
        }
    }
    for found in state.networks().filter(|network| !network.removing) {
        put("networks", &found.id, network(found));
    }
    for found in state.volumes_after("") {
        put("volumes", &found.id, volume(state, found));
    }
    for found in state.data_copies() {
        if let Some(value) = copy(state, found) {
            put("copies", &found.id, value);
        }
    }
    for found in state.secrets_after("") {
        put("secrets", &found.id, file(found.meta, found.spec.as_ref()));
    }
    for found in state.configs_after("") {
        put("configs", &found.id, file(found.meta, found.spec.as_ref()));
    }
    for (at, found) in findings.iter().enumerate() {
        put("findings", &format!("{at:04}"), finding(found));
    }
    let outdated = match (report.map(|report| report.outdated.as_str()), leader) {
        (Some("") | None, None) => "the managers have no leader",
        (outdated, _) => outdated.unwrap_or_default(),
    };
    let about = json!({
        "cluster": state.cluster().map_or("", |cluster| &cluster.id),
        "outdated": outdated,
        "checked": report.is_some(),
    });
    put("about", "", about);
    model
}

fn finding(finding: &Finding) -> Value {
    let affected = finding.affected.iter();
    let affected = affected
        .map(|object| json!({"kind": object.kind().word(), "id": object.id, "name": object.name}));
    json!({
        "code": finding.code,
        "severity": match finding.severity() {
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Error => "error",
        },
        "error": finding.severity() == Severity::Error,
        "subject": finding.subject,
        "text": finding.text,
        "advice": finding.advice,
        "details": finding.details,
        "affected": affected.collect::<Value>(),
    })
}

fn node(node: &Node, leader: Option<&NodeId>) -> Value {
    let known = node.description.clone().unwrap_or_default();
    let resources = known.resources.unwrap_or_default();
    json!({
        "name": node.hostname(),
        "up": !is_lost(node),
        "availability": node.availability().word(),
        "manager": node.manager_status.is_some(),
        "leader": leader.is_some_and(|leader| leader.as_str() == node.id),
        "address": node.status.as_ref().map_or("", |status| &status.addr),
        "version": known.engine_version,
        "cpus": resources.nano_cpus / 1_000_000_000,
        "memory": resources.memory_bytes,
        "used": total(node.usage.values()),
        "problems": known.problems,
    })
}

/// Adds up measurements as `[billionths of a core, bytes of memory]`.
fn total<'a>(usage: impl Iterator<Item = &'a ServiceUsage>) -> [u64; 2] {
    usage
        .filter_map(|usage| usage.sum)
        .fold([0, 0], |[cpu, memory], sum| {
            [
                cpu.saturating_add(sum.nano_cpus),
                memory.saturating_add(sum.memory_bytes),
            ]
        })
}

fn service(
    view: &View<'_>,
    service: &Service,
    health: &ServiceHealth<'_>,
    findings: &[Finding],
) -> Value {
    let spec = service.spec.as_ref();
    let task = spec.and_then(|spec| spec.task.as_ref());
    let container = task.and_then(|task| task.container.as_ref());
    let ids =
        |files: &[FileReference]| -> Value { files.iter().map(|file| file.id.as_str()).collect() };
    let trouble = findings.iter().find(|finding| {
        finding.severity() != Severity::Note
            && finding
                .affected
                .iter()
                .any(|object| object.id == service.id)
    });
    let schedule = spec.and_then(|spec| spec.schedule.as_ref());
    let next_run =
        schedule.and_then(|schedule| CronSchedule::parse(schedule).ok()?.after(view.now));
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let ingress = ports
        .clone()
        .any(|port| port.publish_mode() == PublishMode::Ingress);
    let ports = ports.map(|port| {
        format!(
            "{}:{}/{}",
            port.published_port,
            port.target_port,
            port.protocol().word()
        )
    });
    let networks = task.into_iter().flat_map(|task| &task.networks);
    let nodes = view.state.nodes().filter(|node| !is_lost(node));
    json!({
        "name": service.name(),
        "stack": stack(spec.and_then(|spec| spec.annotations.as_ref())),
        "image": image(spec),
        "previousImage": service.history.last().map(|kept| image(kept.spec.as_deref())),
        "revision": service.revision.max(1),
        "range": range(spec),
        "fingerprint": confirmation::of_service(service),
        "mode": match spec.and_then(|spec| spec.mode?.mode) {
            Some(Mode::Global(_)) => "global",
            Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)) => "job",
            Some(Mode::Replicated(_)) | None => "replicated",
        },
        "wanted": health.wanted,
        "running": health.running,
        "trouble": trouble.map(|finding| &finding.text),
        "waits": health.replicas.iter().any(|replica| replica.state.is_transient()),
        "updating": service.update_status.as_ref().is_some_and(|status| {
            matches!(status.state(), UpdateState::Updating | UpdateState::RollbackStarted)
        }),
        "ports": ports.collect::<Value>(),
        "ingress": ingress,
        "routed": spec.is_some_and(|spec| !spec.routes().is_empty()),
        "networks": networks.map(|network| network.target.as_str()).collect::<Value>(),
        "urls": urls(service),
        "secrets": secrets(view.state, spec),
        "configs": ids(container.map_or(&[], |container| &container.configs)),
        "schedule": schedule.map(|schedule| format!("{} {}", schedule.cron, schedule.time_zone).trim_end().to_owned()),
        "nextRun": next_run.map(|at| at.as_secs()),
        "runs": service.runs.iter().map(run).collect::<Value>(),
        "used": total(nodes.filter_map(|node| node.usage.get(&service.id))),
    })
}

/// Returns the addresses of a service's routes and published ports. Only the browser knows the name
/// by which it reaches a node, so it replaces `{node}`.
fn urls(service: &Service) -> Vec<String> {
    let routes = service.spec.iter().flat_map(ServiceSpec::routes);
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    routes
        .map(|route| format!("https://{}", route.address()))
        .chain(ports.filter_map(|port| port.url("{node}")))
        .collect()
}

/// Returns the IDs of the secrets that a service's containers and routes use.
fn secrets<'a>(state: &'a State, spec: Option<&'a ServiceSpec>) -> BTreeSet<&'a str> {
    let container = spec.and_then(ServiceSpec::container);
    let mounted = container.into_iter().flat_map(|it| &it.secrets);
    let routes = spec.into_iter().flat_map(ServiceSpec::routes);
    let names = routes.flat_map(Route::secrets);
    let of_routes = names.filter_map(|name| Some(secret_named(state, name)?.id.as_str()));
    mounted
        .map(|file| file.id.as_str())
        .chain(of_routes)
        .collect()
}

fn run(run: &JobRun) -> Value {
    json!({
        "number": run.number,
        "state": match run.state() {
            RunState::Running => "running",
            RunState::Complete => "complete",
            RunState::Failed => "failed",
            RunState::Replaced => "replaced",
            RunState::Skipped => "skipped",
        },
        "started": seconds(run.started_at),
        "ended": seconds(run.ended_at),
        "scheduled": run.due_at.is_some(),
    })
}

fn task(replica: &Replica<'_>, task: &Task) -> Value {
    json!({
        "name": replica.name,
        "service": task.service_id,
        "node": task.node_id,
        "state": task_state::name(task.state()),
        "well": replica.state.healthy,
        "runs": replica.state.runs,
        "waits": replica.state.is_transient(),
        "text": replica.state.brief,
        "since": since(task),
    })
}

fn network(network: &Network) -> Value {
    let spec = network.spec.clone().unwrap_or_default();
    let pools = network
        .subnets
        .iter()
        .filter_map(|subnet| subnet.pool.as_ref());
    let features = [
        ("encrypted", network.is_encrypted()),
        ("policy", spec.policy.is_some()),
        ("internal", spec.internal),
        ("attachable", spec.attachable),
        ("ingress", spec.ingress),
    ];
    json!({
        "name": network.name(),
        "stack": stack(spec.annotations.as_ref()),
        "driver": spec.driver,
        "subnets": pools.map(|pool| pool.subnet.as_str()).collect::<Value>(),
        "features": features.iter().filter(|(_, has)| *has).map(|(name, _)| *name).collect::<Value>(),
    })
}

fn volume(state: &State, volume: &ClusterVolume) -> Value {
    let node = state.node(&volume.node_id).map(AsRef::as_ref);
    let details = volume.details.as_ref();
    let services = volume
        .bindings
        .iter()
        .map(|binding| binding.service_id.as_str());
    json!({
        "name": volume.name(),
        "stack": details.and_then(|details| details.labels.get(STACK_LABEL)),
        "node": volume.node_id,
        "hostname": volume.hostname,
        "scope": volume.scope().word(),
        "state": volume.state(node, state.active_move_of(&volume.id).is_some()).word(),
        "size": details.and_then(|details| details.size_bytes),
        "services": services.collect::<Value>(),
        "standby": standbys::newest(state, volume)
            .map(|copy| json!({"node": copy.node_id, "hostname": copy.hostname, "time": seconds(copy.time)})),
    })
}

/// Describes a copy on a member of the cluster, unless it is a standby that its volume lists.
fn copy(state: &State, copy: &DataCopy) -> Option<Value> {
    state.node(&copy.node_id)?;
    let (name, word) = if copy.name.is_empty() {
        let volume = state.volume(&copy.volume_id);
        let mut listed = volume.iter().flat_map(|it| &it.standby_copies);
        if listed.any(|it| it.node_id == copy.node_id) {
            return None;
        }
        (&copy.volume_name, "standby")
    } else {
        (&copy.name, "superseded")
    };
    Some(json!({
        "name": name,
        "volume": copy.volume_name,
        "node": copy.node_id,
        "hostname": copy.hostname,
        "state": word,
        "size": copy.size_bytes,
        "time": seconds(copy.time),
    }))
}

/// Describes a secret or config, without its data.
fn file(meta: Option<Meta>, spec: Option<&FileSpec>) -> Value {
    json!({
        "name": spec.map_or("", FileSpec::name),
        "stack": stack(spec.and_then(|spec| spec.annotations.as_ref())),
        "created": seconds(meta.and_then(|meta| meta.created_at)),
        "updated": seconds(meta.and_then(|meta| meta.updated_at)),
    })
}

/// Returns the name of the stack that an object belongs to.
fn stack(annotations: Option<&Annotations>) -> Option<&String> {
    annotations?.labels.get(STACK_LABEL)
}

/// Returns a service's image without its digest.
pub fn image(spec: Option<&ServiceSpec>) -> &str {
    let container = spec.and_then(ServiceSpec::container);
    let image = container.map_or("", |container| &container.image);
    image.split('@').next().unwrap_or_default()
}

/// Returns a service's range of replicas, such as "1..4", if it scales automatically.
pub fn range(spec: Option<&ServiceSpec>) -> Option<String> {
    let range = spec?.autoscale()?;
    Some(format!("{}..{}", range.min, range.max))
}

/// Returns a task's display name: "web.1", or "web.HOSTNAME" in a global service.
pub fn task_name(state: &State, task: &Task) -> String {
    match (
        task.slot,
        state.service(&task.service_id),
        state.node(&task.node_id),
    ) {
        (0, Some(service), Some(node)) => format!("{}.{}", service.name(), node.hostname()),
        _ => swarm_proto::names::task_short_name(task),
    }
}

/// Converts a time to seconds since the Unix epoch; 0 if it is absent.
pub fn seconds(at: Option<Timestamp>) -> i64 {
    at.map_or(0, |at| at.seconds)
}

/// Returns when the task entered its current state, in seconds since the Unix epoch.
pub fn since(task: &Task) -> i64 {
    seconds(match task.state() {
        TaskState::Running => task.running_since,
        _ => task.status.as_ref().and_then(|status| status.timestamp),
    })
}

#[cfg(test)]
mod tests {
    use swarm_store::testing::{self, create, transaction};

    use super::*;

    #[test]
    fn a_route_gives_its_service_a_url_and_a_secret() {
        let mut spec = ServiceSpec::default();
        spec.routes.get_or_insert_default().routes.push(Route {
            tls_secret: "certificate".to_owned(),
            ..Route::at("shop.example/api")
        });
        let mut service = Service {
            spec: Some(spec.clone()),
            ..Service::default()
        };
        let port = swarm_proto::v1::PortConfig {
            published_port: 81,
            target_port: 80,
            ..Default::default()
        };
        service.endpoint.get_or_insert_default().ports.push(port);
        assert_eq!(
            urls(&service),
            ["https://shop.example/api", "http://{node}:81"]
        );
        let mut secret = swarm_proto::v1::Secret {
            id: "id".to_owned(),
            ..Default::default()
        };
        let annotations = &mut secret.spec.get_or_insert_default().annotations;
        annotations.get_or_insert_default().name = "certificate".to_owned();
        let made = [create(testing::cluster("c")), create(secret)];
        let state = State::default().apply(1, &transaction(made)).unwrap().state;
        assert_eq!(secrets(&state, Some(&spec)), BTreeSet::from(["id"]));
    }

    #[test]
    fn a_copy_without_a_volume_is_in_the_model() {
        let copy = DataCopy {
            id: "copy".to_owned(),
            volume_name: "data".to_owned(),
            name: "data.superseded-1".to_owned(),
            node_id: "n1".to_owned(),
            ..DataCopy::default()
        };
        let made = [
            create(testing::cluster("c")),
            create(testing::node("n1", "192.0.2.1")),
            create(copy),
        ];
        let state = State::default().apply(1, &transaction(made)).unwrap().state;
        let model = model(&state, Duration::ZERO, None, None);
        let shown: Value = serde_json::from_str(&model[&("copies", "copy".to_owned())]).unwrap();
        let expected = ["data.superseded-1", "data", "superseded"];
        assert_eq!(["name", "volume", "state"].map(|it| &shown[it]), expected);
    }
}
