//! `swarm stack …`

mod deploy;
mod history;
mod ls;

use std::collections::BTreeMap;

use swarm_proto::v1::{Filters, ListServicesRequest, ListTasksRequest, Service};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::filter::Given;
use crate::tasks::{self, TaskList};

/// The label that says to which stack an object belongs.
pub(crate) const NAMESPACE: &str = "com.docker.stack.namespace";
/// The label with the image as it stands in the file.
pub(crate) const IMAGE: &str = "com.docker.stack.image";

/// Manage stacks: the services, networks, secrets and configs of a Compose file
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
    Services(ls::Services),
    Undo(deploy::Undo),
}

/// Runs the verb.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Config(flags) => deploy::config(&flags),
        Command::Deploy(flags) => deploy::run(*flags, daemon).await,
        Command::History(flags) => history::run(flags, daemon).await,
        Command::Ls(flags) => ls::run(flags, daemon).await,
        Command::Ps(flags) => ps(flags, daemon).await,
        Command::Rm(flags) => deploy::remove(flags, daemon).await,
        Command::Services(flags) => ls::services(flags, daemon).await,
        Command::Undo(flags) => deploy::undo(flags, daemon).await,
    }
}

/// The services of a stack, by ID.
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
    /// The stack
    stack: String,
}

async fn ps(flags: Ps, daemon: &Daemon) -> Result {
    let given = Given::parse(&flags.list.filter, tasks::FILTERS)?;
    let services = services_of(daemon, &flags.stack).await?;
    if services.is_empty() {
        return Err(nothing_in(&flags.stack).into());
    }
    let request = ListTasksRequest {
        services: services.keys().cloned().collect(),
        ..tasks::request(&given)?
    };
    tasks::show(daemon, request, &given, &flags.list, &services).await
}
