//! Validates and creates a batch's objects in this cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    CreateFileRequest, CreateNetworkRequest, CreateServiceRequest, FileSpec, GetNodeRequest,
    ImportOutcome, ImportPass, Node, ObjectKind, PortConfig, PublishMode, ServiceSpec, StackHead,
    StackPart, UpdateNodeRequest,
};

use super::batch::{Batch, NodeLabels};
use super::copy;
use super::report::say;
use crate::daemon::Daemon;
use crate::failure::Result;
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
        match copy::volume(daemon, volume, ImportPass::Check, |_| {}).await {
            Ok(found) => {
                (volume.outcome, volume.size) = (found.outcome(), found.total_bytes);
                batch
                    .problems
                    .extend(copy::objection(volume, volume.outcome));
                let name = format!("volume {} on {}", volume.name, volume.place.hostname);
                (batch.warnings).extend(found.warnings.iter().map(|it| format!("{name}: {it}")));
            }
            Err(failure) => batch.refuse(failure.reason()),
        }
    }
    batch.volumes = volumes;
    for (place, image) in batch.images.clone() {
        match copy::image(daemon, &place, &image, true).await {
            Ok(warnings) => (batch.warnings).extend(
                warnings
                    .iter()
                    .map(|it| format!("node {}: {it}", place.hostname)),
            ),
            Err(failure) => batch.refuse(failure.reason()),
        }
    }
    let problems = try_deployment(daemon, nodes, batch).await;
    batch.problems.extend(problems);
}

/// Returns the managers' objections to the batch's objects.
async fn try_deployment(daemon: &Daemon, nodes: &[Node], batch: &Batch) -> Vec<String> {
    let secrets = batch.secrets.iter().map(|(_, spec)| FileSpec {
        data: Bytes::from_static(b"not read yet"),
        ..spec.clone()
    });
    let objects: Vec<Part> = (batch.networks.iter().cloned().map(Part::Network))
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
        (send(daemon, stack, parts.cloned().collect(), true)
            .await
            .err())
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
    (nodes.iter()).find(|node| is_ingress && node.program_at(port).is_some())
}

/// Sends a deployment, and returns its warnings.
async fn send(
    daemon: &Daemon,
    stack: &str,
    parts: Vec<Part>,
    dry_run: bool,
) -> Result<Vec<String>> {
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
    Ok(plan.into_inner().warnings)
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
    (spec.annotations.get_or_insert_default().labels).extend(labels.added.clone());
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

/// Creates the services: those of each stack in one deployment.
pub async fn create_services(daemon: &Daemon, batch: &Batch) -> Result {
    let mut stacks: BTreeMap<Option<&str>, Vec<ServiceSpec>> = BTreeMap::new();
    for service in &batch.services {
        say(&format!("Creating service {}", service.spec.name()));
        (stacks.entry(service.source.stack()).or_default()).push(service.spec.clone());
    }
    for spec in stacks.remove(&None).unwrap_or_default() {
        let request = CreateServiceRequest { spec: Some(spec) };
        daemon.control().create_service(request).await?;
    }
    for (stack, specs) in stacks {
        let parts = specs.into_iter().map(Part::Service).collect();
        let warnings = send(daemon, stack.unwrap_or_default(), parts, false).await?;
        warnings.iter().for_each(|text| output::warn(text));
    }
    Ok(())
}
