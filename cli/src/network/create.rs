//! `swarm network create`

use std::net::IpAddr;

use ipnet::IpNet;
use swarm_flag_values::key_values;
use swarm_proto::v1::{
    Annotations, CreateNetworkRequest, IpamOptions, IpamPool, NetworkPolicy, NetworkSpec,
};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Create a network
#[derive(clap::Args, Debug)]
pub struct Create {
    /// Driver to manage the network ("overlay", "macvlan", or "bridge" for one bridge per node)
    #[arg(short, long, default_value = "overlay")]
    driver: String,
    /// Subnet in CIDR format that represents a network segment
    #[arg(long)]
    subnet: Vec<String>,
    /// IPv4 or IPv6 gateway for the subnet
    #[arg(long)]
    gateway: Vec<String>,
    /// Allocate container ip from a sub-range
    #[arg(long)]
    ip_range: Vec<String>,
    /// Auxiliary address to exclude from allocation (NAME=ADDRESS)
    #[arg(long)]
    aux_address: Vec<String>,
    /// Enable or disable IPv4 address assignment
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    ipv4: Option<bool>,
    /// Enable or disable IPv6 address assignment
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    ipv6: Option<bool>,
    /// Allow connections that match a rule and deny all others (e.g. 'web->db:5432'; see
    /// `swarm network update`)
    #[arg(long, value_name = "RULE")]
    allow: Vec<String>,
    /// Restrict external access to the network
    #[arg(long)]
    internal: bool,
    /// Enable manual container attachment
    #[arg(long)]
    attachable: bool,
    /// Create swarm routing-mesh network
    #[arg(long)]
    ingress: bool,
    /// Set metadata on a network
    #[arg(long)]
    label: Vec<String>,
    /// Set driver specific options: encrypted, com.docker.network.driver.mtu=BYTES, parent=LINK
    /// (macvlan)
    #[arg(short, long)]
    opt: Vec<String>,
    /// Control the network's scope
    #[arg(long)]
    scope: Option<String>,
    /// Network name
    network: String,
}

/// Creates the network and prints its ID.
pub async fn run(flags: Create, daemon: &Daemon) -> Result {
    let request = CreateNetworkRequest {
        spec: Some(spec(&flags)?),
    };
    let network = output::warned(daemon.control().create_network(request).await?);
    output::line(&network.id)
}

pub(crate) fn spec(flags: &Create) -> std::result::Result<NetworkSpec, String> {
    if let Some(scope) = &flags.scope
        && scope != "swarm"
    {
        return Err(format!(
            "invalid scope {scope:?}: only the scope \"swarm\" is supported"
        ));
    }
    let mut ipam = ipam(&flags.subnet, &flags.ip_range, &flags.gateway)?;
    for text in &flags.aux_address {
        let given = text
            .split_once('=')
            .and_then(|(name, addr)| Some((name, addr.parse::<IpAddr>().ok()?)));
        let (name, addr) = given.ok_or_else(|| {
            format!("invalid aux-address {text:?}: expected NAME=ADDRESS, e.g. router=10.0.1.5")
        })?;
        let mut pools = ipam.iter_mut().flat_map(|ipam| &mut ipam.configs);
        let pool = pools.find(|pool| {
            pool.subnet
                .parse()
                .is_ok_and(|subnet: IpNet| subnet.contains(&addr))
        });
        let pool = pool.ok_or_else(|| format!("no matching subnet for aux-address {addr}"))?;
        pool.auxiliary_addresses
            .insert(name.to_owned(), addr.to_string());
    }
    Ok(NetworkSpec {
        annotations: Some(Annotations {
            name: flags.network.clone(),
            labels: key_values(&flags.label)?,
        }),
        driver: flags.driver.clone(),
        driver_opts: key_values(&flags.opt)?,
        internal: flags.internal,
        attachable: flags.attachable,
        ingress: flags.ingress,
        ipam,
        ipv6: flags.ipv6 == Some(true),
        no_ipv4: flags.ipv4 == Some(false),
        policy: (!flags.allow.is_empty()).then(|| NetworkPolicy {
            allow: flags.allow.clone(),
        }),
    })
}

/// Assigns each IP range and gateway to the subnet that contains it. The manager validates the
/// subnets themselves.
fn ipam(
    subnets: &[String],
    ranges: &[String],
    gateways: &[String],
) -> std::result::Result<Option<IpamOptions>, String> {
    if subnets.len() < ranges.len() || subnets.len() < gateways.len() {
        return Err("every ip-range or gateway must have a corresponding subnet".to_owned());
    }
    if subnets.is_empty() {
        return Ok(None);
    }
    let parsed: Vec<Option<IpNet>> = subnets.iter().map(|subnet| subnet.parse().ok()).collect();
    for (position, one) in parsed.iter().enumerate() {
        let overlap = |other: &Option<IpNet>| match (one, other) {
            (Some(a), Some(b)) => a.contains(b) || b.contains(a),
            _ => false,
        };
        if parsed[position + 1..].iter().any(overlap) {
            return Err("multiple overlapping subnet configuration is not supported".to_owned());
        }
    }
    let mut configs: Vec<_> = subnets
        .iter()
        .map(|subnet| IpamPool {
            subnet: subnet.clone(),
            ..IpamPool::default()
        })
        .collect();
    // If a subnet is invalid, skip the matching and send the subnets for the manager to reject.
    if parsed.iter().any(Option::is_none) {
        return Ok(Some(IpamOptions {
            configs,
            ..IpamOptions::default()
        }));
    }
    let find = |inside: &dyn Fn(&IpNet) -> bool| {
        parsed
            .iter()
            .position(|subnet| subnet.as_ref().is_some_and(inside))
    };
    for range in ranges {
        let net: IpNet = range
            .parse()
            .map_err(|_| format!("invalid ip-range {range}: invalid CIDR block notation"))?;
        let position = find(&|subnet| subnet.contains(&net))
            .ok_or_else(|| format!("no matching subnet for range {range}"))?;
        if !configs[position].ip_range.is_empty() {
            return Err(format!(
                "cannot configure multiple ranges ({range}, {}) on the same subnet ({})",
                configs[position].ip_range, subnets[position]
            ));
        }
        configs[position].ip_range.clone_from(range);
    }
    for gateway in gateways {
        let addr: IpAddr = gateway
            .parse()
            .map_err(|_| format!("invalid gateway {gateway}: must be an IP address"))?;
        let position = find(&|subnet| subnet.contains(&addr))
            .ok_or_else(|| format!("no matching subnet for gateway {gateway}"))?;
        if !configs[position].gateway.is_empty() {
            return Err(format!(
                "cannot configure multiple gateways ({gateway}, {}) for the same subnet ({})",
                configs[position].gateway, subnets[position]
            ));
        }
        configs[position].gateway.clone_from(gateway);
    }
    Ok(Some(IpamOptions {
        configs,
        ..IpamOptions::default()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matched(
        subnets: &[&str],
        ranges: &[&str],
        gateways: &[&str],
    ) -> std::result::Result<Vec<IpamPool>, String> {
        let own = |texts: &[&str]| {
            texts
                .iter()
                .map(|&text| text.to_owned())
                .collect::<Vec<_>>()
        };
        Ok(ipam(&own(subnets), &own(ranges), &own(gateways))?
            .unwrap_or_default()
            .configs)
    }

    #[test]
    fn ranges_and_gateways_go_to_their_subnets() {
        let pools = matched(
            &["10.1.0.0/24", "10.2.0.0/24"],
            &["10.2.0.128/25"],
            &["10.2.0.1", "10.1.0.9"],
        )
        .unwrap();
        assert_eq!(
            (pools[0].gateway.as_str(), pools[0].ip_range.as_str()),
            ("10.1.0.9", "")
        );
        assert_eq!(
            (pools[1].gateway.as_str(), pools[1].ip_range.as_str()),
            ("10.2.0.1", "10.2.0.128/25")
        );
        assert!(matched(&[], &[], &[]).unwrap().is_empty());
    }

    #[test]
    fn mismatched_ranges_and_gateways_are_reported() {
        for (subnets, ranges, gateways, sentence) in [
            (
                &["10.60.0.0/24"][..],
                &[][..],
                &["10.61.0.1"][..],
                "no matching subnet for gateway 10.61.0.1",
            ),
            (
                &["10.60.0.0/24"],
                &["10.61.0.0/25"],
                &[],
                "no matching subnet for range 10.61.0.0/25",
            ),
            (
                &["10.1.0.0/16", "10.1.5.0/24"],
                &[],
                &[],
                "multiple overlapping subnet configuration is not supported",
            ),
            (
                &[],
                &[],
                &["10.0.0.1"],
                "every ip-range or gateway must have a corresponding subnet",
            ),
            (
                &["10.1.0.0/24"],
                &["nonsense"],
                &[],
                "invalid ip-range nonsense: invalid CIDR block notation",
            ),
        ] {
            assert_eq!(matched(subnets, ranges, gateways).unwrap_err(), sentence);
        }
        // An unparsable subnet is left for the manager to reject.
        assert_eq!(
            matched(&["foo"], &[], &["1.2.3.4"]).unwrap()[0].subnet,
            "foo"
        );
    }
}
