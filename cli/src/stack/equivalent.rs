//! Keeps a service that `docker stack deploy` created from being replaced by the same file. Pure.
//!
//! The two programs order lists differently and fill in different defaults, and the managers
//! replace a service's tasks for any such difference.

use ipnet::IpNet;
use swarm_proto::defaults::{PUBLISHED_FIRST, PUBLISHED_LAST};
use swarm_proto::v1::{
    ContainerSpec, LogDriver, Mount, Network, NetworkAttachmentConfig, NetworkSpec, PortConfig,
    PublishMode, ServiceSpec, TaskSpec,
};
use swarm_proto::volume_record::is_built_in;

use super::SLOT_NODES;

/// Gives `new` each field of the deployed spec `old` that has the same meaning, and what
/// `swarm import` has added to it. `networks` are those of the cluster.
pub fn keep(old: &ServiceSpec, new: &mut ServiceSpec, networks: &[Network]) {
    if let (Some(old), Some(new)) = (&old.task, &mut new.task) {
        keep_in_task(old, new, networks);
    }
    // A slot that has not started yet has only this label to find its data.
    if let (Some(old), Some(new)) = (&old.annotations, &mut new.annotations)
        && let Some(nodes) = old.labels.get(SLOT_NODES)
    {
        (new.labels.entry(SLOT_NODES.to_owned())).or_insert_with(|| nodes.clone());
    }
    if let (Some(old), Some(new)) = (&old.endpoint, &mut new.endpoint) {
        keep_port_numbers(&old.ports, &mut new.ports);
    }
}

/// Spells the gateways of a network as the existing one does. Docker does not tell an import whether
/// a default gateway was stated, and the managers refuse to change a network's subnets.
pub fn keep_gateways(new: &mut NetworkSpec, networks: &[Network]) {
    let existing = networks.iter().find(|network| network.name() == new.name());
    let ipam = existing.and_then(|network| network.spec.as_ref()?.ipam.as_ref());
    for pool in new.ipam.iter_mut().flat_map(|ipam| &mut ipam.configs) {
        let mut old = ipam.iter().flat_map(|ipam| &ipam.configs);
        if let Some(old) = old.find(|old| old.subnet == pool.subnet)
            && let Ok(subnet) = pool.subnet.parse::<IpNet>()
        {
            let default = subnet.hosts().find(|address| *address != subnet.network());
            keep_if(&old.gateway, &mut pool.gateway, |text| {
                match text.is_empty() {
                    true => default,
                    false => text.parse().ok(),
                }
            });
        }
    }
}

/// Replaces `new` with `old` if both have the same `meaning`.
fn keep_if<T: Clone, M: PartialEq>(old: &T, new: &mut T, meaning: impl Fn(T) -> M) {
    if meaning(old.clone()) == meaning(new.clone()) {
        new.clone_from(old);
    }
}

/// Sorts by `key`. Items with the same key keep their order, which decides their precedence.
fn sorted<T>(mut items: Vec<T>, key: impl Fn(&T) -> &str) -> Vec<T> {
    items.sort_by(|a, b| key(a).cmp(key(b)));
    items
}

fn keep_in_task(old: &TaskSpec, new: &mut TaskSpec, networks: &[Network]) {
    keep_if(&old.networks, &mut new.networks, |attachments| {
        let named = (attachments.into_iter()).map(|one| attachment(one, networks));
        sorted(named.collect(), |one| &one.target)
    });
    keep_if(&old.log_driver, &mut new.log_driver, |driver| {
        driver.map(effective)
    });
    keep_if(&old.host, &mut new.host, |host| {
        let mut host = host.unwrap_or_default();
        host.ulimits = sorted(host.ulimits, |limit| &limit.name);
        host
    });
    if let (Some(old), Some(new)) = (&old.container, &mut new.container) {
        keep_in_container(old, new);
    }
}

fn keep_in_container(old: &ContainerSpec, new: &mut ContainerSpec) {
    let by_name = |separator: char| {
        move |lines: Vec<String>| sorted(lines, |line| line.split(separator).next().unwrap_or(line))
    };
    keep_if(&old.env, &mut new.env, by_name('='));
    keep_if(&old.hosts, &mut new.hosts, by_name(':'));
    keep_if(&old.mounts, &mut new.mounts, |mut mounts: Vec<Mount>| {
        for mount in (mounts.iter_mut()).filter(|mount| is_built_in(&mount.volume_driver)) {
            mount.volume_driver.clear();
        }
        sorted(mounts, |mount| &mount.target)
    });
}

/// Returns the attachment with its network's name instead of an ID, and with sorted aliases.
fn attachment(mut one: NetworkAttachmentConfig, networks: &[Network]) -> NetworkAttachmentConfig {
    if let Some(network) = networks.iter().find(|network| network.id == one.target) {
        network.name().clone_into(&mut one.target);
    }
    one.aliases.sort();
    one.aliases.dedup();
    one
}

/// Returns the driver with its full name, and without the options that have no effect.
fn effective(driver: LogDriver) -> LogDriver {
    let mut options = driver.options.clone();
    options.retain(|option, _| driver.has_effect(option));
    LogDriver {
        name: driver.driver().to_owned(),
        options,
    }
}

/// Gives each ingress port without a number the dynamic number that an import has made fixed.
fn keep_port_numbers(old: &[PortConfig], new: &mut [PortConfig]) {
    let key = |port: &PortConfig| (port.protocol, port.target_port, port.publish_mode);
    for port in old {
        let number = port.published_port;
        let is_dynamic = port.publish_mode() == PublishMode::Ingress
            && (PUBLISHED_FIRST..=PUBLISHED_LAST).contains(&number);
        if is_dynamic
            && new.iter().all(|other| other.published_port != number)
            && let Some(open) =
                (new.iter_mut()).find(|it| it.published_port == 0 && key(it) == key(port))
        {
            open.published_port = number;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use swarm_docker_api::swarm::service_spec::from_request;

    use super::*;

    fn spec(env: Value, aliases: Value, driver: &str, port: u32) -> ServiceSpec {
        let mount = json!({"Type": "volume", "Source": "v", "Target": "/v",
            "VolumeOptions": {"DriverConfig": {"Name": driver}}});
        let spec = json!({
            "TaskTemplate": {
                "ContainerSpec": {"Env": env, "Mounts": [mount]},
                "Networks": [{"Target": "back", "Aliases": aliases}],
            },
            "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": port}]},
        });
        ServiceSpec {
            docker_extra: Default::default(),
            ..from_request(spec).unwrap()
        }
    }

    #[test]
    fn order_defaults_and_the_additions_of_an_import_are_no_change() {
        let mut old = spec(json!(["A1=x", "A=y"]), json!(["sql", "db"]), "local", 30007);
        let labels = &mut old.annotations.get_or_insert_default().labels;
        labels.insert(SLOT_NODES.to_owned(), "1=n2".to_owned());
        let mut new = spec(json!(["A=y", "A1=x"]), json!(["db", "sql"]), "", 0);
        keep(&old, &mut new, &[]);
        assert_eq!(new, old);
    }

    #[test]
    fn a_default_gateway_equals_an_omitted_one() {
        let network = |gateway: &str| {
            let mut spec = NetworkSpec::default();
            let pools = &mut spec.ipam.get_or_insert_default().configs;
            pools.push(Default::default());
            (pools[0].subnet, pools[0].gateway) = ("10.7.0.0/24".into(), gateway.into());
            spec
        };
        let existing = [Network {
            spec: Some(network("10.7.0.1")),
            ..Network::default()
        }];
        for (written, sent) in [("", "10.7.0.1"), ("10.7.0.9", "10.7.0.9")] {
            let mut new = network(written);
            keep_gateways(&mut new, &existing);
            assert_eq!(new, network(sent));
        }
    }

    #[test]
    fn real_changes_are_kept() {
        let old = spec(json!(["A=1", "A=2"]), json!(["db"]), "local", 8080);
        let wanted = spec(json!(["A=2", "A=1"]), json!(["db", "sql"]), "nfs", 0);
        let mut new = wanted.clone();
        keep(&old, &mut new, &[]);
        assert_eq!(new, wanted);
    }
}
