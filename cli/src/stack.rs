//! `swarm stack …`

mod build;
mod checks;
pub mod deploy;
mod equivalent;
mod errors;
mod files;
mod history;
mod hooks;
mod logs;
mod ls;
mod plan;
mod prepare;
mod rm;
mod rollback;
mod urls;
mod wait;

use std::collections::BTreeMap;

use swarm_proto::v1::{Filters, ListServicesRequest, ListTasksRequest, Service};

use self::deploy::Defaults;
use crate::daemon::Daemon;
use crate::engine::Target;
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
    #[command(mut_args = files::with_discovery)]
    Config(files::Config),
    #[command(alias = "up")]
    Deploy(Box<deploy::Deploy>),
    History(history::History),
    Logs(logs::Logs),
    #[command(alias = "list")]
    Ls(ls::Ls),
    Ps(Ps),
    #[command(alias = "remove", alias = "down")]
    Rm(rm::Rm),
    Rollback(rollback::Undo),
    Services(ls::Services),
}

/// Runs the subcommand.
pub async fn run(command: Command, target: &Target) -> Result {
    let daemon = || Daemon::connect(target);
    match command {
        Command::Config(flags) => files::config(flags),
        Command::Deploy(flags) => deploy::run(*flags, Defaults::Docker, target).await,
        Command::History(flags) => history::run(flags, &daemon().await?).await,
        Command::Logs(flags) => logs::run(flags, &daemon().await?).await,
        Command::Ls(flags) => ls::run(flags, &daemon().await?).await,
        Command::Ps(flags) => ps(flags, &daemon().await?).await,
        Command::Rm(flags) => rm::run(flags, &daemon().await?).await,
        Command::Services(flags) => ls::services(flags, &daemon().await?).await,
        Command::Rollback(flags) => rollback::run(flags, &daemon().await?).await,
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
