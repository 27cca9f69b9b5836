//! `swarm network update`

use std::collections::BTreeSet;

use swarm_proto::policy::Rule;
use swarm_proto::v1::{GetNetworkRequest, IpamPool, UpdateNetworkRequest};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Change a network while it is in use
#[derive(clap::Args, Debug)]
#[command(group(clap::ArgGroup::new("change").required(true).multiple(true)))]
pub struct Update {
    /// Add a subnet in CIDR format, or "auto" for one from the cluster's pool
    #[arg(long, group = "change", value_name = "SUBNET")]
    subnet_add: Vec<String>,
    /// Allow connections: 'FROM->TO[:PORT[-PORT][/udp]]', each a service, container/NAME or *. With the first rule all others are refused
    #[arg(long, alias = "allow-add", group = "change", value_name = "RULE")]
    allow: Vec<String>,
    /// Take a rule back, and end the connections that it has allowed
    #[arg(long, group = "change", value_name = "RULE")]
    allow_rm: Vec<String>,
    /// Remove all rules: everybody reaches everybody again
    #[arg(long, group = "change", conflicts_with_all = ["allow", "allow_rm"])]
    allow_all: bool,
    /// Have the nodes of an encrypted network make new keys now
    #[arg(long, group = "change")]
    rotate_keys: bool,
    /// The network
    network: String,
}

/// Changes it and prints its name.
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
        output::warn("No rule is left: nobody may call anybody. --allow-all opens the network.");
    }
    // A rule may come before its service, but more often it has a slip in it.
    let mut unknown: BTreeSet<&str> = rules.iter().flat_map(Rule::services).collect();
    if !unknown.is_empty() {
        let detail = daemon
            .control()
            .get_network(GetNetworkRequest {
                r#ref: network.id,
                verbose: true,
            })
            .await?
            .into_inner();
        unknown.retain(|name| {
            !detail
                .services
                .iter()
                .any(|service| service.name.eq_ignore_ascii_case(name))
        });
    }
    for name in unknown {
        output::warn(&format!(
            "No service {name} is on this network now. Rules go by whole names, as `swarm service ls` has them."
        ));
    }
    output::line(&flags.network)
}
