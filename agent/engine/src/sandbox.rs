//! Converts a container's record to the data plane's and the runtime's specs. Pure functions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use swarm_network::dns::resolvconf::ResolvConf;
use swarm_network::{EndpointOptions, Sandbox, SandboxAttachment, SandboxSpec, bridges};
use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{
    AttachRequest, Container, ContainerEndpoint, ContainerNetworking, ContainerSpec, PortConfig,
    PublishMode, ResourceRequirements,
};
use swarm_proto::validate::text;
use swarm_proto::{ContainerId, NetworkId, TaskId};
use swarm_runtime::ContainerConfig;
use swarm_sys::owner::Owner;

use crate::error::ContainerError;
use crate::etc_files::{etc_hosts, resolv_conf};
use crate::host_files::HostFiles;
use crate::link::Link;

/// Length of the `docker_id` prefix that is a container's default hostname.
const SHORT_ID: usize = 12;

/// A container's network mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The container has its own network namespace, which may have no networks.
    Own,
    /// The host's network namespace.
    Host,
    /// Another container's network namespace.
    Of(ContainerId),
}

/// Parses the network mode of a record.
pub(crate) fn mode(networking: Option<&ContainerNetworking>) -> Mode {
    match networking.map_or("", |networking| networking.mode.as_str()) {
        "host" => Mode::Host,
        mode => match mode.strip_prefix("container:") {
            Some(other) => Mode::Of(other.into()),
            None => Mode::Own,
        },
    }
}

pub(crate) fn owner(container: &Container) -> Owner {
    Owner::Container(ContainerId::from(&container.id))
}

/// Returns the record's `ContainerSpec`, the configuration that it has in common with tasks.
pub(crate) fn spec(container: &Container) -> ContainerSpec {
    container.spec.clone().unwrap_or_default()
}

/// Returns the limits for the runtime. The record has -1 for a PID limit that an update removed.
pub(crate) fn resources(container: &Container) -> ResourceRequirements {
    let mut resources = container.resources.unwrap_or_default();
    resources.pids_limit = resources.pids_limit.max(0);
    resources
}

/// Returns the container's default time between the stop signal and SIGKILL.
pub(crate) fn stop_grace(container: &Container) -> Duration {
    let spec = container.spec.as_ref();
    spec.map_or(STOP_GRACE, |spec| spec.stop_grace())
}

/// Returns the spec of the container's sandbox, with its current addresses and ports. Returns
/// `None` if the container uses the network namespace of the host or of another container.
///
/// # Errors
/// Fails if a DNS server is not an IP address.
pub(crate) fn sandbox_spec(container: &Container) -> Result<Option<SandboxSpec>, ContainerError> {
    let networking = container.networking.clone().unwrap_or_default();
    if mode(Some(&networking)) != Mode::Own {
        return Ok(None);
    }
    let spec = spec(container);
    let mut nameservers = Vec::new();
    for server in &spec.dns_nameservers {
        let addr: IpAddr = server.parse().map_err(|_| {
            ContainerError::invalid(format!("DNS server {server} is not an ip address"))
        })?;
        nameservers.push(addr);
    }
    let attachments = networking.endpoints.into_iter().map(|endpoint| {
        let aliases = names_of(container, &endpoint);
        let addr = match endpoint.address.as_str() {
            "" => endpoint.wanted_address,
            _ => endpoint.address,
        };
        // The default bridge has no embedded DNS, so `--link` aliases go into `/etc/hosts` instead.
        let links = if endpoint.network_id == bridges::DEFAULT {
            Vec::new()
        } else {
            endpoint
                .links
                .iter()
                .map(|text| Link::parse(text))
                .map(|link| (link.alias.to_owned(), link.name.to_owned()))
                .collect()
        };
        SandboxAttachment {
            addr6: match endpoint.address6.as_str() {
                "" if endpoint.attachment.is_empty() => endpoint.wanted_address6,
                _ => endpoint.address6,
            },
            mac: endpoint.wanted_mac,
            gateway_priority: endpoint.gateway_priority,
            // Releases before 0.6.0 stored invalid options too.
            options: EndpointOptions::parse(&endpoint.driver_opts).unwrap_or_default(),
            aliases,
            links,
            ..SandboxAttachment::new(NetworkId::from(&endpoint.network_id), addr)
        }
    });
    let host_ports = networking.ports.into_iter().map(|port| PortConfig {
        protocol: port.protocol,
        target_port: port.target_port,
        published_port: match port.bound_port {
            0 => port.host_port,
            bound => bound,
        },
        publish_mode: PublishMode::Host.into(),
        address: port.host_address,
        dual_stack: port.dual_stack,
        ..PortConfig::default()
    });
    Ok(Some(SandboxSpec {
        owner: owner(container),
        name: container.name.clone(),
        attachments: attachments.collect(),
        ingress: None,
        host_ports: host_ports.collect(),
        nameservers,
        search: spec.dns_search,
        isolated: false,
    }))
}

/// Returns the container's DNS names on a network, in addition to its name: its aliases, its short
/// ID, and then its hostnames. The DNS server tells hostnames from aliases by this order.
fn names_of(container: &Container, endpoint: &ContainerEndpoint) -> Vec<String> {
    let short = docker_id(&container.id)[..SHORT_ID].to_owned();
    let mut names = endpoint.aliases.clone();
    names.retain(|alias| *alias != short);
    names.push(short);
    let hostname = container.spec.as_ref().map_or("", |spec| &spec.hostname);
    let hostnames = [hostname.to_owned(), full_name(container, hostname)];
    // The managers would reject the attachment for a hostname that is not a valid DNS name.
    let is_valid = |name: &String| text::domain("hostname", name).is_ok();
    for name in hostnames.into_iter().filter(is_valid) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Builds the request that attaches the container to a cluster network.
pub(crate) fn attach_request(container: &Container, endpoint: &ContainerEndpoint) -> AttachRequest {
    AttachRequest {
        id: endpoint.attachment.clone(),
        network: endpoint.network_id.clone(),
        name: container.name.clone(),
        aliases: names_of(container, endpoint),
        address: endpoint.wanted_address.clone(),
        address6: endpoint.wanted_address6.clone(),
    }
}

/// Returns the IDs of the container's attachments to cluster networks.
pub(crate) fn attachments_of(container: &Container) -> BTreeSet<TaskId> {
    let endpoints = container.networking.iter().flat_map(|one| &one.endpoints);
    let attached = endpoints.filter(|endpoint| !endpoint.attachment.is_empty());
    attached
        .map(|endpoint| TaskId::from(&endpoint.attachment))
        .collect()
}

/// Copies the sandbox's addresses and bound ports into the record.
pub(crate) fn record_sandbox(networking: &mut ContainerNetworking, sandbox: &Sandbox) {
    for endpoint in &mut networking.endpoints {
        let mut places = sandbox.endpoints.iter();
        let place = places.find(|place| place.network_id.as_str() == endpoint.network_id);
        endpoint.address = place.map_or_else(String::new, |place| place.addr.clone());
    }
    // A sandbox without an external network has no bound ports.
    for (at, port) in networking.ports.iter_mut().enumerate() {
        let bound = sandbox.host_ports.get(at);
        port.bound_port = bound.map_or(0, |bound| bound.published_port);
        port.bound_dual_stack = bound.is_some_and(|bound| bound.dual_stack);
    }
}

/// Clears the addresses and bound ports from the record after the sandbox is removed.
pub(crate) fn clear_sandbox(networking: &mut ContainerNetworking) {
    for endpoint in &mut networking.endpoints {
        endpoint.attachment.clear();
        endpoint.address.clear();
        endpoint.address6.clear();
    }
    for port in &mut networking.ports {
        port.bound_port = 0;
        port.bound_dual_stack = false;
    }
}

/// Builds the runtime's configuration for a container.
///
/// `place` is `Ok((owner, sandbox))`, where `owner` is the container that owns the sandbox. With
/// host networking it is `Err` with the host's hostname and resolver files.
///
/// # Errors
/// Fails if an entry for /etc/hosts is invalid.
pub(crate) fn container_config(
    container: &Container,
    mounts: Vec<swarm_proto::v1::Mount>,
    place: Result<(&Container, &Sandbox), &HostFiles>,
) -> Result<ContainerConfig, ContainerError> {
    let spec = ContainerSpec {
        mounts,
        ..spec(container)
    };
    let of = place.map_or(container, |(of, _)| of);
    let own_name = |container: &Container| match &container.spec {
        Some(spec) if !spec.hostname.is_empty() => spec.hostname.clone(),
        _ => docker_id(&container.id)[..SHORT_ID].to_owned(),
    };
    let (hostname, etc_hosts, resolv_conf, netns) = match place {
        Ok((_, sandbox)) => {
            let hostname = own_name(of);
            let places = of
                .networking
                .iter()
                .flat_map(|networking| &networking.endpoints);
            let second = places
                .map(|place| &place.address6)
                .filter(|addr| !addr.is_empty());
            let own = sandbox
                .endpoints
                .iter()
                .map(|place| &place.addr)
                .chain(second);
            let own: Vec<String> = own
                .map(|addr| addr.split('/').next().unwrap_or(addr).to_owned())
                .collect();
            let of_spec = of.spec.clone().unwrap_or_default();
            let hosts = etc_hosts(&own, &of_spec, sandbox, &full_name(of, &hostname))?;
            let direct = if only_on_default_bridge(of) {
                direct_dns_servers(&of_spec, &sandbox.resolver)
            } else {
                Vec::new()
            };
            let resolv_conf = resolv_conf(&of_spec, &sandbox.resolver, &direct);
            (hostname, hosts, resolv_conf, sandbox.netns.clone())
        }
        Err(host) => {
            let of = host.of(&spec)?;
            (of.hostname, of.etc_hosts, of.resolv_conf, PathBuf::new())
        }
    };
    Ok(ContainerConfig {
        hostname,
        netns,
        etc_hosts,
        resolv_conf,
        ..config_without_network(container, spec)
    })
}

/// Builds the part of the runtime's configuration that does not depend on networking.
pub(crate) fn config_without_network(
    container: &Container,
    spec: ContainerSpec,
) -> ContainerConfig {
    ContainerConfig {
        owner: owner(container),
        name: container.name.clone(),
        spec,
        resources: resources(container),
        host: container.host.clone().unwrap_or_default(),
        log: container.log_driver.clone(),
        hostname: String::new(),
        netns: PathBuf::new(),
        etc_hosts: String::new(),
        resolv_conf: String::new(),
        files: Vec::new(),
        filled: Vec::new(),
        reserved: Vec::new(),
    }
}

fn full_name(container: &Container, hostname: &str) -> String {
    let host = container.host.as_ref();
    match host.map_or("", |host| host.domainname.as_str()) {
        "" => hostname.to_owned(),
        domain => format!("{hostname}.{domain}"),
    }
}

/// Whether the container's only network is the default bridge, where names are not resolved by DNS.
pub(crate) fn only_on_default_bridge(container: &Container) -> bool {
    let networking = container.networking.as_ref();
    let endpoints = networking.map_or(&[][..], |networking| &networking.endpoints);
    !endpoints.is_empty()
        && endpoints
            .iter()
            .all(|one| one.network_id == bridges::DEFAULT)
}

/// Returns the DNS servers that the container can query directly. Returns none if any of the host's
/// servers has a loopback or link-local address; the embedded DNS server then forwards queries.
pub(crate) fn direct_dns_servers(spec: &ContainerSpec, host: &ResolvConf) -> Vec<String> {
    if !spec.dns_nameservers.is_empty() {
        return spec.dns_nameservers.clone();
    }
    let reachable = |addr: &IpAddr, link: &Option<String>| !addr.is_loopback() && link.is_none();
    let servers = host.nameservers.iter();
    if servers.clone().any(|(addr, link)| !reachable(addr, link)) {
        return Vec::new();
    }
    servers.map(|(addr, _)| addr.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use swarm_network::Endpoint;

    use super::*;

    fn on(network: &str) -> Container {
        Container {
            id: "abcdefghijklmnopqrstuvwxy".to_owned(),
            name: "web".to_owned(),
            networking: Some(ContainerNetworking {
                mode: network.to_owned(),
                endpoints: vec![ContainerEndpoint {
                    network_id: network.to_owned(),
                    ..ContainerEndpoint::default()
                }],
                ..ContainerNetworking::default()
            }),
            ..Container::default()
        }
    }

    fn sandbox(resolver: &str) -> Sandbox {
        Sandbox {
            endpoints: vec![Endpoint {
                network_id: "bridge".into(),
                addr: "172.17.0.2/16".to_owned(),
                mac: String::new(),
                gateway: Some(IpAddr::from([172, 17, 0, 1])),
                link: "eth0".to_owned(),
            }],
            resolver: ResolvConf::parse(resolver),
            ..Sandbox::default()
        }
    }

    fn resolv_conf_of(network: &str, resolver: &str) -> String {
        let (container, sandbox) = (on(network), sandbox(resolver));
        let config = container_config(&container, Vec::new(), Ok((&container, &sandbox)));
        config.unwrap().resolv_conf
    }

    #[test]
    fn the_default_bridge_uses_the_hosts_dns_servers_and_others_the_embedded_one() {
        let host = "nameserver 192.0.2.1\nsearch lan\noptions ndots:2\n";
        assert_eq!(
            resolv_conf_of("bridge", host),
            "search lan\nnameserver 192.0.2.1\noptions ndots:2\n"
        );
        assert_eq!(
            resolv_conf_of("other", host),
            "search lan\nnameserver 127.0.0.11\noptions ndots:0\n"
        );
        // A container cannot reach the host's loopback address.
        let local = resolv_conf_of("bridge", "nameserver 127.0.0.53\n");
        assert!(local.contains("nameserver 127.0.0.11\n"), "{local}");
    }

    #[test]
    fn a_container_is_named_by_the_first_digits_of_its_id() {
        let (container, sandbox) = (on("bridge"), sandbox(""));
        let config = container_config(&container, Vec::new(), Ok((&container, &sandbox))).unwrap();
        assert_eq!(config.hostname, docker_id(&container.id)[..12]);
        let line = format!("172.17.0.2\t{}\n", config.hostname);
        assert!(config.etc_hosts.ends_with(&line), "{}", config.etc_hosts);
    }

    #[test]
    fn hostnames_follow_the_short_id_among_the_dns_names() {
        let mut container = on("net");
        container.spec.get_or_insert_default().hostname = "db".to_owned();
        container.host.get_or_insert_default().domainname = "example.com".to_owned();
        let short = &docker_id(&container.id)[..SHORT_ID];
        let endpoint = ContainerEndpoint {
            aliases: vec![short.to_owned(), "store".to_owned()],
            ..ContainerEndpoint::default()
        };
        let names = names_of(&container, &endpoint);
        assert_eq!(names, ["store", short, "db", "db.example.com"]);
    }

    #[test]
    fn a_port_is_unbound_once_the_sandbox_has_no_external_network() {
        let mut networking = on("bridge").networking.unwrap();
        networking.ports.push(swarm_proto::v1::PublishedBinding {
            host_port: 8080,
            bound_port: 8080,
            ..Default::default()
        });
        record_sandbox(&mut networking, &Sandbox::default());
        assert_eq!(networking.ports[0].bound_port, 0);
    }

    #[test]
    fn an_adopted_sandbox_requests_its_recorded_address() {
        let mut container = on("bridge");
        record_sandbox(container.networking.as_mut().unwrap(), &sandbox(""));
        let spec = sandbox_spec(&container).unwrap().unwrap();
        assert_eq!(spec.attachments[0].addr, "172.17.0.2/16");
        clear_sandbox(container.networking.as_mut().unwrap());
        let spec = sandbox_spec(&container).unwrap().unwrap();
        assert_eq!(spec.attachments[0].addr, "");
    }
}
