//! Builds a service spec from flags. The caller resolves network names beforehand.

use std::collections::BTreeMap;
use std::path::Path;

use swarm_flag_values as flag_values;
use swarm_flag_values::each;
use swarm_proto::v1::{
    Annotations, ContainerSpec, EndpointSpec, GlobalJob, GlobalMode, PortConfig, PortProtocol,
    ReplicatedJob, ReplicatedMode, Route, ServiceMode, ServiceSpec, TaskSpec, service_mode,
};
use swarm_proto::validate::{CONSTRAINT_KEYS, is_constraint_key};

use super::common::common;
use super::flags::{Create, Update};
use super::{files, host as host_options};

/// Builds the spec of a new service.
pub fn create(flags: &Create) -> Result<ServiceSpec, String> {
    let (image, args) = flags
        .image
        .split_first()
        .ok_or("requires at least 1 argument: the image")?;
    let mode = match flags.mode.as_str() {
        "replicated" => service_mode::Mode::Replicated(ReplicatedMode::default()),
        "global" => service_mode::Mode::Global(GlobalMode {}),
        "replicated-job" => service_mode::Mode::ReplicatedJob(ReplicatedJob::default()),
        "global-job" => service_mode::Mode::GlobalJob(GlobalJob {}),
        // Docker's wording, which omits the job modes.
        other => {
            return Err(format!(
                "Unknown mode: {other}, only replicated and global supported"
            ));
        }
    };
    let mut env = Vec::new();
    for file in &flags.env_file {
        env.extend(flag_values::env_file(file)?);
    }
    env.extend(each(&flags.env, flag_values::env)?);
    let (add, drop) = flag_values::capabilities(&flags.cap_add, &flags.cap_drop);
    let mut ports = Vec::new();
    for text in &flags.publish {
        ports.extend(flag_values::publish(text)?);
    }
    let routes = each(&flags.route, flag_values::route)?;
    let container = ContainerSpec {
        image: image.clone(),
        args: args.to_vec(),
        labels: flag_values::key_values(&flags.container_label)?,
        env: unique_env(env),
        groups: flags.group.clone(),
        mounts: each(&flags.mount, flag_values::mount)?,
        secrets: files::references(&flags.secret, "secret")?,
        configs: files::references(&flags.config, "config")?,
        hosts: each(&flags.host, flag_values::extra_host)?,
        dns_nameservers: flags.dns.clone(),
        dns_search: flags.dns_search.clone(),
        dns_options: flags.dns_option.clone(),
        capability_add: add,
        capability_drop: drop,
        ..ContainerSpec::default()
    };
    let mut spec = ServiceSpec {
        annotations: Some(Annotations {
            name: flags.name.clone().unwrap_or_default(),
            labels: flag_values::key_values(&flags.label)?,
        }),
        task: Some(
            TaskSpec {
                container: Some(container),
                networks: each(&flags.network, flag_values::network)?,
                ..TaskSpec::default()
            }
            .into(),
        ),
        mode: Some(ServiceMode { mode: Some(mode) }),
        endpoint: (!ports.is_empty()).then(|| EndpointSpec {
            ports,
            ..EndpointSpec::default()
        }),
        routes: (!routes.is_empty()).then(|| routes.into()),
        ..ServiceSpec::default()
    };
    let task = spec.task.get_or_insert_default();
    host_options::create(task, flags)?;
    if !flags.constraint.is_empty() || !flags.placement_pref.is_empty() {
        let placement = task.placement.get_or_insert_default();
        placement.constraints.clone_from(&flags.constraint);
        placement.preferences = each(&flags.placement_pref, flag_values::preference)?;
    }
    common(&mut spec, &flags.common)?;
    check_effective(&spec, &flags.constraint, &flags.publish)?;
    Ok(spec)
}

/// Refuses flags that cannot have the intended effect. Managers only warn of them, so that they
/// accept the stack files and requests that Docker accepts.
fn check_effective(
    spec: &ServiceSpec,
    constraints: &[String],
    publish: &[String],
) -> Result<(), String> {
    for text in constraints {
        let key = text.split(['=', '!']).next().unwrap_or_default().trim();
        if text.contains('=') && !is_constraint_key(key) {
            return Err(format!(
                "constraint {text:?} has an unknown key {key:?}: expected {CONSTRAINT_KEYS}"
            ));
        }
    }
    let uses_host = spec.task.iter().any(|task| {
        task.networks.iter().any(|network| network.target == "host")
            || task.host.iter().any(|host| host.network_mode == "host")
    });
    if uses_host && !publish.is_empty() {
        return Err(
            "a service with host networking listens directly on its nodes' ports: remove --publish"
                .to_owned(),
        );
    }
    Ok(())
}

/// Applies the update flags to a spec. The flags must refer to networks by ID, not by name.
pub fn update(old: &ServiceSpec, flags: &Update) -> Result<ServiceSpec, String> {
    let mut spec = old.clone();
    let annotations = spec.annotations.get_or_insert_default();
    change_pairs(&mut annotations.labels, &flags.label_add, &flags.label_rm)?;
    let task = spec.task.get_or_insert_default();
    if flags.force {
        task.force_update += 1;
    }
    let container = task.container.get_or_insert_default();
    change_process(container, flags)?;
    change_name_resolution(container, flags)?;
    change_mounts(container, flags)?;
    change_capabilities(container, flags);
    change_networks(task, flags)?;
    change_placement(task, flags)?;
    host_options::update(task, flags)?;
    change_ports(&mut spec, flags)?;
    change_routes(&mut spec, flags)?;
    common(&mut spec, &flags.common)?;
    check_effective(&spec, &flags.constraint_add, &flags.publish_add)?;
    Ok(spec)
}

fn change_process(container: &mut ContainerSpec, flags: &Update) -> Result<(), String> {
    if let Some(image) = &flags.image {
        container.image.clone_from(image);
    }
    if let Some(args) = &flags.args {
        container.args = flag_values::words(args)?;
    }
    change_pairs(
        &mut container.labels,
        &flags.container_label_add,
        &flags.container_label_rm,
    )?;
    container
        .env
        .retain(|entry| !flags.env_rm.iter().any(|key| key == env_key(entry)));
    container
        .env
        .extend(each(&flags.env_add, flag_values::env)?);
    container.env = unique_env(std::mem::take(&mut container.env));
    change(&mut container.groups, flags.group_add.clone(), |group| {
        flags.group_rm.contains(group)
    });
    Ok(())
}

fn change_name_resolution(container: &mut ContainerSpec, flags: &Update) -> Result<(), String> {
    change(
        &mut container.hosts,
        each(&flags.host_add, flag_values::extra_host)?,
        |line| {
            flags
                .host_rm
                .iter()
                .any(|gone| gone == line || line.split(':').next() == Some(gone))
        },
    );
    change(
        &mut container.dns_nameservers,
        flags.dns_add.clone(),
        |one| flags.dns_rm.contains(one),
    );
    change(
        &mut container.dns_search,
        flags.dns_search_add.clone(),
        |one| flags.dns_search_rm.contains(one),
    );
    change(
        &mut container.dns_options,
        flags.dns_option_add.clone(),
        |one| flags.dns_option_rm.contains(one),
    );
    Ok(())
}

/// Changes the mounts, the secrets and the configs.
fn change_mounts(container: &mut ContainerSpec, flags: &Update) -> Result<(), String> {
    let mounts = each(&flags.mount_add, flag_values::mount)?;
    container.mounts.retain(|mount| {
        let mut targets = flags
            .mount_rm
            .iter()
            .chain(mounts.iter().map(|new| &new.target));
        targets.all(|it| Path::new(it) != Path::new(&mount.target))
    });
    container.mounts.extend(mounts);
    files::change(&mut container.secrets, &flags.secret_add, &flags.secret_rm)?;
    files::change(&mut container.configs, &flags.config_add, &flags.config_rm)?;
    Ok(())
}

fn change_capabilities(container: &mut ContainerSpec, flags: &Update) {
    // Adding a capability cancels an earlier drop, and vice versa.
    let (add, drop) = flag_values::capabilities(&flags.cap_add, &flags.cap_drop);
    // Normalise before comparing: the spec may spell a capability as "CAP_ALL" or "net_admin".
    let lists = |names: &[String], stored: &str| {
        let stored = swarm_proto::capability::parse(stored).unwrap_or(stored);
        names.iter().any(|name| name == stored)
    };
    container.capability_add.retain(|cap| !lists(&drop, cap));
    container.capability_drop.retain(|cap| !lists(&add, cap));
    change(&mut container.capability_add, add, |_| false);
    change(&mut container.capability_drop, drop, |_| false);
}

fn change_networks(task: &mut TaskSpec, flags: &Update) -> Result<(), String> {
    for text in &flags.network_add {
        let attachment = flag_values::network(text)?;
        if task
            .networks
            .iter()
            .any(|old| old.target == attachment.target)
            && !flags.network_rm.contains(&attachment.target)
        {
            return Err(format!("service is already attached to network {text}"));
        }
    }
    task.networks
        .retain(|old| !flags.network_rm.contains(&old.target));
    if let Some(host) = &mut task.host
        && flags.network_rm.contains(&host.network_mode)
    {
        host.network_mode.clear();
    }
    task.networks
        .extend(each(&flags.network_add, flag_values::network)?);
    Ok(())
}

fn change_placement(task: &mut TaskSpec, flags: &Update) -> Result<(), String> {
    let preferences = each(&flags.placement_pref_add, flag_values::preference)?;
    let gone = each(&flags.placement_pref_rm, flag_values::preference)?;
    if flags.constraint_add.is_empty()
        && flags.constraint_rm.is_empty()
        && preferences.is_empty()
        && gone.is_empty()
    {
        return Ok(());
    }
    let plain = |constraint: &str| constraint.replace(' ', "");
    let placement = task.placement.get_or_insert_default();
    change(
        &mut placement.constraints,
        flags.constraint_add.clone(),
        |old| {
            flags
                .constraint_rm
                .iter()
                .any(|gone| plain(gone) == plain(old))
        },
    );
    placement.preferences.retain(|old| !gone.contains(old));
    placement.preferences.extend(preferences);
    Ok(())
}

fn change_routes(spec: &mut ServiceSpec, flags: &Update) -> Result<(), String> {
    if flags.route_add.is_empty() && flags.route_rm.is_empty() {
        return Ok(());
    }
    let routes = &mut spec.routes.get_or_insert_default().routes;
    for text in &flags.route_rm {
        let gone = flag_values::route(text).unwrap_or_else(|_| Route::at(text));
        if !routes.iter().any(|old| old.has_address_of(&gone)) {
            let address = gone.address();
            return Err(format!(
                "the service has no route {address}: `swarm service ls` shows its routes"
            ));
        }
        routes.retain(|old| !old.has_address_of(&gone));
    }
    let mut added = std::collections::BTreeSet::new();
    for new in each(&flags.route_add, flag_values::route)? {
        if let Some(address) = added.replace(new.address()).filter(|_| {
            routes
                .iter()
                .any(|it| it.has_address_of(&new) && it.has_access_rules())
        }) {
            return Err(format!(
                "--route-add names {address} twice, and would drop its access rules: give all its options in one value"
            ));
        }
        match routes.iter_mut().find(|old| old.has_address_of(&new)) {
            Some(old) => *old = new,
            None => routes.push(new),
        }
    }
    Ok(())
}

fn change_ports(spec: &mut ServiceSpec, flags: &Update) -> Result<(), String> {
    if flags.publish_add.is_empty() && flags.publish_rm.is_empty() {
        return Ok(());
    }
    let mut new = Vec::new();
    for text in &flags.publish_add {
        new.extend(flag_values::publish(text)?);
    }
    let endpoint = spec.endpoint.get_or_insert_default();
    for text in &flags.publish_rm {
        let gone = removed(text)?;
        endpoint.ports.retain(|old| !gone.is(old));
    }
    // Several published ports may map to one target port.
    for port in new {
        if !endpoint.ports.iter().any(|old| old.as_requested() == port) {
            endpoint.ports.push(port);
        }
    }
    Ok(())
}

/// The value of `--publish-rm`: a target port and, optionally, a published port.
struct Removed {
    protocol: PortProtocol,
    target: u32,
    published: Option<u32>,
}

impl Removed {
    fn is(&self, port: &PortConfig) -> bool {
        (port.target_port, port.protocol()) == (self.target, self.protocol)
            && self
                .published
                .is_none_or(|published| published == port.published_port)
    }
}

/// Parses `--publish-rm`: "80", "80/udp", or the long syntax of `--publish-add`.
fn removed(text: &str) -> Result<Removed, String> {
    if text.contains('=') {
        let port = flag_values::publish(text)?;
        let port = port
            .first()
            .ok_or_else(|| format!("invalid port {text:?}"))?;
        return Ok(Removed {
            protocol: port.protocol(),
            target: port.target_port,
            published: Some(port.published_port).filter(|published| *published != 0),
        });
    }
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = flag_values::protocol(protocol)?;
    let port: u16 =
        port.parse().ok().filter(|port| *port > 0).ok_or_else(|| {
            format!("invalid port {text:?}: must be a target port from 1 to 65535")
        })?;
    Ok(Removed {
        protocol,
        target: port.into(),
        published: None,
    })
}

fn change_pairs(
    map: &mut BTreeMap<String, String>,
    add: &[String],
    remove: &[String],
) -> Result<(), String> {
    map.retain(|key, _| !remove.contains(key));
    map.extend(flag_values::key_values(add)?);
    Ok(())
}

/// Removes the items that match `gone`, then appends the items of `add` that are not yet present.
fn change(list: &mut Vec<String>, add: Vec<String>, gone: impl Fn(&String) -> bool) {
    list.retain(|one| !gone(one));
    for one in add {
        if !list.contains(&one) {
            list.push(one);
        }
    }
}

fn env_key(entry: &str) -> &str {
    entry.split('=').next().unwrap_or(entry)
}

/// Removes duplicate variables, keeping the last value at the position of the first.
fn unique_env(env: Vec<String>) -> Vec<String> {
    let mut unique: Vec<String> = Vec::with_capacity(env.len());
    for entry in env {
        match unique
            .iter_mut()
            .find(|old| env_key(old) == env_key(&entry))
        {
            Some(old) => *old = entry,
            None => unique.push(entry),
        }
    }
    unique
}

#[cfg(test)]
mod tests;
