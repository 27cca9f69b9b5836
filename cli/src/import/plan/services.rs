//! Converts a Docker service's spec, and replaces what refers to the Docker Swarm.

use std::path::Path;

use serde_json::Value;
use swarm_docker_api::common::read;
use swarm_docker_api::swarm::endpoint::PortConfig;
use swarm_docker_api::swarm::service_spec::from_request;
use swarm_proto::v1::{self, MountType, NodeRole, PublishMode, ServiceSpec};

use crate::import::batch::{Batch, Service};
use crate::import::hosts::Host;
use crate::import::mounts;
use crate::import::snapshot::Snapshot;
use crate::import::source::{Phase, Source};

/// The paths of Docker's socket, as stack files write them.
const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

pub fn add(snapshot: &Snapshot, source: &Source, batch: &mut Batch) {
    let name = source.name();
    let mut request = with_network_names(snapshot, source.spec.clone());
    // Services have this option, but the Docker API cannot set it.
    let open_stdin = request.pointer_mut("/TaskTemplate/ContainerSpec/OpenStdin");
    let open_stdin = open_stdin.is_some_and(|value| value.take() == true);
    let mut spec = match from_request(request) {
        Ok(spec) => spec,
        Err(error) => return batch.refuse(format!("service {name}: {error}")),
    };
    let task = spec.task.get_or_insert_default();
    if open_stdin {
        task.host.get_or_insert_default().open_stdin = true;
    }
    let container = task.container.get_or_insert_default();
    for file in container.secrets.iter_mut().chain(&mut container.configs) {
        file.id.clone_from(&file.name);
    }
    for constraint in task.placement.iter_mut().flat_map(|it| &mut it.constraints) {
        let written = constraint.clone();
        translate(snapshot, source, constraint, batch);
        if *constraint != written && source.stack().is_some() {
            batch.warn(format!(
                "service {name}: the constraint {written} becomes {constraint}; change it in the Compose file too"
            ));
        }
    }
    drop_closed_ports(snapshot, source, &mut spec, batch);
    keep_port_numbers(source, &mut spec);
    check_ports(snapshot, &spec, batch);
    warn_about_mounts(source, batch);
    batch.warnings.extend(mounts::way_back_warning(source));
    if source.phase == Phase::Finished && !source.is_job() && !source.ports.is_null() {
        batch.warn(format!(
            "service {name} is stopped in Docker to free its ports, so going back runs it there again"
        ));
    }
    if source.is_down {
        let ended = if source.gives_up() {
            "; those that have ended start again here"
        } else {
            ""
        };
        batch.warn(format!(
            "service {name} has tasks that do not run in Docker, so the import does not wait for it{ended}"
        ));
    }
    let source = source.clone();
    batch.services.push(Service {
        source,
        spec,
        volume_nodes: Default::default(),
    });
}

fn with_network_names(snapshot: &Snapshot, mut spec: Value) -> Value {
    for list in ["/TaskTemplate/Networks", "/Networks"] {
        let attachments = spec.pointer_mut(list).and_then(Value::as_array_mut);
        for target in attachments
            .into_iter()
            .flatten()
            .filter_map(|it| it.get_mut("Target"))
        {
            if let Some(network) = target.as_str().and_then(|id| snapshot.network(id)) {
                *target = network["Name"].clone();
            }
        }
    }
    spec
}

/// Makes a constraint select the same hosts here as in Docker, or reports that it does not.
fn translate(snapshot: &Snapshot, source: &Source, constraint: &mut String, batch: &mut Batch) {
    let operator = if constraint.contains("==") {
        "=="
    } else {
        "!="
    };
    let Some((key, value)) = constraint.split_once(operator) else {
        return;
    };
    let (name, key, value) = (source.name(), key.trim(), value.trim());
    let mut hosts = snapshot.hosts.iter().filter(|host| host.is_matched());
    match key.to_ascii_lowercase().as_str() {
        "node.id" => match hosts.find(|host| host.docker.id.eq_ignore_ascii_case(value)) {
            Some(host) => *constraint = format!("{key}{operator}{}", host.node.id),
            None if operator == "==" => batch.refuse(format!(
                "service {name}: no node here matches the one in its constraint {constraint}: join that host, or use --map"
            )),
            None => {}
        },
        "node.hostname" => {
            let host = hosts.find(|host| host.docker.hostname().eq_ignore_ascii_case(value));
            if let Some(host) = host.filter(|it| !it.node.hostname().eq_ignore_ascii_case(value)) {
                *constraint = format!("{key}{operator}{}", host.node.hostname());
            }
        }
        _ => {
            for host in hosts {
                let Some(remedy) = difference(host, key) else {
                    continue;
                };
                let text = format!("service {name} has the constraint {constraint}, but {remedy}");
                if source.has_slot_on(&host.docker.id) && mounts::has_host_data(source) {
                    batch.refuse(text)
                } else {
                    batch.warn(text)
                }
            }
        }
    }
}

/// Describes how the property `key` of a host differs between the two systems, with the remedy.
fn difference(host: &Host, key: &str) -> Option<String> {
    let node = host.node.hostname();
    if key.eq_ignore_ascii_case("node.role") {
        let role = &host.docker.spec.role;
        let verb = if role == "manager" {
            "promote"
        } else {
            "demote"
        };
        return ((role == "manager") != (host.node.role() == NodeRole::Manager))
            .then(|| format!("{node} is a {role} only in Docker: run `swarm node {verb} {node}`"));
    }
    let (theirs, ours, remedy) = if let Some(label) = key.strip_prefix("engine.labels.") {
        let theirs = host.docker.description["Engine"]["Labels"][label].as_str();
        let ours = host.node.description.as_ref()?.engine_labels.get(label);
        (theirs?, ours, "in the settings of its swarmd")
    } else {
        let label = key.strip_prefix("node.labels.")?;
        let ours = host.node.labels().get(label)?;
        (
            host.docker.spec.labels.get(label)?.as_str(),
            Some(ours),
            "with `swarm node update`",
        )
    };
    ours.is_none_or(|ours| ours != theirs)
        .then(|| format!("that label is {theirs:?} on {node} only in Docker: set it {remedy}"))
}

/// Removes the host-mode ports of a service that has only internal networks. Docker ignores them,
/// while a task here would not start.
fn drop_closed_ports(
    snapshot: &Snapshot,
    source: &Source,
    spec: &mut ServiceSpec,
    batch: &mut Batch,
) {
    let is_internal = |id| {
        snapshot
            .network(id)
            .is_some_and(|it| it["Internal"] == true)
    };
    let is_closed = source.networks().next().is_some() && source.networks().all(is_internal);
    let Some(endpoint) = spec
        .endpoint
        .as_mut()
        .filter(|it| is_closed && !it.ports.is_empty())
    else {
        return;
    };
    if endpoint
        .ports
        .iter()
        .all(|port| port.publish_mode() == PublishMode::Host)
    {
        endpoint.ports.clear();
        batch.warn(format!(
            "service {} has only internal networks, so Docker does not open its ports, and they do not come; remove them from its Compose file too",
            source.name()
        ));
    }
}

/// Gives each port that Docker has assigned dynamically that number.
fn keep_port_numbers(source: &Source, spec: &mut ServiceSpec) {
    let ports = spec.endpoint.iter_mut().flat_map(|it| &mut it.ports);
    let (fixed, dynamic): (Vec<_>, Vec<_>) = ports.partition(|port| port.published_port != 0);
    let assigned: Vec<PortConfig> = read(source.ports.clone()).unwrap_or_default();
    let mut assigned: Vec<v1::PortConfig> = assigned
        .into_iter()
        .filter_map(|port| port.try_into().ok())
        .collect();
    assigned.retain(|port| !fixed.iter().any(|fixed| is_same_port(fixed, port)));
    for port in dynamic {
        let key = |port: &v1::PortConfig| (port.protocol, port.target_port, port.publish_mode);
        if let Some(index) = assigned.iter().position(|other| key(other) == key(port)) {
            port.published_port = assigned.remove(index).published_port;
        }
    }
}

fn is_same_port(a: &v1::PortConfig, b: &v1::PortConfig) -> bool {
    (a.protocol, a.published_port) == (b.protocol, b.published_port)
}

/// Finds the conflicts that the managers' dry run misses, because it omits the ports that are in
/// use on a host.
fn check_ports(snapshot: &Snapshot, spec: &ServiceSpec, batch: &mut Batch) {
    let ports = spec.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    for port in
        ports.filter(|it| it.publish_mode() == PublishMode::Ingress && it.published_port != 0)
    {
        let services = snapshot.here.services.iter().filter(|other| {
            let mut published = other.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
            published.any(|other| is_same_port(other, port))
        });
        let programs = snapshot.here.nodes.iter().filter_map(|node| {
            let taken = node.program_at(port)?;
            let is_docker = taken.program.is_empty() || taken.program.starts_with("docker");
            (!is_docker).then(|| format!("{} on {}", taken.program, node.hostname()))
        });
        for holder in services
            .map(|other| format!("service {}", other.name()))
            .chain(programs)
        {
            let (name, number) = (spec.name(), port.published_port);
            batch.refuse(format!(
                "service {name}: port {number} is in use by {holder}: free it first"
            ));
        }
    }
}

fn warn_about_mounts(source: &Source, batch: &mut Batch) {
    let name = source.name();
    let constraints = source.spec["TaskTemplate"]["Placement"]["Constraints"].as_array();
    let constraints = constraints.into_iter().flatten().filter_map(Value::as_str);
    let mut keys = constraints.filter_map(|text| Some(text.split_once("==")?.0.trim()));
    let is_placed =
        source.is_global() || keys.any(|key| ["node.id", "node.hostname"].contains(&key));
    for mount in mounts::all(source) {
        let (from, to) = (&mount.source, &mount.target);
        batch.warn(match mount.r#type() {
            MountType::Bind if DOCKER_SOCKETS.contains(&from.as_str()) => format!(
                "service {name} binds {from}, which is Docker's socket while Docker is installed; the setting docker-socket = \"tasks\" gives it ours"
            ),
            MountType::Bind if Path::new(from).starts_with("/var/lib/docker") => format!(
                "service {name} binds {from}, which has none of this cluster's containers and volumes"
            ),
            MountType::Bind if !mount.read_only && !is_placed => format!(
                "service {name} writes to the host's {from} and no constraint names its node, so a task starts without those files while its node takes no tasks"
            ),
            MountType::Volume if !from.is_empty() && mounts::is_per_task(&mount) => format!(
                "service {name}: each task has a new volume at {to}, so the data there does not come"
            ),
            _ => continue,
        });
    }
}
