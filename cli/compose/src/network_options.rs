//! Converts the driver, driver options and address pools of a top-level network.

use std::collections::BTreeMap;

use ipnet::IpNet;
use swarm_proto::network::option;
use swarm_proto::v1::{IpamOptions, IpamPool, NetworkSpec};
use swarm_proto::validate::network_option;

use super::fields::{Field, Fields};

const OVERLAY: &str = "overlay";
const OVERLAY_OPTIONS: [&str; 4] = [
    option::MTU,
    option::ENCRYPTED,
    option::GATEWAY_MODE,
    option::ALLOW,
];

/// Returns the spec of a network, without its name and labels.
pub fn spec(network: &Fields<'_>) -> NetworkSpec {
    let driver = network
        .non_empty("driver")
        .map_or(OVERLAY, |field| driver(&field));
    let is_bridge = network.text("driver") == "bridge";
    let ipv6 = network.boolean("enable_ipv6");
    for pair in network.get("driver_opts").iter().flat_map(Field::pairs) {
        let value = pair.value.as_deref().unwrap_or_default();
        if network_option::of_cluster_network(&pair.name, value).is_err() {
            pair.field.problem(
                "restricts traffic, and cannot be applied to a cluster network: remove it; for the same effect, use `internal: true`, rules in the option `swarm.allow`, or addresses in `ports`",
            );
        }
    }
    NetworkSpec {
        driver: driver.to_owned(),
        driver_opts: match network.get("driver_opts") {
            Some(options) if driver == OVERLAY => overlay_options(&options, is_bridge),
            _ => network.labels("driver_opts"),
        },
        no_ipv4: network.get("enable_ipv4").and_then(|field| field.boolean()) == Some(false),
        ipv6,
        internal: network.boolean("internal"),
        attachable: network.boolean("attachable"),
        ipam: network.get("ipam").map(|field| ipam(&field, ipv6)),
        ..NetworkSpec::default()
    }
}

/// Rejects the driver options of an external network that are meant to restrict its traffic.
pub fn check_external(network: &Fields<'_>) {
    for pair in network.get("driver_opts").iter().flat_map(Field::pairs) {
        let (name, value) = (
            pair.name.as_str(),
            pair.value.as_deref().unwrap_or_default(),
        );
        let encrypts = name == option::ENCRYPTED && !matches!(value, "false" | "0");
        if encrypts
            || name == option::ALLOW
            || network_option::of_cluster_network(name, value).is_err()
        {
            pair.field.problem(
                "cannot be applied to an external network, which is used as it exists: set it on that network, and remove it here",
            );
        }
    }
}

fn driver(field: &Field<'_>) -> &'static str {
    match field.text() {
        Some("macvlan") => return "macvlan",
        Some(OVERLAY) | None => {}
        Some("bridge" | "default") => {
            field.warn("a bridge network does not span nodes: using overlay instead");
        }
        Some(_) => field.invalid("must be overlay or macvlan"),
    }
    OVERLAY
}

/// Reads the options of an overlay network. Unknown ones have no effect. They are stored, as in
/// Docker, unless they were written for a bridge.
fn overlay_options(field: &Field<'_>, is_bridge: bool) -> BTreeMap<String, String> {
    let mut options = BTreeMap::new();
    for pair in field.pairs() {
        let mut value = pair.value.unwrap_or_default();
        match (pair.name.as_str(), value.as_str()) {
            (option::ENCRYPTED, "" | "true" | "True" | "yes" | "1") => {}
            (option::ENCRYPTED, "false" | "0") => pair.field.warn(
                "the network is not encrypted; Docker encrypts it whatever the value of this option",
            ),
            (option::ENCRYPTED, _) => "true".clone_into(&mut value),
            (name, _) if OVERLAY_OPTIONS.contains(&name) => {}
            // Dropping a misspelled `swarm.allow` would leave the network without its policy.
            (name, _) if name.starts_with("swarm.") => {
                let hint = format!("unknown driver option: did you mean `{}`?", option::ALLOW);
                pair.field.problem(hint);
            }
            _ => {
                pair.field.ignore("an overlay network has no such option");
                if is_bridge {
                    continue;
                }
            }
        }
        options.insert(pair.name, value);
    }
    options
}

fn ipam(field: &Field<'_>, has_ipv6: bool) -> IpamOptions {
    let fields = field.map(&["config", "driver", "options"]);
    let options = fields.get("options");
    if let Some(field) = options.filter(|field| !field.is_empty_or_false()) {
        field.ignore("the default IPAM driver has no options");
    }
    fields.keyword("driver", &[("default", ())]);
    let pools = fields.items("config");
    IpamOptions {
        driver: String::new(),
        configs: pools
            .iter()
            .filter_map(|field| pool(field, has_ipv6))
            .collect(),
    }
}

/// Reads an entry of `ipam.config`; `None` if it is empty or ignored.
fn pool(field: &Field<'_>, has_ipv6: bool) -> Option<IpamPool> {
    let fields = field.map(&["aux_addresses", "gateway", "ip_range", "subnet"]);
    let mut pool = IpamPool {
        subnet: fields.text("subnet"),
        ip_range: fields.text("ip_range"),
        gateway: fields.text("gateway"),
        auxiliary_addresses: fields.labels("aux_addresses"),
    };
    if let Some(given) = fields.non_empty("subnet") {
        let subnet: IpNet = given.read("must be a subnet, e.g. 10.5.0.0/24", str::parse)?;
        if subnet.addr().is_ipv6() && !has_ipv6 {
            given.ignore("an IPv6 subnet needs `enable_ipv6: true`");
            return None;
        }
        if subnet.trunc() != subnet {
            given.warn(format!("has host bits set: using {}", subnet.trunc()));
            pool.subnet = subnet.trunc().to_string();
        }
    }
    (pool != IpamPool::default()).then_some(pool)
}
