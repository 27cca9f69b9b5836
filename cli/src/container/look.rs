//! `swarm port`, `top` and `diff`: what a container has and does.

use serde_json::Value;

use crate::engine::{Call, Engine};
use crate::failure::Result;
use crate::output;
use crate::output::list;

/// List port mappings or a specific mapping for a container of this node
#[derive(clap::Args, Clone, Debug)]
pub struct Port {
    /// The container
    container: String,
    /// A port of it ("80" or "80/udp")
    private_port: Option<String>,
}

/// Display the running processes of a container of this node
#[derive(clap::Args, Clone, Debug)]
pub struct Top {
    /// The container
    container: String,
    /// Options of ps
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    ps_options: Vec<String>,
}

impl Port {
    /// Shows them.
    pub async fn run(self, engine: &Engine) -> Result {
        let found = engine
            .call(Call::get(&["containers", &self.container, "json"]))
            .await?;
        let lines = mappings(
            &found["NetworkSettings"]["Ports"],
            self.private_port.as_deref(),
        );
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

/// "80/tcp -> 0.0.0.0:8080", or only where one port leads.
fn mappings(ports: &Value, one: Option<&str>) -> output::Text {
    let mut lines = output::Text::new();
    for (port, bindings) in ports.as_object().into_iter().flatten() {
        let asked = one.map(|one| one == port || format!("{one}/tcp") == *port);
        if asked == Some(false) {
            continue;
        }
        for binding in bindings.as_array().into_iter().flatten() {
            let text = |key: &str| binding[key].as_str().unwrap_or_default().to_owned();
            let (ip, number) = (text("HostIp"), text("HostPort"));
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

impl Top {
    /// Shows them.
    pub async fn run(self, engine: &Engine) -> Result {
        let options = self.ps_options.join(" ");
        let options = Some(options.as_str()).filter(|options| !options.is_empty());
        let call = Call::get(&["containers", &self.container, "top"]).some("ps_args", options);
        let found = engine.call(call).await?;
        let words = |row: &Value| -> Vec<String> {
            let words = row.as_array().into_iter().flatten();
            words
                .map(|word| word.as_str().unwrap_or_default().to_owned())
                .collect()
        };
        let mut rows = vec![words(&found["Titles"])];
        rows.extend(
            found["Processes"]
                .as_array()
                .into_iter()
                .flatten()
                .map(words),
        );
        output::print(&list::table(rows))
    }
}

/// Shows which files of a container are not as in its image.
pub async fn changes(container: &str, engine: &Engine) -> Result {
    let found = engine
        .call(Call::get(&["containers", container, "changes"]))
        .await?;
    let lines = found.as_array().into_iter().flatten().map(|change| {
        let kind = match change["Kind"].as_u64() {
            Some(0) => 'C',
            Some(1) => 'A',
            _ => 'D',
        };
        format!("{kind} {}", change["Path"].as_str().unwrap_or_default())
    });
    output::lines(lines)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_port_says_where_it_leads() {
        let ports = json!({
            "443/tcp": null,
            "80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}, {"HostIp": "::", "HostPort": "8080"}],
        });
        assert_eq!(
            mappings(&ports, None),
            "80/tcp -> 0.0.0.0:8080\n80/tcp -> [::]:8080\n"
        );
        assert_eq!(mappings(&ports, Some("80")), "0.0.0.0:8080\n[::]:8080\n");
        assert_eq!(mappings(&ports, Some("80/udp")), "");
    }
}
