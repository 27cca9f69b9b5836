//! `swarm node inspect`

use swarm_docker_api::swarm::node;
use swarm_proto::v1::Node;
use tonic::Code;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::human::{rfc3339, show_size};
use crate::output::list;
use crate::pretty::Pretty;
use crate::tasks::capitalize;

/// Display detailed information on one or more nodes
#[derive(clap::Args, Debug)]
pub struct Inspect {
    /// Format output using a Go template
    #[arg(short, long)]
    format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pretty: bool,
    /// Node names or IDs, or "self"
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// Prints the nodes found, then an error for each missing one.
pub async fn run(flags: Inspect, daemon: &Daemon) -> Result {
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for reference in &flags.nodes {
        match super::get(daemon, reference).await {
            Err(failure) if failure.has_code(Code::NotFound) => missing.push(failure),
            node => found.push(node?),
        }
    }
    if !flags.pretty {
        let root_ca = if found.is_empty() {
            None
        } else {
            daemon.cluster().await?.root_ca
        };
        let objects: Vec<_> = found
            .iter()
            .map(|node| node::Node::extended(node, root_ca.as_ref()))
            .collect();
        return list::inspected(flags.format.as_deref(), &objects, &missing);
    }
    output::print(&output::Text::paragraphs(found.iter().map(pretty)))?;
    list::finish(&missing)
}

fn pretty(node: &Node) -> output::Text {
    let status = node.status.clone().unwrap_or_default();
    let description = node.description.clone().unwrap_or_default();
    let mut out = Pretty::new();
    out.put("ID", &node.id);
    out.labels("Labels", node.labels());
    out.put("Hostname", &description.hostname);
    let created = node.meta.and_then(|meta| meta.created_at);
    out.put("Joined at", &rfc3339(created.as_ref()));
    out.head("Status");
    out.indented("State", &capitalize(status.state().word()));
    out.indented_some("Message", &status.message);
    out.indented("Availability", &capitalize(node.availability().word()));
    out.indented("Address", &status.addr);
    if let Some(manager) = &node.manager_status {
        out.head("Manager Status");
        out.indented("Address", &manager.addr);
        out.indented("Raft Status", &capitalize(manager.reachability().word()));
        out.indented("Leader", if manager.leader { "Yes" } else { "No" });
    }
    let platform = description.platform.unwrap_or_default();
    out.head("Platform");
    out.indented("Operating System", &platform.os);
    out.indented("Architecture", &platform.architecture);
    let resources = description.resources.unwrap_or_default();
    out.head("Resources");
    out.indented("CPUs", &(resources.nano_cpus / 1_000_000_000).to_string());
    out.indented("Memory", &show_size(resources.memory_bytes));
    out.put("Engine Version", &description.engine_version);
    out.labels("Engine Labels", &description.engine_labels);
    out.done()
}
