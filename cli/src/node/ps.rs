//! `swarm node ps`

use std::collections::BTreeMap;

use swarm_proto::v1::ListTasksRequest;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::filter::ParsedFilters;
use crate::node_choice::one_node_notice;
use crate::output;
use crate::tasks::{self, TaskList};

/// List tasks running on one or more nodes, defaults to current node
#[derive(clap::Args, Debug)]
pub struct Ps {
    #[command(flatten)]
    list: TaskList,
    /// Node names or IDs
    nodes: Vec<String>,
}

/// Prints the tasks of the nodes.
pub async fn run(flags: Ps, daemon: &Daemon) -> Result {
    let given = ParsedFilters::parse(&flags.list.filter, tasks::FILTERS)?;
    let own = vec!["self".to_owned()];
    let mut nodes = Vec::new();
    for reference in if flags.nodes.is_empty() {
        &own
    } else {
        &flags.nodes
    } {
        nodes.push(super::get(daemon, reference).await?.id);
    }
    let request = ListTasksRequest {
        nodes,
        ..tasks::request(&given)?
    };
    tasks::show(daemon, request, &given, &flags.list, &BTreeMap::new()).await?;
    if flags.nodes.is_empty() && !flags.list.format.quiet {
        let remedy = "`swarm node ps $(swarm node ls -q)` shows all";
        if let Some(notice) = one_node_notice(remedy, daemon.engine().target()).await {
            output::warn(&notice);
        }
    }
    Ok(())
}
