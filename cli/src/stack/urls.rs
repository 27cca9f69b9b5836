//! The addresses at which a deployed stack is reached.

use std::net::SocketAddr;

use swarm_proto::v1::Service;

use super::services_of;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::ssh::Destination;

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
        for address in published.filter_map(|port| port.url(host)) {
            ports.push(format!("{name}: {address}"));
        }
        for route in service.spec.iter().flat_map(|spec| spec.routes()) {
            routes.push(format!("{name}: https://{}", route.address()));
        }
    }
    ports.append(&mut routes);
    ports
}
