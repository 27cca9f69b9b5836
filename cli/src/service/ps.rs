//! `swarm service ps`

use std::collections::BTreeMap;

use swarm_proto::v1::ListTasksRequest;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::filter::ParsedFilters;
use crate::output::list;
use crate::tasks::{self, TaskList};

/// List the tasks of one or more services
#[derive(clap::Args, Debug)]
pub struct Ps {
    #[command(flatten)]
    list: TaskList,
    /// Service names or IDs
    #[arg(required = true)]
    services: Vec<String>,
}

/// Prints the tasks, then an error for each missing service.
pub async fn run(flags: Ps, daemon: &Daemon) -> Result {
    let given = ParsedFilters::parse(&flags.list.filter, tasks::FILTERS)?;
    let (found, errors) = super::get_all(daemon, &flags.services).await?;
    let services: BTreeMap<_, _> = found.into_iter().map(|one| (one.id.clone(), one)).collect();
    if !services.is_empty() {
        let request = ListTasksRequest {
            services: services.keys().cloned().collect(),
            ..tasks::request(&given)?
        };
        tasks::show(daemon, request, &given, &flags.list, &services).await?;
    }
    list::finish(&errors)
}
