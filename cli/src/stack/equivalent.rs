//! Keeps what an import or `docker stack deploy` has stored for a stack and its file does not say,
//! so that deploying the same file changes nothing. Pure.

use ipnet::IpNet;
use swarm_proto::defaults::{PUBLISHED_FIRST, PUBLISHED_LAST};
use swarm_proto::hidden;
use swarm_proto::v1::{
    LogDriver, Network, NetworkSpec, PortConfig, PublishMode, PullPolicy, ServiceSpec, TaskSpec,
};

use super::{IMAGE, SLOT_NODES};

/// Gives `new`, whose image is already pinned, what `swarm import` has added to the deployed spec
/// `old`. The managers keep the spelling of the parts that have the same meaning.
pub fn keep(old: &ServiceSpec, new: &mut ServiceSpec) {
    let is_from_docker = !old.docker_extra.is_empty();
    if is_from_docker {
        keep_pin(old, new);
    }
    if let (Some(old), Some(new)) = (&old.task, &mut new.task) {
        // The managers may have hidden the values of the options from this user.
        if hidden::placeholders(old).is_empty() {
            keep_if(&old.log_driver, &mut new.log_driver, |driver| {
                driver.map(effective)
            });
        }
        if is_from_docker {
            keep_image_details(old, new);
        }
    }
    // A slot that has not started yet has only this label to find its data.
    if let (Some(old), Some(new)) = (&old.annotations, &mut new.annotations)
        && let Some(nodes) = old.labels.get(SLOT_NODES)
    {
        new.labels
            .entry(SLOT_NODES.to_owned())
            .or_insert_with(|| nodes.clone());
    }
    if let (Some(old), Some(new)) = (&old.endpoint, &mut new.endpoint) {
        keep_port_numbers(&old.ports, &mut new.ports);
    }
}

/// Keeps the exact image that the service has, if its file names the same one as before, and neither
/// a registry nor the cluster has resolved that name.
fn keep_pin(old: &ServiceSpec, new: &mut ServiceSpec) {
    let written = |spec: &ServiceSpec| spec.annotations.as_ref()?.labels.get(IMAGE).cloned();
    let is_same = written(old).is_some() && written(old) == written(new);
    let after = new.task.as_mut().and_then(|task| task.container.as_mut());
    if let (Some(before), Some(after)) = (old.container(), after)
        && is_same
        && before.image.contains('@')
        && !after.image.contains('@')
        && after.pull_policy() != PullPolicy::Never
    {
        after.image.clone_from(&before.image);
    }
}

/// Keeps Docker's list of the platforms of an unchanged image, or the pull policy with which an
/// import has marked it as copied.
fn keep_image_details(old: &TaskSpec, new: &mut TaskSpec) {
    let containers = old.container.as_ref().zip(new.container.as_mut());
    let Some((before, after)) = containers.filter(|(old, new)| old.image == new.image) else {
        return;
    };
    let is_copied = before.pull_policy() == PullPolicy::Missing
        && (before.image_in_cluster || !before.image.contains('@'));
    if is_copied && after.pull_policy() == PullPolicy::Unspecified {
        after.pull_policy = before.pull_policy;
    }
    if let Some(placement) = &old.placement {
        new.placement
            .get_or_insert_default()
            .platforms
            .clone_from(&placement.platforms);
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
                if text.is_empty() {
                    default
                } else {
                    text.parse().ok()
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
            && let Some(open) = new
                .iter_mut()
                .find(|it| it.published_port == 0 && key(it) == key(port))
        {
            open.published_port = number;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use swarm_docker_api::swarm::service_spec::from_request;
    use swarm_proto::difference::keep_spelling;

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
        keep(&old, &mut new);
        keep_spelling(&old, &mut new, &Vec::new());
        assert_eq!(new, old);
    }

    #[test]
    fn a_copied_image_keeps_its_pull_policy_until_it_changes() {
        let with = |image: &str, policy| {
            let mut spec = ServiceSpec::default();
            let container = spec
                .task
                .get_or_insert_default()
                .container
                .get_or_insert_default();
            container.image = image.to_owned();
            container.set_pull_policy(policy);
            spec
        };
        let mut old = with("own:1", PullPolicy::Missing);
        old.docker_extra = "{}".to_owned();
        for (image, policy) in [
            ("own:1", PullPolicy::Missing),
            ("own:2", PullPolicy::Unspecified),
        ] {
            let mut new = with(image, PullPolicy::Unspecified);
            keep(&old, &mut new);
            assert_eq!(new.task, with(image, policy).task);
        }
    }

    #[test]
    fn an_imported_pin_stays_until_the_name_changes_or_resolves() {
        let with = |written: &str, image: &str| {
            let mut spec = ServiceSpec::default();
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(IMAGE.to_owned(), written.to_owned());
            let task = spec.task.get_or_insert_default();
            task.container.get_or_insert_default().image = image.to_owned();
            spec
        };
        let mut old = with("app:1", "app:imported-ab@sha256:ab");
        old.docker_extra = "{}".to_owned();
        for (written, image, expected) in [
            ("app:1", "app:1", "app:imported-ab@sha256:ab"),
            ("app:1", "app:1@sha256:cd", "app:1@sha256:cd"),
            ("app:2", "app:2", "app:2"),
        ] {
            let mut new = with(written, image);
            keep(&old, &mut new);
            assert_eq!(new.container().unwrap().image, expected);
        }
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
        keep(&old, &mut new);
        keep_spelling(&old, &mut new, &Vec::new());
        assert_eq!(new, wanted);
    }
}
