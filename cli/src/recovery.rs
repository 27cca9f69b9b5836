//! `swarm restore` and `swarm recover`.

mod hosts;
pub mod recover;
mod rehearsal;
pub mod restore;
mod resumed;
pub mod running;
mod states;

use std::collections::BTreeMap;

use serde_json::{Value, json};
use swarm_proto::v1::{NodeAddresses, Recovered};

#[derive(clap::Args, Clone, Debug)]
struct Addresses {
    /// Advertised address of this manager (format: "<ip|interface>[:port]")
    #[arg(long)]
    advertise_addr: Option<String>,
    /// Listen address (format: "<ip|interface>[:port]")
    #[arg(long)]
    listen_addr: Option<String>,
    /// Address or interface to use for data path traffic
    #[arg(long, requires = "advertise_addr")]
    data_path_addr: Option<String>,
}

impl From<Addresses> for NodeAddresses {
    fn from(flags: Addresses) -> Self {
        Self {
            advertise_addr: flags.advertise_addr.unwrap_or_default(),
            listen_addr: flags.listen_addr.unwrap_or_default(),
            data_path_addr: flags.data_path_addr.unwrap_or_default(),
        }
    }
}

/// Describes what a backup or a retained log contains.
fn contents_as_json(found: &Recovered) -> Value {
    json!({"Objects": found.objects, "Nodes": found.nodes})
}

/// Formats object counts, e.g. "1 network, 2 services".
fn counted(objects: &BTreeMap<String, u64>) -> String {
    let there = objects.iter().filter(|(_, count)| **count > 0);
    let parts: Vec<String> = there
        .map(|(kind, count)| format!("{count} {kind}{}", if *count == 1 { "" } else { "s" }))
        .collect();
    if parts.is_empty() {
        "no objects".to_owned()
    } else {
        parts.join(", ")
    }
}
