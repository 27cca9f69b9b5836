//! `swarm stack …`

mod build;
mod deploy;
mod equivalent;
mod errors;
mod history;
mod hooks;
mod ls;
mod wait;

use std::collections::BTreeMap;

pub use deploy::config;
use swarm_proto::v1::{Filters, ListServicesRequest, ListTasksRequest, Service};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::filter::ParsedFilters;
use crate::tasks::{self, TaskList};

/// The label that names an object's stack.
pub(crate) const NAMESPACE: &str = "com.docker.stack.namespace";
/// The label that records the image reference as written in the Compose file.
pub(crate) const IMAGE: &str = swarm_proto::defaults::STACK_IMAGE_LABEL;
/// The label in which `swarm import` tells the scheduler on which node each slot has its data.
pub(crate) const SLOT_NODES: &str = "swarm.slot-nodes";

/// Manage stacks deployed from Compose files
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Config(deploy::Config),
    #[command(alias = "up")]
    Deploy(Box<deploy::Deploy>),
    History(history::History),
    #[command(alias = "list")]
    Ls(ls::Ls),
    Ps(Ps),
    #[command(alias = "remove", alias = "down")]
    Rm(deploy::Rm),
    #[command(visible_alias = "undo")]
    Rollback(deploy::Undo),
    Services(ls::Services),
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Config(flags) => deploy::config(&flags),
        Command::Deploy(flags) => deploy::run(*flags, daemon).await,
        Command::History(flags) => history::run(flags, daemon).await,
        Command::Ls(flags) => ls::run(flags, daemon).await,
        Command::Ps(flags) => ps(flags, daemon).await,
        Command::Rm(flags) => deploy::remove(flags, daemon).await,
        Command::Services(flags) => ls::services(flags, daemon).await,
        Command::Rollback(flags) => deploy::undo(flags, daemon).await,
    }
}

/// Returns the services of a stack, keyed by ID.
async fn services_of(daemon: &Daemon, stack: &str) -> Result<BTreeMap<String, Service>> {
    let request = ListServicesRequest {
        filters: Some(Filters {
            labels: vec![format!("{NAMESPACE}={stack}")],
            ..Filters::default()
        }),
        with_status: true,
        ..ListServicesRequest::default()
    };
    let services = daemon.services(request).await?.into_iter();
    Ok(services
        .map(|service| (service.id.clone(), service))
        .collect())
}

fn nothing_in(stack: &str) -> String {
    format!("nothing found in stack: {stack}")
}

/// List the tasks in the stack
#[derive(clap::Args, Debug)]
pub struct Ps {
    #[command(flatten)]
    list: TaskList,
    /// Stack name
    stack: String,
}

async fn ps(flags: Ps, daemon: &Daemon) -> Result {
    let given = ParsedFilters::parse(&flags.list.filter, tasks::FILTERS)?;
    let services = services_of(daemon, &flags.stack).await?;
    if services.is_empty() {
        return Err(Failure::Missing(nothing_in(&flags.stack)));
    }
    let request = ListTasksRequest {
        services: services.keys().cloned().collect(),
        ..tasks::request(&given)?
    };
    tasks::show(daemon, request, &given, &flags.list, &services).await
}
