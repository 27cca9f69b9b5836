//! `swarm network update`

use std::collections::BTreeSet;

use swarm_proto::policy::Rule;
use swarm_proto::v1::{IpamPool, UpdateNetworkRequest};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Update a network while it is in use
#[derive(clap::Args, Debug)]
#[command(group(clap::ArgGroup::new("change").required(true).multiple(true)))]
pub struct Update {
    /// Add a subnet in CIDR format, or "auto" to allocate one from the default address pool
    #[arg(long, group = "change", value_name = "SUBNET")]
    subnet_add: Vec<String>,
    /// Add a policy rule 'FROM->TO[:PORT[-PORT][/udp]]', where each side is a service,
    /// container/NAME or *; once a rule exists, all other connections are denied
    #[arg(long, group = "change", value_name = "RULE")]
    allow: Vec<String>,
    /// Remove a policy rule and close the connections that it allowed
    #[arg(long, group = "change", value_name = "RULE")]
    allow_rm: Vec<String>,
    /// Remove the policy and allow all connections
    #[arg(long, group = "change", conflicts_with_all = ["allow", "allow_rm"])]
    allow_all: bool,
    /// Rotate the keys of an encrypted network now
    #[arg(long, group = "change")]
    rotate_keys: bool,
    /// Network name or ID
    network: String,
}

/// Updates the network and prints its name.
pub async fn run(flags: Update, daemon: &Daemon) -> Result {
    let pool = |subnet: String| IpamPool {
        subnet: if subnet == "auto" {
            String::new()
        } else {
            subnet
        },
        ..IpamPool::default()
    };
    let rules: Vec<Rule> = flags
        .allow
        .iter()
        .filter_map(|text| text.parse().ok())
        .collect();
    let request = UpdateNetworkRequest {
        r#ref: flags.network.clone(),
        subnets_add: flags.subnet_add.into_iter().map(pool).collect(),
        allow_add: flags.allow,
        allow_rm: flags.allow_rm,
        allow_all: flags.allow_all,
        rotate_keys: flags.rotate_keys,
    };
    let network = daemon.control().update_network(request).await?.into_inner();
    if network
        .policy()
        .is_some_and(|policy| policy.allow.is_empty())
    {
        output::warn(
            "No rules are left, so all connections are denied. Use --allow-all to allow them.",
        );
    }
    // Warn about rules that name an unknown service. Such rules are valid, but probably typos.
    let mut unknown: BTreeSet<&str> = rules.iter().flat_map(Rule::services).collect();
    if !unknown.is_empty() {
        let detail = daemon.network(&network.id, true).await?;
        unknown.retain(|name| {
            !detail
                .services
                .iter()
                .any(|service| service.name.eq_ignore_ascii_case(name))
        });
    }
    for name in unknown {
        output::warn(&format!(
            "No service {name} is attached to this network. Rules match full service names, as listed by `swarm service ls`."
        ));
    }
    output::line(&flags.network)
}
