//! Plans the node labels, networks, configs and secrets of a batch.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde_json::Value;
use swarm_docker_api::common::{ConvertError, is_unset, read};
use swarm_docker_api::swarm::network::CreateNetwork;
use swarm_proto::v1::{ContainerSpec, FileReference, FileSpec, IpamPool, NetworkSpec};
use swarm_proto::validate::network_option;

use crate::import::batch::{Batch, NodeLabels};
use crate::import::model::{BUILT_IN, File};
use crate::import::selection::Group;
use crate::import::snapshot::Snapshot;
use crate::stack::NAMESPACE;

/// The driver option in which Docker reports a network's VNIs.
const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

type AddFile = fn(&Snapshot, &File, &mut Batch) -> Result<(), String>;

pub fn add(snapshot: &Snapshot, group: &Group, batch: &mut Batch) {
    add_labels(snapshot, batch);
    if !batch.services.is_empty() {
        warn_about_availability(snapshot, batch);
    }
    let specs: String = snapshot
        .services
        .iter()
        .map(|it| it.spec.to_string())
        .collect();
    // Whether an object that no service of the batch uses comes with it.
    let belongs = |id: &str, stack: Option<&str>| match stack {
        Some(name) if snapshot.services.iter().any(|it| it.stack() == stack) => {
            group.stacks.contains(name)
        }
        _ => group.takes_unused && !specs.contains(id),
    };
    let attached = batch.services.iter().flat_map(|it| it.source.networks());
    let attached: Vec<&Value> = attached.filter_map(|id| snapshot.network(id)).collect();
    for network in &snapshot.networks {
        let is_needed = attached.contains(&network);
        let (id, name) = (text(&network["Id"]), text(&network["Name"]));
        let is_own = network["Scope"] == "swarm" && network["Ingress"] != true;
        let stack = network["Labels"][NAMESPACE].as_str();
        if is_own && !BUILT_IN.contains(&name) && (is_needed || belongs(id, stack)) {
            let added = add_network(snapshot, network, batch);
            report(added, is_needed, batch);
            warn_if_shared(snapshot, group, network, batch);
        }
    }
    // Networks with a subnet of their own go first, so that no other is given that subnet.
    batch
        .networks
        .sort_by_key(|spec| spec.ipam.iter().all(|ipam| ipam.configs.is_empty()));
    let secrets = referenced(batch, |container| &container.secrets);
    let configs = referenced(batch, |container| &container.configs);
    let kinds: [(_, _, AddFile); 2] = [
        (&snapshot.secrets, secrets, add_secret),
        (&snapshot.configs, configs, add_config),
    ];
    for (files, needed, add_file) in kinds {
        for file in files {
            let is_needed = needed.contains(&file.spec.name);
            if is_needed
                || belongs(
                    &file.id,
                    file.spec.labels.get(NAMESPACE).map(String::as_str),
                )
            {
                let added = add_file(snapshot, file, batch);
                report(added, is_needed, batch);
            }
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Records why an object cannot come. That prevents the import only if a service needs it.
fn report(added: Result<(), String>, is_needed: bool, batch: &mut Batch) {
    match added {
        Ok(()) => {}
        Err(why) if is_needed => batch.refuse(why),
        Err(why) => batch.warn(why),
    }
}

fn referenced(batch: &Batch, of: fn(&ContainerSpec) -> &Vec<FileReference>) -> BTreeSet<String> {
    let tasks = batch.services.iter().flat_map(|service| &service.spec.task);
    let files = tasks.flat_map(|task| &task.container).flat_map(of);
    files.map(|file| file.name.clone()).collect()
}

/// Adds Docker's node labels to ours. A label that has a value here keeps it.
fn add_labels(snapshot: &Snapshot, batch: &mut Batch) {
    for host in snapshot.hosts.iter().filter(|host| host.is_matched()) {
        let mut added = BTreeMap::new();
        for (key, value) in &host.docker.spec.labels {
            match host.node.labels().get(key) {
                None => drop(added.insert(key.clone(), value.clone())),
                Some(ours) if ours == value => {}
                Some(ours) => batch.warn(format!(
                    "node {} keeps its label {key}={ours}; in Docker it is {value}",
                    host.place.hostname
                )),
            }
        }
        let place = host.place.clone();
        batch
            .labels
            .extend((!added.is_empty()).then_some(NodeLabels { place, added }));
    }
}

fn warn_about_availability(snapshot: &Snapshot, batch: &mut Batch) {
    for host in snapshot.hosts.iter().filter(|host| host.takes_tasks_here()) {
        let (node, availability) = (&host.place.hostname, &host.docker.spec.availability);
        if matches!(availability.as_str(), "pause" | "drain") {
            batch.warn(format!(
                "node {node} takes new tasks here, but not in Docker; to keep them off it, run `swarm node update --availability {availability} {node}`"
            ));
        }
    }
}

fn add_network(snapshot: &Snapshot, network: &Value, batch: &mut Batch) -> Result<(), String> {
    let name = text(&network["Name"]);
    if snapshot.here.networks.iter().any(|it| it.name() == name) {
        batch.skip("network", name);
        return Ok(());
    }
    let mut spec = network_spec(network).map_err(|error| {
        format!("network {name}: {error}; create it here with `swarm network create`")
    })?;
    let pools = &mut spec.ipam.get_or_insert_default().configs;
    pools.retain_mut(|pool| keep_pool(snapshot, network, pool, batch));
    batch.networks.push(spec);
    Ok(())
}

/// Returns the network without the VNIs that Docker has allocated.
fn network_spec(network: &Value) -> Result<NetworkSpec, ConvertError> {
    let mut request: CreateNetwork = read(network.clone())?;
    request.options.remove(VNI_OPTION);
    for (name, value) in &request.options {
        network_option::of_cluster_network(name, value)
            .map_err(|error| ConvertError::Invalid(error.to_string()))?;
    }
    // Docker Swarm has no networks without IPv4, whatever this field says.
    request.enable_ipv4 = None;
    request.into_spec("swarm")
}

/// Whether the network keeps a subnet. It does unless that is taken here, and is not known to be one
/// that its user has stated.
fn keep_pool(snapshot: &Snapshot, network: &Value, pool: &mut IpamPool, batch: &mut Batch) -> bool {
    // Only a task shows the network's spec.
    let attachments = snapshot
        .tasks
        .iter()
        .flat_map(|it| &it.networks_attachments);
    let mut networks = attachments.map(|attachment| &attachment["Network"]);
    let spec = networks.find(|other| other["ID"] == network["Id"]);
    let given = spec.and_then(|it| it["Spec"]["IPAMOptions"]["Configs"].as_array());
    let given = given
        .into_iter()
        .flatten()
        .find(|it| it["Subnet"] == pool.subnet.as_str());
    if let Some(given) = given {
        text(&given["Gateway"]).clone_into(&mut pool.gateway);
        return true;
    }
    let overlaps = |other: IpNet| {
        let subnet = pool.subnet.parse::<IpNet>();
        subnet.is_ok_and(|subnet| subnet.contains(&other) || other.contains(&subnet))
    };
    let mut ours = snapshot.here.networks.iter();
    let Some(holder) = ours.find(|it| it.cidrs().any(overlaps)) else {
        return true;
    };
    batch.warn(format!(
        "network {} gets a new subnet, because network {} overlaps {} here",
        text(&network["Name"]),
        holder.name(),
        pool.subnet
    ));
    false
}

fn warn_if_shared(snapshot: &Snapshot, group: &Group, network: &Value, batch: &mut Batch) {
    let staying = snapshot.services.iter().filter(|source| {
        !group.services.contains(source.name())
            && source.may_run()
            && source.networks().any(|id| network["Id"] == id)
    });
    let mut staying: Vec<String> = staying.map(|source| source.name().to_owned()).collect();
    let name = text(&network["Name"]);
    for host in &snapshot.hosts {
        let attached = host
            .containers
            .iter()
            .filter(|it| it.service().is_none() && it.network_settings.networks.contains_key(name));
        let node = host.docker.hostname();
        staying.extend(attached.map(|it| format!("container {} on {node}", it.name())));
    }
    if !staying.is_empty() {
        batch.warn(format!(
            "network {name} is shared with what is still in Docker ({}); the two sides cannot reach each other over it",
            staying.join(", ")
        ));
    }
}

fn add_secret(snapshot: &Snapshot, secret: &File, batch: &mut Batch) -> Result<(), String> {
    let name = &secret.spec.name;
    if let Some(ours) = snapshot.here.secrets.iter().find(|it| it.name() == name) {
        let ours = ours.meta.as_ref().and_then(|meta| meta.updated_at);
        let theirs = secret.created_at.parse::<prost_types::Timestamp>().ok();
        match ours.zip(theirs) {
            Some((ours, theirs)) if ours.seconds < theirs.seconds => batch.warn(format!(
                "secret {name} is older here than in Docker, and is kept; to get Docker's, first run `swarm secret rm {name}`"
            )),
            _ => batch.skip("secret", name),
        }
    } else if !is_unset(&secret.spec.driver) {
        return Err(format!(
            "secret {name} comes from a driver, which may give each task another value: create it here with `swarm secret create`"
        ));
    } else if secret
        .spec
        .templating
        .as_ref()
        .is_some_and(|it| !it.name.is_empty())
    {
        return Err(format!(
            "secret {name} is a template, and Docker reveals only its result: create it here with `swarm secret create --template-driver golang`"
        ));
    } else {
        let spec = FileSpec::try_from(secret.spec.clone());
        let spec = spec.map_err(|error| format!("secret {name}: {error}"))?;
        batch.secrets.push((secret.id.clone(), spec));
    }
    Ok(())
}

fn add_config(snapshot: &Snapshot, config: &File, batch: &mut Batch) -> Result<(), String> {
    let name = &config.spec.name;
    let spec = FileSpec::try_from(config.spec.clone());
    let spec = spec.map_err(|error| format!("config {name}: {error}"))?;
    let mut ours = snapshot.here.configs.iter().flat_map(|config| &config.spec);
    match ours.find(|ours| ours.name() == name) {
        None => batch.configs.push(spec),
        Some(ours) if ours.data == spec.data => batch.skip("config", name),
        Some(_) => batch.warn(format!(
            "config {name} exists here with other data than in Docker, and is kept; to get Docker's, first run `swarm config rm {name}`"
        )),
    }
    Ok(())
}
