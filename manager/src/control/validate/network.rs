//! Validates network specs.

use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::defaults::{GATEWAY_BRIDGE, SUBNETS_MAX};
use swarm_proto::network::{Driver, IPV6_MTU_MIN, is_ipv6, option};
use swarm_proto::policy::Rule;
use swarm_proto::v1::{IpamPool, NetworkSpec};
use swarm_proto::validate::{InField as _, Invalid, text};

use super::bounded;

/// Maximum number of policy rules per network.
const RULES_MAX: usize = 1024;
/// Maximum length of an interface name.
const LINK_MAX: usize = 15;
/// Minimum MTU that IPv4 allows.
const MTU_MIN: u32 = 68;
const MTU_MAX: u32 = 65535;
/// Prefix length of the largest subnet.
const PREFIX_MIN: u8 = 8;
/// Host bits of the smallest subnet, which fits a gateway, a virtual IP and a few tasks.
const HOST_BITS_MIN: u8 = 3;
/// Names of the built-in networks of every node.
const PREDEFINED: [&str; 5] = ["bridge", "host", "none", "docker_gwbridge", GATEWAY_BRIDGE];

/// Validates a network spec. Returns the requested MTU, or 0 if none is set.
///
/// Overlaps with other networks and with the nodes' routes are rejected later, by the state
/// machine.
///
/// # Errors
/// Fails on the first invalid field.
pub fn network_spec(spec: &NetworkSpec) -> Result<u32, Invalid> {
    bounded("network", spec)?;
    let annotations = spec
        .annotations
        .as_ref()
        .ok_or_else(|| Invalid::argument("name must be provided"))?;
    text::name(&annotations.name).in_field("annotations.name")?;
    if PREDEFINED.contains(&annotations.name.as_str()) {
        return Err(Invalid::argument(format!(
            "{} is a pre-defined network and cannot be created",
            annotations.name
        ))
        .in_field("annotations.name"));
    }
    text::labels("label", &annotations.labels).in_field("annotations.labels")?;
    if Driver::named(&spec.driver).is_none() {
        return Err(Invalid::unsupported(format!(
            "network driver {} is not available: the supported drivers are overlay, macvlan and bridge",
            text::quoted(&spec.driver)
        )).in_field("driver"));
    }
    let mtu = driver_options(spec).in_field("driver_opts")?;
    check_combinations(spec)?;
    if let Some(policy) = &spec.policy {
        text::count("rule", policy.allow.len(), RULES_MAX).in_field("policy")?;
        for text in &policy.allow {
            rule(text).in_field("policy")?;
        }
    }
    if let Some(ipam) = &spec.ipam {
        if !ipam.driver.is_empty() && ipam.driver != "default" {
            return Err(Invalid::unsupported(format!(
                "unsupported IPAM driver {}: use \"default\"",
                text::quoted(&ipam.driver)
            ))
            .in_field("ipam.driver"));
        }
        pools(spec, &ipam.configs).in_field("ipam.configs")?;
    }
    Ok(mtu)
}

/// Parses a network policy rule.
///
/// # Errors
/// Fails if the rule is malformed; the message explains the syntax.
pub fn rule(text: &str) -> Result<Rule, Invalid> {
    text.parse()
        .map_err(|why| Invalid::argument(format!("invalid rule {}: {why}", text::quoted(text))))
}

fn check_combinations(spec: &NetworkSpec) -> Result<(), Invalid> {
    let pools = spec.ipam.as_ref().map_or(&[][..], |ipam| &ipam.configs);
    let has = |ipv6| pools.iter().any(|pool| is_ipv6(&pool.subnet) == ipv6);
    let is_macvlan = spec.kind() == Driver::Macvlan;
    let conflicts = [
        (spec.no_ipv4 && !spec.ipv6, "IPv4 or IPv6 must be enabled"),
        (
            spec.ingress && (spec.kind() != Driver::Overlay || spec.no_ipv4 || has(true)),
            "the ingress network must be an overlay with IPv4; --ipv6 is allowed, but no IPv6 subnet",
        ),
        (
            spec.policy.is_some() && (spec.ingress || is_macvlan),
            "an ingress or macvlan network is reachable from outside the cluster, so it cannot have a network policy",
        ),
        (
            spec.is_routed() && !has(true),
            "a routed network needs --ipv6 and a --subnet that your router knows",
        ),
        (
            is_macvlan && !has(spec.no_ipv4),
            "a macvlan network needs the --subnet of its parent interface; --ip-range selects the part for containers",
        ),
    ];
    match conflicts.into_iter().find(|(applies, _)| *applies) {
        Some((_, why)) => Err(Invalid::argument(why)),
        None => Ok(()),
    }
}

/// Whether a driver option has a meaning for any driver. Like Docker, the API stores other options.
pub(in crate::control) fn is_known_option(name: &str) -> bool {
    use option::{ENCRYPTED, GATEWAY_MODE, MACVLAN_MODE, MTU, PARENT};
    [MTU, ENCRYPTED, GATEWAY_MODE, PARENT, MACVLAN_MODE].contains(&name)
        || name.starts_with("swarm.")
}

fn driver_options(spec: &NetworkSpec) -> Result<u32, Invalid> {
    text::labels("driver option", &spec.driver_opts)?;
    let known: &[&str] = match spec.kind() {
        Driver::Overlay => &[
            option::MTU,
            option::ENCRYPTED,
            option::GATEWAY_MODE,
            option::ALLOW,
        ],
        Driver::Bridge => &[option::MTU, option::GATEWAY_MODE, option::ALLOW],
        Driver::Macvlan => &[option::MTU, option::PARENT, option::MACVLAN_MODE],
    };
    let mut mtu = 0;
    for (option, value) in &spec.driver_opts {
        let one_of = |words: &[&str]| words.contains(&value.as_str());
        let least = if spec.ipv6 { IPV6_MTU_MIN } else { MTU_MIN };
        let (good, expected) = match option.as_str() {
            name if !is_known_option(name) => continue,
            name if !known.contains(&name) => {
                let (option, known) = (text::quoted(option), known.join(", "));
                return Err(Invalid::argument(format!(
                    "unknown driver option {option}: expected one of {known}"
                )));
            }
            option::MTU => {
                mtu = value.parse().unwrap_or(0);
                (
                    (least..=MTU_MAX).contains(&mtu),
                    format!("{least} to {MTU_MAX}"),
                )
            }
            option::ENCRYPTED => (
                one_of(&["", "true", "True", "yes", "1", "false", "0"]),
                "true or false".to_owned(),
            ),
            option::GATEWAY_MODE => (one_of(&["nat", "routed"]), "nat or routed".to_owned()),
            option::MACVLAN_MODE => (one_of(&["bridge"]), "bridge".to_owned()),
            _ => {
                let plain = value.bytes().all(|byte| byte.is_ascii_graphic());
                (
                    plain && (1..=LINK_MAX).contains(&value.len()),
                    "an interface name".to_owned(),
                )
            }
        };
        if !good {
            let value = text::quoted(value);
            return Err(Invalid::argument(format!(
                "invalid value {value} of option {option}: expected {expected}"
            )));
        }
    }
    Ok(mtu)
}

/// Validates address pools for a network with this spec.
///
/// # Errors
/// Fails on the first invalid pool.
pub fn pools(spec: &NetworkSpec, configs: &[IpamPool]) -> Result<(), Invalid> {
    text::count("subnet", configs.len(), SUBNETS_MAX)?;
    let mut subnets: Vec<IpNet> = Vec::with_capacity(configs.len());
    for config in configs {
        if config.subnet.is_empty() {
            return Err(Invalid::argument(match config.gateway.as_str() {
                "" => "an address pool needs a subnet".to_owned(),
                gateway => format!("no matching subnet for gateway {}", gateway.escape_debug()),
            }));
        }
        let subnet = cidr("subnet", &config.subnet)?;
        usable(spec, &subnet)?;
        text::labels("aux-address", &config.auxiliary_addresses)?;
        if subnets
            .iter()
            .any(|other| other.contains(&subnet) || subnet.contains(other))
        {
            return Err(Invalid::argument(
                "multiple overlapping subnet configuration is not supported",
            ));
        }
        if !config.ip_range.is_empty() {
            let range = cidr("ip-range", &config.ip_range)?;
            if !subnet.contains(&range) {
                return Err(Invalid::argument(format!(
                    "no matching subnet for range {range}"
                )));
            }
        }
        if !config.gateway.is_empty() {
            gateway(&subnet, &config.gateway)?;
        }
        subnets.push(subnet);
    }
    Ok(())
}

fn gateway(subnet: &IpNet, text: &str) -> Result<(), Invalid> {
    let addr: IpAddr = text.parse().map_err(|_| {
        Invalid::argument(format!(
            "invalid gateway {}: not an IP address",
            text::quoted(text)
        ))
    })?;
    if !subnet.contains(&addr) {
        return Err(Invalid::argument(format!(
            "no matching subnet for gateway {addr}"
        )));
    }
    if addr == subnet.network() || addr == subnet.broadcast() {
        return Err(Invalid::argument(format!(
            "invalid gateway {addr}: it is the first or last address of {subnet}"
        )));
    }
    Ok(())
}

/// Parses a CIDR block, which must have no host bits set.
fn cidr(what: &str, text: &str) -> Result<IpNet, Invalid> {
    let parsed: IpNet = text.parse().map_err(|_| {
        Invalid::argument(format!(
            "invalid {what} {}: invalid CIDR block notation",
            shown(text)
        ))
    })?;
    if parsed.trunc() != parsed {
        return Err(Invalid::argument(format!(
            "invalid {what} {parsed}: it should be {}",
            parsed.trunc()
        )));
    }
    Ok(parsed)
}

fn usable(spec: &NetworkSpec, subnet: &IpNet) -> Result<(), Invalid> {
    let smallest = subnet.max_prefix_len() - HOST_BITS_MIN;
    let is_reserved = match subnet.network() {
        IpAddr::V4(addr) => {
            addr.is_loopback() || addr.is_link_local() || matches!(addr.octets()[0], 0 | 224..)
        }
        // An IPv6 subnet is reserved unless it is global unicast (2000::/3) or unique local.
        IpAddr::V6(addr) => addr.octets()[0] >> 5 != 1 && !addr.is_unique_local(),
    };
    let why = match subnet {
        _ if !(PREFIX_MIN..=smallest).contains(&subnet.prefix_len()) => {
            &format!("its size must be between /{PREFIX_MIN} and /{smallest}")
        }
        _ if is_reserved => "these addresses are reserved",
        IpNet::V6(_) if !spec.ipv6 => "the network must be created with --ipv6",
        IpNet::V4(_) if spec.no_ipv4 => "IPv4 is disabled on the network",
        _ => return Ok(()),
    };
    Err(Invalid::argument(format!("invalid subnet {subnet}: {why}")))
}

/// Formats user input for an error message, quoting it unless it is short and printable.
fn shown(text: &str) -> String {
    if text.len() <= 64 && text.bytes().all(|b| b.is_ascii_graphic()) {
        text.to_owned()
    } else {
        text::quoted(text)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use swarm_proto::v1::{Annotations, IpamOptions};

    use super::*;

    fn pool(subnet: &str, range: &str, gateway: &str) -> IpamPool {
        IpamPool {
            subnet: subnet.to_owned(),
            ip_range: range.to_owned(),
            gateway: gateway.to_owned(),
            ..IpamPool::default()
        }
    }

    fn spec(configs: Vec<IpamPool>, options: &[(&str, &str)]) -> NetworkSpec {
        NetworkSpec {
            annotations: Some(Annotations {
                name: "net".to_owned(),
                ..Default::default()
            }),
            driver: "overlay".to_owned(),
            driver_opts: options
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
            ipam: Some(IpamOptions {
                driver: String::new(),
                configs,
            }),
            ..Default::default()
        }
    }

    fn refused(configs: Vec<IpamPool>) -> String {
        network_spec(&spec(configs, &[])).unwrap_err().to_string()
    }

    #[test]
    fn well_formed_networks_are_accepted() {
        let two = vec![
            pool("10.50.1.0/24", "10.50.1.128/25", "10.50.1.254"),
            pool("10.50.2.0/24", "", ""),
        ];
        assert_eq!(network_spec(&spec(two, &[(option::MTU, "1400")])), Ok(1400));
        assert_eq!(network_spec(&spec(Vec::new(), &[])), Ok(0));
    }

    #[test]
    fn bad_addresses_are_named() {
        assert_eq!(
            refused(vec![pool("foo", "", "")]),
            "invalid subnet foo: invalid CIDR block notation"
        );
        assert_eq!(
            refused(vec![pool("10.50.1.5/24", "", "")]),
            "invalid subnet 10.50.1.5/24: it should be 10.50.1.0/24"
        );
        assert_eq!(
            refused(vec![pool("10.50.1.0/24", "", "10.50.2.1")]),
            "no matching subnet for gateway 10.50.2.1"
        );
        assert_eq!(
            refused(vec![pool("", "", "10.50.2.1")]),
            "no matching subnet for gateway 10.50.2.1"
        );
        assert_eq!(
            refused(vec![pool("10.50.1.0/24", "10.51.1.0/25", "")]),
            "no matching subnet for range 10.51.1.0/25"
        );
        assert_eq!(
            refused(vec![
                pool("10.50.0.0/16", "", ""),
                pool("10.50.1.0/24", "", "")
            ]),
            "multiple overlapping subnet configuration is not supported"
        );
        for reserved in ["127.0.0.0/8", "224.0.0.0/8", "169.254.0.0/16", "0.0.0.0/8"] {
            assert!(refused(vec![pool(reserved, "", "")]).contains("reserved"));
        }
        assert!(refused(vec![pool("10.0.0.0/30", "", "")]).contains("/29"));
        assert!(refused(vec![pool("10.50.1.0/24", "", "10.50.1.0")]).contains("first or last"));
        assert!(refused(vec![pool("fd00::/64", "", "")]).contains("--ipv6"));
    }

    #[test]
    fn options_are_validated_unless_they_have_no_meaning() {
        for bad in ["67", "65536", "-1", "x", ""] {
            let error = network_spec(&spec(Vec::new(), &[(option::MTU, bad)])).unwrap_err();
            assert!(error.to_string().contains("68 to 65535"), "{bad}");
        }
        assert!(network_spec(&spec(Vec::new(), &[("encrypted", "")])).is_ok());
        for bad in [
            ("encrypted", "perhaps"),
            (option::PARENT, "eth0"),
            (option::GATEWAY_MODE, "routed"),
        ] {
            assert!(network_spec(&spec(Vec::new(), &[bad])).is_err(), "{bad:?}");
        }
        assert!(
            network_spec(&spec(Vec::new(), &[("swarm.colour", "red")]))
                .unwrap_err()
                .to_string()
                .contains("unknown driver option \"swarm.colour\"")
        );
        for ignored in [
            ("com.docker.network.bridge.name", "br-x"),
            (option::VXLAN_IDS, "4200"),
        ] {
            assert_eq!(network_spec(&spec(Vec::new(), &[ignored])), Ok(0));
        }
        let other = NetworkSpec {
            driver: "weave".to_owned(),
            ..spec(Vec::new(), &[])
        };
        assert!(
            network_spec(&other)
                .unwrap_err()
                .to_string()
                .contains("overlay, macvlan and bridge")
        );
    }

    proptest! {
        #[test]
        fn no_input_makes_the_check_panic(
            name in any::<String>(), driver in any::<String>(), opts in any::<BTreeMap<String, String>>(),
            pools in proptest::collection::vec(("[0-9a-f./:]{0,20}", "[0-9./]{0,20}", "[0-9a-f.:]{0,20}"), 0..4),
        ) {
            let configs = pools.iter().map(|(s, r, g)| pool(s, r, g)).collect();
            let mut spec = spec(configs, &[]);
            let _ = network_spec(&spec);
            spec.annotations = Some(Annotations { name, ..Default::default() });
            spec.driver = driver;
            spec.driver_opts = opts;
            let _ = network_spec(&spec);
        }
    }
}
