//! Keeps the routes of all services free of conflicts.

use std::net::IpAddr;
use std::sync::Arc;

use swarm_proto::routes::{PORTS, is_route_port};
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Endpoint, PortConfig, PortProtocol, Rejection, Route, Service, ServiceSpec};

use crate::rejection::reject;
use crate::state::State;

impl State {
    /// Returns the routes of all services, in the order of the services' IDs.
    pub fn routes(&self) -> impl Iterator<Item = (&Arc<Service>, &Route)> {
        let network = self.ingress_network().into_iter();
        let services = network.flat_map(|network| self.services_on_network(network));
        services.flat_map(|service| {
            let routes = service.spec.iter().flat_map(ServiceSpec::routes);
            routes.map(move |route| (service, route))
        })
    }

    /// Rejects the endpoint of the service `id` if a route of it is taken, or if routes and a
    /// published port would both need port 80 or 443. `old` is the service's previous version.
    pub(super) fn check_routes(
        &self,
        id: &str,
        new: &Endpoint,
        old: Option<&Service>,
    ) -> Result<(), Rejection> {
        let old = old.and_then(|old| old.endpoint.as_ref());
        if old.is_some_and(|old| old.routes == new.routes && old.spec == new.spec) {
            return Ok(());
        }
        let others = || self.routes().filter(|(service, _)| service.id != id);
        if let Some(port) = new.ports.iter().find(|port| blocks_routes(port)) {
            let routes = others().map(|(_, route)| route);
            if let Some(route) = new.routes.iter().chain(routes).next() {
                let (port, host) = (port.published_port, &route.host);
                let message = format!(
                    "port '{port}' is needed for routes, such as {host}: add a route instead, or publish another port"
                );
                return Err(reject(Code::PortTaken, message));
            }
        }
        if new.routes.is_empty() {
            return Ok(());
        }
        self.check_route_ports(id)?;
        for (service, taken) in others() {
            for route in new.routes.iter().filter(|route| route.host == taken.host) {
                let (name, address) = (service.name(), taken.address());
                let message = if route.path == taken.path {
                    format!("the route {address} already belongs to service '{name}'")
                } else if route.tls_secret != taken.tls_secret
                    && !(route.tls_secret.is_empty() || taken.tls_secret.is_empty())
                {
                    format!(
                        "service '{name}' takes the certificate for {address} from another secret: name the secret in only one service of that host name"
                    )
                } else {
                    continue;
                };
                return Err(reject(Code::InUse, message));
            }
        }
        Ok(())
    }

    /// Fails if a service other than `id` publishes a port that routes need.
    fn check_route_ports(&self, id: &str) -> Result<(), Rejection> {
        for port in PORTS {
            let holders = self.ports.get(&(PortProtocol::Tcp.into(), port.into()));
            let mut holders = holders.into_iter().flatten();
            if let Some(holder) = holders.find(|it| is_wildcard(&it.address) && *it.service != *id)
            {
                let name = self.service(&holder.service).map_or("", |it| it.name());
                let message = format!(
                    "routes need port {port}, which service '{name}' publishes: replace that port with a route first"
                );
                return Err(reject(Code::InUse, message));
            }
        }
        Ok(())
    }
}

fn is_wildcard(address: &str) -> bool {
    address.is_empty() || address.parse().is_ok_and(|it: IpAddr| it.is_unspecified())
}

fn blocks_routes(port: &PortConfig) -> bool {
    is_route_port(port) && is_wildcard(&port.address)
}
