//! The addresses at which a deployed stack is reached.

use std::net::{IpAddr, SocketAddr};

use swarm_proto::v1::{PortConfig, PortProtocol, PublishMode, Service};

use super::services_of;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::ssh::Destination;

/// The container ports on which programs usually serve plain HTTP.
const HTTP_PORTS: [u32; 6] = [80, 3000, 5000, 8000, 8080, 8888];

/// Prints one line for each published port and each route of the stack.
pub async fn print(daemon: &Daemon, stack: &str) -> Result {
    let mut services = Vec::from_iter(services_of(daemon, stack).await?.into_values());
    services.sort_by(|a, b| a.name().cmp(b.name()));
    output::lines(lines(&services, &host(daemon).await?))
}

/// Returns the name or address by which the user reaches the connected node.
async fn host(daemon: &Daemon) -> Result<String> {
    let engine = daemon.engine();
    let remote = engine.target().remote().unwrap_or_default();
    let by_tls = || Some(remote.parse::<http::Uri>().ok()?.host()?.to_owned());
    let given = match remote.parse::<Destination>() {
        Ok(machine) => crate::ssh::direct_host(&machine).await,
        Err(_) => by_tls(),
    };
    if let Some(host) = given {
        return Ok(host);
    }
    let info = daemon.info().await?;
    let advertised = info.advertise_addr.parse::<SocketAddr>();
    Ok(advertised.map_or(info.hostname, |address| address.ip().to_string()))
}

/// Returns the lines, with the routes last. `host` is any node.
fn lines(services: &[Service], host: &str) -> Vec<String> {
    let (mut ports, mut routes) = (Vec::new(), Vec::new());
    for service in services {
        let name = service.name();
        let published = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        for address in published.filter_map(|port| address_of(port, host)) {
            ports.push(format!("{name}: {address}"));
        }
        for route in service.spec.iter().flat_map(|spec| spec.routes()) {
            routes.push(format!("{name}: https://{}", route.address()));
        }
    }
    ports.append(&mut routes);
    ports
}

/// Returns where a port is reached; `None` if that depends on the node.
fn address_of(port: &PortConfig, host: &str) -> Option<String> {
    if port.publish_mode() != PublishMode::Ingress || port.published_port == 0 {
        return None;
    }
    let host = match port.address.parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => &port.address,
        Err(_) if !port.address.is_empty() => return None,
        _ => host,
    };
    let address = if host.parse::<IpAddr>().is_ok_and(|it| it.is_ipv6()) {
        format!("[{host}]:{}", port.published_port)
    } else {
        format!("{host}:{}", port.published_port)
    };
    let scheme = match (port.protocol(), port.target_port) {
        (PortProtocol::Tcp, 443) => "https",
        (PortProtocol::Tcp, target) if HTTP_PORTS.contains(&target) => "http",
        (protocol, _) => protocol.word(),
    };
    Some(format!("{scheme}://{address}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_a_web_address_only_if_its_target_suggests_that() {
        for (target_port, address, expected) in [
            (80, "", Some("http://[fd00::1]:81")),
            (5432, "127.0.0.1", Some("tcp://127.0.0.1:81")),
            (80, "node.labels.public", None),
        ] {
            let port = PortConfig {
                target_port,
                published_port: 81,
                address: address.to_owned(),
                ..PortConfig::default()
            };
            assert_eq!(address_of(&port, "fd00::1").as_deref(), expected);
        }
    }
}
