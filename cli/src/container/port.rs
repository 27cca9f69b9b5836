//! `swarm port`

use serde_json::json;
use swarm_docker_api::engine::port::{PortBinding, PortMap};

use crate::engine::Engine;
use crate::failure::Result;
use crate::output::{self, JsonFlag};

/// List port mappings or a specific mapping for a container on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Port {
    #[command(flatten)]
    json: JsonFlag,
    /// Container name or ID
    container: String,
    /// Container port to show ("80" or "80/udp")
    private_port: Option<String>,
}

impl Port {
    /// Prints the port mappings.
    pub async fn run(self, engine: &Engine) -> Result {
        let found = engine.container(&self.container).await?;
        let (ports, one) = (&found.network_settings.ports, self.private_port.as_deref());
        let lines = mappings(ports, one);
        match (&self.private_port, lines.is_empty()) {
            (Some(port), true) => {
                let port = if port.contains('/') {
                    port.clone()
                } else {
                    format!("{port}/tcp")
                };
                Err(format!("no public port '{port}' published for {}", self.container).into())
            }
            _ if self.json.is_set() => output::lines(bindings(ports, one).map(|(port, host)| {
                json!({"Port": port, "HostIp": host.host_ip, "HostPort": host.host_port})
                    .to_string()
            })),
            _ => output::print(&lines),
        }
    }
}

/// Returns the bindings of all ports, or only those of `one`.
fn bindings<'a>(
    ports: &'a PortMap,
    one: Option<&'a str>,
) -> impl Iterator<Item = (&'a str, &'a PortBinding)> {
    let all = ports.iter().flat_map(|(port, bindings)| {
        bindings
            .iter()
            .flatten()
            .map(move |binding| (port, binding))
    });
    all.filter(move |(port, _)| one.is_none_or(|one| one == *port || format!("{one}/tcp") == *port))
}

/// Formats mappings as "80/tcp -> 0.0.0.0:8080", or only the host addresses if `one` names a port.
fn mappings(ports: &PortMap, one: Option<&str>) -> output::Text {
    let lines = bindings(ports, one).map(|(port, binding)| {
        let (ip, number) = (&binding.host_ip, &binding.host_port);
        let address = if ip.contains(':') {
            format!("[{ip}]:{number}")
        } else {
            format!("{ip}:{number}")
        };
        match one {
            Some(_) => address,
            None => format!("{port} -> {address}"),
        }
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_listed_for_all_ports_or_one() {
        let ports = json!({
            "443/tcp": null,
            "80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}, {"HostIp": "::", "HostPort": "8080"}],
        });
        let ports = serde_json::from_value(ports).unwrap();
        assert_eq!(
            mappings(&ports, None),
            "80/tcp -> 0.0.0.0:8080\n80/tcp -> [::]:8080\n"
        );
        assert_eq!(mappings(&ports, Some("80")), "0.0.0.0:8080\n[::]:8080\n");
        assert_eq!(mappings(&ports, Some("80/udp")), "");
    }
}
