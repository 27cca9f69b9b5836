//! `swarm stack ls` and `swarm stack services`.

use std::collections::BTreeMap;

use swarm_proto::v1::{Filters, ListServicesRequest};

use super::{NAMESPACE, nothing_in};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::list::{self, Columns, Format, Row};
use crate::service;

/// List stacks
#[derive(clap::Args, Debug)]
pub struct Ls {
    #[command(flatten)]
    format: Format,
}

const COLUMNS: Columns = &[("Name", "NAME"), ("Services", "SERVICES")];

/// Prints the stacks that have services.
pub async fn run(flags: Ls, daemon: &Daemon) -> Result {
    let request = ListServicesRequest {
        filters: Some(Filters {
            labels: vec![NAMESPACE.to_owned()],
            ..Filters::default()
        }),
        ..ListServicesRequest::default()
    };
    let mut stacks: BTreeMap<String, u64> = BTreeMap::new();
    for service in daemon.services(request).await? {
        if let Some(stack) = service.labels().get(NAMESPACE) {
            *stacks.entry(stack.clone()).or_default() += 1;
        }
    }
    let rows: Vec<Row> = stacks
        .into_iter()
        .map(|(name, services)| Row::new([("Name", name), ("Services", services.to_string())]))
        .collect();
    list::show(&flags.format, COLUMNS, &rows)
}

/// List the services in the stack
#[derive(clap::Args, Debug)]
pub struct Services {
    #[command(flatten)]
    list: service::ls::Ls,
    /// Stack name
    stack: String,
}

/// Prints the stack's services in the format of `service ls`.
pub async fn services(mut flags: Services, daemon: &Daemon) -> Result {
    if super::services_of(daemon, &flags.stack).await?.is_empty() {
        return Err(Failure::Missing(nothing_in(&flags.stack)));
    }
    let of_stack = format!("label={NAMESPACE}={}", flags.stack);
    flags.list.filter.push(of_stack);
    service::ls::run(flags.list, daemon).await
}
