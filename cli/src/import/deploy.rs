//! Validates and creates a batch's objects in this cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use swarm_proto::level::UpgradeNeeded;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    CreateFileRequest, CreateNetworkRequest, CreateServiceRequest, FileSpec, GetNodeRequest,
    ImportOutcome, ImportPass, Node, ObjectKind, PortConfig, PublishMode, ServiceSpec, StackAction,
    StackHead, StackPart, StackPlan, UpdateNodeRequest,
};
use tonic::Code;

use super::batch::{Batch, Detached, NodeLabels};
use super::copy;
use super::report::say;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;
use crate::volume::inventory;

/// The stack in which a dry run tries the services that belong to none.
const TRIAL_STACK: &str = "swarm-import";
/// Maximum time until the nodes have reported their new volumes and freed ports.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Has the managers and the nodes check the batch, and adds their findings to it. Changes nothing.
pub async fn check(daemon: &Daemon, nodes: &[Node], batch: &mut Batch) {
    let mut volumes = std::mem::take(&mut batch.volumes);
    for volume in &mut volumes {
        // Such a node may copy only a part of the volume.
        let node = nodes.iter().find(|it| it.id == volume.place.node_id);
        if let Some(node) = node.filter(|it| it.is_too_old()) {
            batch.refuse(UpgradeNeeded::Node(node.hostname().to_owned()).to_string());
            continue;
        }
        match copy::volume(daemon, volume, ImportPass::Check, |_| {}).await {
            Ok(found) => {
                (volume.outcome, volume.size) = (found.outcome(), found.total_bytes);
                (volume.needed, volume.free) = (found.needed_bytes, found.free_bytes);
                batch
                    .problems
                    .extend(copy::objection(volume, volume.outcome));
                let name = format!("volume {} on {}", volume.name, volume.place.hostname);
                batch
                    .warnings
                    .extend(found.warnings.iter().map(|it| format!("{name}: {it}")));
            }
            Err(failure) => batch.refuse(failure.reason()),
        }
    }
    batch.volumes = volumes;
    for copy in &batch.images {
        match copy::image(daemon, copy, true).await {
            Ok(found) => {
                let node = &copy.place.hostname;
                batch
                    .warnings
                    .extend(found.warnings.iter().map(|it| format!("node {node}: {it}")));
            }
            Err(failure) => drop(batch.problems.insert(failure.reason())),
        }
    }
    for detached in std::mem::take(&mut batch.detached) {
        check_detached(daemon, &detached, batch).await;
    }
    let problems = try_deployment(daemon, nodes, batch).await;
    batch.problems.extend(problems);
}

/// Reports an anonymous volume that the new task lacks, unless it is known to be empty.
async fn check_detached(daemon: &Daemon, detached: &Detached, batch: &mut Batch) {
    let found = copy::volume(daemon, &detached.volume, ImportPass::Check, |_| {}).await;
    let (subject, name) = (&detached.subject, &detached.volume.name);
    if found.is_ok_and(|it| copy::is_empty(&it)) {
        return;
    }
    if detached.may_leave {
        batch.warn(format!(
            "{subject}: the new task starts without its data, and {}",
            detached.way_back
        ))
    } else {
        batch.refuse(format!(
            "{subject}, whose data the new task would lack: agree with --leave-anonymous-volumes, or copy it to an unmounted volume with --volume {name}"
        ))
    }
}

/// Returns the managers' objections to the batch's objects.
async fn try_deployment(daemon: &Daemon, nodes: &[Node], batch: &Batch) -> Vec<String> {
    let secrets = batch.secrets.iter().map(|(_, spec)| FileSpec {
        data: Bytes::from_static(b"not read yet"),
        ..spec.clone()
    });
    let objects: Vec<Part> = batch
        .networks
        .iter()
        .cloned()
        .map(Part::Network)
        .chain(secrets.map(Part::Secret))
        .chain(batch.configs.iter().cloned().map(Part::Config))
        .collect();
    let services = batch.services.iter().map(|service| {
        let mut spec = service.spec.clone();
        // Docker still listens on these ports.
        if let Some(endpoint) = &mut spec.endpoint {
            endpoint.ports.retain(|port| holder(nodes, port).is_none());
        }
        (
            service.source.stack().unwrap_or(TRIAL_STACK),
            Part::Service(spec),
        )
    });
    let services: Vec<(&str, Part)> = services.collect();
    let objection = async |services: &[(&str, Part)]| {
        let stack = services.first().map_or(TRIAL_STACK, |(stack, _)| stack);
        let parts = objects.iter().chain(services.iter().map(|(_, part)| part));
        send(daemon, stack, parts.cloned().collect(), true)
            .await
            .err()
            .map(|it| it.reason())
    };
    let Some(first) = objection(&services).await else {
        return Vec::new();
    };
    // A deployment fails at its first problem, so find those of the other services too.
    let mut problems = vec![first];
    for service in services.chunks(1) {
        problems.extend(objection(service).await);
    }
    problems
}

/// Returns a node on which a program listens on this ingress port.
fn holder<'a>(nodes: &'a [Node], port: &PortConfig) -> Option<&'a Node> {
    let is_ingress = port.publish_mode() == PublishMode::Ingress;
    nodes
        .iter()
        .find(|node| is_ingress && node.program_at(port).is_some())
}

/// Sends a deployment, and returns what the managers have made of it.
async fn send(daemon: &Daemon, stack: &str, parts: Vec<Part>, dry_run: bool) -> Result<StackPlan> {
    let head = Part::Head(StackHead {
        name: stack.to_owned(),
        prune: false,
        dry_run,
        ..StackHead::default()
    });
    let parts = [head].into_iter().chain(parts);
    let parts: Vec<StackPart> = parts.map(|part| StackPart { part: Some(part) }).collect();
    let plan = daemon
        .control()
        .deploy_stack(futures::stream::iter(parts))
        .await?;
    Ok(plan.into_inner())
}

/// Creates what the services refer to. The objects keep their labels, and so their stacks.
pub async fn create_objects(daemon: &Daemon, batch: &Batch, secrets: Vec<FileSpec>) -> Result {
    let mut control = daemon.control();
    for labels in &batch.labels {
        say(&format!("Labelling node {}", labels.place.hostname));
        add_labels(daemon, labels).await?;
    }
    for spec in secrets {
        say(&format!("Creating secret {}", spec.name()));
        control
            .create_secret(CreateFileRequest { spec: Some(spec) })
            .await?;
    }
    for spec in batch.configs.iter().cloned() {
        say(&format!("Creating config {}", spec.name()));
        control
            .create_config(CreateFileRequest { spec: Some(spec) })
            .await?;
    }
    for spec in batch.networks.iter().cloned() {
        say(&format!("Creating network {}", spec.name()));
        control
            .create_network(CreateNetworkRequest { spec: Some(spec) })
            .await?;
    }
    Ok(())
}

async fn add_labels(daemon: &Daemon, labels: &NodeLabels) -> Result {
    let request = GetNodeRequest {
        r#ref: labels.place.node_id.clone(),
    };
    let node = daemon.control().get_node(request).await?.into_inner();
    let mut spec = node.spec.clone().unwrap_or_default();
    spec.annotations
        .get_or_insert_default()
        .labels
        .extend(labels.added.clone());
    let request = UpdateNodeRequest {
        version: node.version(),
        node_id: node.id,
        spec: Some(spec),
    };
    daemon.control().update_node(request).await?;
    Ok(())
}

/// Waits until the managers have a record of each volume, so that no slot starts without its data,
/// and know that Docker has freed the ports.
pub async fn wait_for_reports(daemon: &Daemon, batch: &Batch) -> Result {
    let pending = async || {
        let records = inventory::volumes(daemon, Default::default()).await?;
        let nodes = daemon.nodes(Default::default()).await?;
        let copied = [
            ImportOutcome::Created,
            ImportOutcome::Replaced,
            ImportOutcome::Defined,
        ];
        let volumes = batch
            .volumes
            .iter()
            .filter(|it| copied.contains(&it.outcome));
        let volumes = volumes.filter_map(|volume| {
            let (name, place) = (&volume.name, &volume.place);
            let mut on_node = records.iter().filter(|it| it.node_id == place.node_id);
            (!on_node.any(|record| record.name() == name && !record.missing))
                .then(|| format!("{} has not reported volume {name}", place.hostname))
        });
        let endpoints = batch.services.iter().flat_map(|it| &it.spec.endpoint);
        let ports = endpoints.flat_map(|it| &it.ports).filter_map(|port| {
            let (number, node) = (port.published_port, holder(&nodes, port)?.hostname());
            Some(format!("port {number} is still in use on {node}"))
        });
        Ok(volumes.chain(ports).collect::<Vec<_>>())
    };
    let kinds = [ObjectKind::Node, ObjectKind::ClusterVolume];
    match tokio::time::timeout(REPORT_TIMEOUT, daemon.follow(&kinds, true, &pending)).await {
        Ok(done) => done,
        Err(_) => Err(format!("timed out: {}", pending().await?.join("; ")).into()),
    }
}

/// Creates the services: those of each stack in one deployment. Adds to `created` the names of those
/// that it has created, or may have because a request got no clear response.
pub async fn create_services(
    daemon: &Daemon,
    batch: &Batch,
    created: &mut BTreeSet<String>,
) -> Result {
    // A deployment would overwrite a service that a user has created since the plan.
    let here = daemon.services(Default::default()).await?;
    let mut stacks: BTreeMap<Option<&str>, Vec<ServiceSpec>> = BTreeMap::new();
    for service in &batch.services {
        let name = service.spec.name();
        if here.iter().any(|other| other.name() == name) {
            return Err(format!("service {name} has been created here meanwhile").into());
        }
        stacks
            .entry(service.source.stack())
            .or_default()
            .push(service.spec.clone());
    }
    let announce = |spec: &ServiceSpec| {
        say(&format!("Creating service {}", spec.name()));
        spec.name().to_owned()
    };
    for spec in stacks.remove(&None).unwrap_or_default() {
        let name = announce(&spec);
        let request = CreateServiceRequest { spec: Some(spec) };
        let done = daemon
            .control()
            .create_service(request)
            .await
            .map_err(Failure::from);
        created.extend(done.as_ref().err().is_none_or(is_unclear).then_some(name));
        done?;
    }
    for (stack, specs) in stacks {
        let names: Vec<String> = specs.iter().map(announce).collect();
        let parts = specs.into_iter().map(Part::Service).collect();
        let done = send(daemon, stack.unwrap_or_default(), parts, false).await;
        if done.as_ref().is_err_and(is_unclear) {
            created.extend(names);
        }
        let plan = done?;
        let new = plan
            .steps
            .iter()
            .filter(|it| it.kind() == ObjectKind::Service && it.action() == StackAction::Create);
        created.extend(new.map(|step| step.name.clone()));
        plan.warnings.iter().for_each(|text| output::warn(text));
    }
    Ok(())
}

/// Whether a request may have taken effect despite this error.
fn is_unclear(failure: &Failure) -> bool {
    let is_cut = |code| {
        matches!(
            code,
            Code::DeadlineExceeded | Code::Cancelled | Code::Internal
        )
    };
    failure.is_transient() || matches!(failure, Failure::Daemon(status) if is_cut(status.code()))
}
