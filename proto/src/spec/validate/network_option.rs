//! Rejects the driver options of Docker's bridge that restrict traffic, where they are not applied.

use super::Invalid;
use crate::network::option::ALLOW;

const PREFIX: &str = "com.docker.network.bridge.";

/// Validates an option of a cluster network.
pub fn of_cluster_network(name: &str, value: &str) -> Result<(), Invalid> {
    let instead = match name.strip_prefix(PREFIX) {
        Some("enable_icc") if is_false(value) => {
            "list the permitted connections in the option swarm.allow"
        }
        Some("enable_ip_masquerade") if is_false(value) => "use --internal",
        Some("host_binding_ipv4") if !matches!(value, "" | "0.0.0.0" | "::") => {
            "give each published port its address, as in 127.0.0.1:8080:80"
        }
        _ => return of_any_network(name, value),
    };
    Err(unapplied(name, instead))
}

/// Validates an option of a node's own bridge.
pub fn of_local_bridge(name: &str, value: &str) -> Result<(), Invalid> {
    if name == ALLOW {
        return Err(unapplied(name, "create the network with --scope swarm"));
    }
    of_any_network(name, value)
}

fn of_any_network(name: &str, value: &str) -> Result<(), Invalid> {
    let restricts = match name.strip_prefix(PREFIX) {
        Some("gateway_mode_ipv4") => !matches!(value, "" | "nat" | "nat-unprotected"),
        Some("inhibit_ipv4") => !value.is_empty() && !is_false(value),
        _ => false,
    };
    if restricts {
        return Err(unapplied(name, "use --internal"));
    }
    Ok(())
}

fn is_false(value: &str) -> bool {
    ["0", "f", "false", "no", "off"].contains(&value.to_ascii_lowercase().as_str())
}

fn unapplied(name: &str, instead: &str) -> Invalid {
    Invalid::argument(format!(
        "driver option {name} restricts traffic, and cannot be applied to this network: remove it, and {instead} if you need the restriction"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_that_restricts_is_rejected() {
        for (name, open, closed, is_applied_locally) in [
            ("enable_icc", "true", "false", true),
            ("enable_ip_masquerade", "1", "0", true),
            ("host_binding_ipv4", "0.0.0.0", "127.0.0.1", true),
            ("gateway_mode_ipv4", "nat", "isolated", false),
            ("inhibit_ipv4", "false", "true", false),
        ] {
            let name = format!("{PREFIX}{name}");
            assert_eq!(of_cluster_network(&name, open), Ok(()));
            assert_eq!(of_local_bridge(&name, open), Ok(()));
            assert!(of_cluster_network(&name, closed).is_err(), "{name}");
            assert_eq!(of_local_bridge(&name, closed).is_ok(), is_applied_locally);
        }
    }
}
