//! Converts a task's spec to the runtime's and the data plane's specs.
//!
//! Pure functions. Errors are messages that name the invalid value.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use swarm_engine::etc_files::{etc_hosts, resolv_conf};
use swarm_engine::tasks::spec::{SpecError, container_spec, labels};
use swarm_network::{Sandbox, SandboxAttachment, SandboxSpec};
use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::extra_host::{self, Address};
use swarm_proto::log_driver::Destination;
use swarm_proto::names::task_name;
use swarm_proto::v1::{PortConfig, PublishMode, Task};
use swarm_proto::{NetworkId, NodeId, rehearsal};
use swarm_runtime::ContainerConfig;
use swarm_sys::owner::Owner;

use crate::assignments::state::AssignmentState;

/// The sandbox that the task needs.
///
/// # Errors
/// Fails if a network has no address or a DNS server is not an IP address.
pub fn sandbox_spec(task: &Task) -> Result<SandboxSpec, SpecError> {
    let spec = container_spec(task)?;
    check_isolation(task)?;
    let mut attachments = Vec::new();
    let mut ingress = None;
    for attachment in &task.networks {
        let Some(addr) = attachment.addresses.first() else {
            return Err(SpecError::NoAddress {
                task: task.id.clone(),
                network: attachment.network_id.clone(),
            });
        };
        let network = NetworkId::from(&attachment.network_id);
        let place = SandboxAttachment {
            addr6: attachment.addresses.get(1).cloned().unwrap_or_default(),
            ..SandboxAttachment::new(network, addr.as_str())
        };
        if attachment.ingress {
            ingress = Some(place);
        } else {
            attachments.push(place)
        }
    }
    let mut nameservers = Vec::new();
    for server in &spec.dns_nameservers {
        let addr: IpAddr = server
            .parse()
            .map_err(|_| SpecError::DnsServer(server.clone()))?;
        nameservers.push(addr);
    }
    Ok(SandboxSpec {
        owner: task.into(),
        name: task_name(task),
        attachments,
        ingress,
        host_ports: host_ports(task),
        nameservers,
        search: spec.dns_search.clone(),
        isolated: task.isolated || task.has_no_network(),
    })
}

/// Refuses what would reach out of a rehearsal. The managers start no such service, but a one-off
/// task may ask for it.
fn check_isolation(task: &Task) -> Result<(), SpecError> {
    let spec = task.spec.as_deref().filter(|_| task.isolated);
    spec.and_then(rehearsal::obstacle)
        .map_or(Ok(()), |why| Err(SpecError::NotIsolated(why)))
}

/// Returns the spec of the node's own sandbox on the ingress network, as last assigned.
#[must_use]
pub fn ingress_sandbox_spec(held: &AssignmentState, node: &NodeId) -> Option<SandboxSpec> {
    let mut networks = held.networks.iter().filter(|(_, view)| {
        let spec = view.network.spec.as_ref();
        spec.is_some_and(|spec| spec.ingress)
    });
    networks.find_map(|(id, view)| {
        let row = view.endpoints.get(node.as_str())?;
        Some(SandboxSpec {
            owner: Owner::Node,
            name: String::new(),
            attachments: Vec::new(),
            ingress: Some(SandboxAttachment::new(id.clone(), row.addr.as_str())),
            host_ports: Vec::new(),
            nameservers: Vec::new(),
            search: Vec::new(),
            isolated: false,
        })
    })
}

fn host_ports(task: &Task) -> Vec<PortConfig> {
    // Such ports lead through the gateway bridge.
    let Some(endpoint) = task.endpoint.as_ref().filter(|_| !task.isolated) else {
        return Vec::new();
    };
    let asked = endpoint.spec.as_ref().map_or(&[][..], |spec| &spec.ports);
    let ports = if endpoint.ports.is_empty() {
        asked
    } else {
        &endpoint.ports
    };
    ports
        .iter()
        .filter(|port| port.publish_mode == PublishMode::Host as i32)
        .cloned()
        .collect()
}

/// Builds the runtime's configuration for the task's container.
///
/// # Errors
/// Fails if the task has no container spec or an invalid host entry.
pub fn container_config(task: &Task, sandbox: &Sandbox) -> Result<ContainerConfig, SpecError> {
    let mut spec = container_spec(task)?.clone();
    check_isolation(task)?;
    if task.isolated {
        spec.hosts
            .retain(|it| !matches!(extra_host::parse(it), Some((_, Address::HostGateway))));
    }
    // Expose generic resources in the same environment variables as Docker.
    for (kind, what) in task.reserved_resources() {
        let kind = kind.to_ascii_uppercase();
        spec.env.push(format!("DOCKER_RESOURCE_{kind}={what}"));
    }
    spec.labels.extend(labels(task));
    let hostname: String = if spec.hostname.is_empty() {
        task.default_hostname().into_owned()
    } else {
        spec.hostname.clone()
    };
    let wanted = task.spec.as_ref();
    let resources = wanted.and_then(|spec| spec.resources);
    Ok(ContainerConfig {
        owner: task.into(),
        name: task_name(task),
        etc_hosts: etc_hosts(&own_addresses(task), &spec, sandbox, &hostname)?,
        resolv_conf: resolv_conf(&spec, &sandbox.resolver, &[]),
        resources: resources.unwrap_or_default(),
        host: wanted
            .and_then(|spec| spec.host.clone())
            .unwrap_or_default(),
        log: wanted
            .and_then(|spec| spec.log_driver.clone())
            .filter(|it| !task.isolated || matches!(it.destination(), Ok(Destination::Files))),
        hostname,
        netns: PathBuf::from(&sandbox.netns),
        files: Vec::new(),
        filled: Vec::new(),
        reserved: task.reserved_devices(),
        spec,
    })
}

/// Returns the task's addresses outside the ingress network, without prefix lengths.
fn own_addresses(task: &Task) -> Vec<String> {
    task.networks
        .iter()
        .filter(|attachment| !attachment.ingress)
        .flat_map(|attachment| &attachment.addresses)
        .map(|addr| addr.split('/').next().unwrap_or(addr).to_owned())
        .collect()
}

/// Returns the time between the stop signal and SIGKILL.
#[must_use]
pub fn stop_grace(task: &Task) -> Duration {
    task.container()
        .map_or(STOP_GRACE, |spec| spec.stop_grace())
}

#[cfg(test)]
mod tests {
    use swarm_network::dns::resolvconf::ResolvConf;
    use swarm_proto::v1::{Annotations, ContainerSpec, Endpoint, NetworkAttachment, TaskSpec};

    use super::*;

    fn task() -> Task {
        Task {
            id: "abcdefghijklmnopqrstuvwxy".to_owned(),
            slot: 1,
            service_annotations: Some(
                Annotations {
                    name: "web".to_owned(),
                    ..Default::default()
                }
                .into(),
            ),
            networks: vec![NetworkAttachment {
                network_id: "net".to_owned(),
                addresses: vec!["10.0.1.3/24".to_owned()],
                ..Default::default()
            }],
            spec: Some(
                TaskSpec {
                    container: Some(ContainerSpec {
                        hosts: vec!["db:10.9.9.9".to_owned(), "here:host-gateway".to_owned()],
                        dns_search: vec!["example.org".to_owned()],
                        dns_options: vec!["ndots:2".to_owned()],
                        ..Default::default()
                    }),
                    ..Default::default()
                }
                .into(),
            ),
            ..Default::default()
        }
    }

    fn sandbox() -> Sandbox {
        Sandbox {
            netns: PathBuf::from("/run/x"),
            endpoints: Vec::new(),
            gateway_addr: Some(IpAddr::from([172, 18, 0, 2])),
            host_addr: Some(IpAddr::from([172, 18, 0, 1])),
            host_ports: Vec::new(),
            resolver: ResolvConf::parse(
                "nameserver 192.0.2.1\nsearch lan corp.example\noptions edns0 ndots:5\n",
            ),
        }
    }

    #[test]
    fn unset_resolver_settings_come_from_the_host() {
        let host = sandbox().resolver;
        let mut spec = ContainerSpec::default();
        assert_eq!(
            resolv_conf(&spec, &host, &[]),
            "search lan corp.example\nnameserver 127.0.0.11\noptions edns0 ndots:0\n"
        );
        spec.dns_search = vec![".".to_owned()];
        spec.dns_options = vec!["timeout:2".to_owned()];
        assert_eq!(
            resolv_conf(&spec, &host, &[]),
            "nameserver 127.0.0.11\noptions timeout:2 ndots:0\n"
        );
    }

    #[test]
    fn hosts_and_resolv_conf_list_the_container_and_the_dns_server() {
        let config = container_config(&task(), &sandbox()).unwrap();
        assert_eq!(config.hostname, "abcdefghijkl");
        assert_eq!(config.name, "web.1.abcdefghijklmnopqrstuvwxy");
        assert!(config.etc_hosts.starts_with("127.0.0.1\tlocalhost\n"));
        assert!(
            config
                .etc_hosts
                .contains("10.9.9.9\tdb\n172.18.0.1\there\n")
        );
        assert!(config.etc_hosts.ends_with("10.0.1.3\tabcdefghijkl\n"));
        assert_eq!(
            config.resolv_conf,
            "search example.org\nnameserver 127.0.0.11\noptions ndots:2\n"
        );
        let spec = ContainerSpec::default();
        let hosts =
            etc_hosts(&own_addresses(&task()), &spec, &sandbox(), "db.example.org").unwrap();
        assert!(hosts.ends_with("10.0.1.3\tdb.example.org db\n"));
    }

    #[test]
    fn host_gateway_is_refused_without_egress() {
        let shut = Sandbox {
            gateway_addr: None,
            ..sandbox()
        };
        let error = container_config(&task(), &shut).unwrap_err().to_string();
        assert!(error.contains("all networks are internal"), "{error}");
    }

    #[test]
    fn errors_name_invalid_host_entries_and_dns_servers() {
        let mut bad = task();
        let spec = bad.spec.as_mut().unwrap().container.as_mut().unwrap();
        spec.hosts = vec!["db".to_owned()];
        spec.dns_nameservers = vec!["dns.example".to_owned()];
        let error = container_config(&bad, &sandbox()).unwrap_err().to_string();
        assert!(error.contains("\"db\""), "{error}");
        assert!(
            sandbox_spec(&bad)
                .unwrap_err()
                .to_string()
                .contains("dns.example")
        );
    }

    #[test]
    fn only_host_ports_reach_the_sandbox() {
        let mut with_ports = task();
        let port = |mode: PublishMode, number| PortConfig {
            publish_mode: mode as i32,
            published_port: number,
            ..Default::default()
        };
        with_ports.endpoint = Some(Endpoint {
            ports: vec![port(PublishMode::Ingress, 80), port(PublishMode::Host, 81)],
            ..Default::default()
        });
        let spec = sandbox_spec(&with_ports).unwrap();
        assert_eq!(spec.host_ports.len(), 1);
        assert_eq!(spec.host_ports[0].published_port, 81);
    }
}
