//! `swarm port`

use swarm_docker_api::engine::port::PortMap;

use crate::engine::Engine;
use crate::failure::Result;
use crate::output;

/// List port mappings or a specific mapping for a container on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Port {
    /// Container name or ID
    container: String,
    /// Container port to show ("80" or "80/udp")
    private_port: Option<String>,
}

impl Port {
    /// Prints the port mappings.
    pub async fn run(self, engine: &Engine) -> Result {
        let found = engine.container(&self.container).await?;
        let lines = mappings(&found.network_settings.ports, self.private_port.as_deref());
        match (&self.private_port, lines.is_empty()) {
            (Some(port), true) => {
                let port = if port.contains('/') {
                    port.clone()
                } else {
                    format!("{port}/tcp")
                };
                Err(format!("no public port '{port}' published for {}", self.container).into())
            }
            _ => output::print(&lines),
        }
    }
}

/// Formats mappings as "80/tcp -> 0.0.0.0:8080", or only the host addresses if `one` names a port.
fn mappings(ports: &PortMap, one: Option<&str>) -> output::Text {
    let mut lines = output::Text::new();
    for (port, bindings) in ports.iter() {
        let selected = one.map(|one| one == port || format!("{one}/tcp") == port);
        if selected == Some(false) {
            continue;
        }
        for binding in bindings.iter().flatten() {
            let (ip, number) = (&binding.host_ip, &binding.host_port);
            let address = match ip.contains(':') {
                true => format!("[{ip}]:{number}"),
                false => format!("{ip}:{number}"),
            };
            lines.line(&match one {
                Some(_) => address,
                None => format!("{port} -> {address}"),
            });
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
