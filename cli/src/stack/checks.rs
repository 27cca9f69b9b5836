//! Compares a stack with the cluster before anything is built or changed.

use std::collections::BTreeSet;

use swarm_compose::{Problem, Stack};
use swarm_proto::v1::{InfoResponse, ServiceSpec};
use tonic::Code;

use super::files::to_failure;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::service::features;
use crate::volume::inventory;

/// Fails if the cluster cannot run the stack `name`, and otherwise prints the stack's warnings.
pub async fn run(daemon: &Daemon, name: &str, stack: &Stack) -> Result {
    for spec in &stack.services {
        features::check(daemon, spec).await?;
    }
    let mut missing = Vec::new();
    for (network, problem) in &stack.external {
        let found = daemon.network(network, false).await;
        if found.is_err_and(|failure| failure.has_code(Code::NotFound)) {
            missing.push(problem.clone());
        }
    }
    if !missing.is_empty() {
        return Err(to_failure(&missing));
    }
    stack.warnings.iter().for_each(|text| output::warn(text));
    warn_about_local_binds(daemon, name, stack).await?;
    warn_about_external_volumes(daemon, &stack.external_volumes).await;
    Ok(())
}

/// Warns about the relative bind mounts of the services that may run on another machine.
async fn warn_about_local_binds(daemon: &Daemon, name: &str, stack: &Stack) -> Result {
    if stack.local_binds.is_empty() {
        return Ok(());
    }
    let is_remote = daemon.engine().target().remote().is_some();
    let node = daemon.info().await?;
    let stays_here = |bind: &Problem| {
        let is_its_service = |spec: &&ServiceSpec| {
            let key = spec.name().replacen(&format!("{name}_"), "services.", 1);
            bind.key.starts_with(&format!("{key}.volumes"))
        };
        let service = stack.services.iter().find(is_its_service);
        node.node_count <= 1 || service.is_some_and(|spec| is_constrained_to(spec, &node))
    };
    for bind in &stack.local_binds {
        if is_remote || !stays_here(bind) {
            output::warn(&bind.to_string());
        }
    }
    Ok(())
}

fn is_constrained_to(spec: &ServiceSpec, node: &InfoResponse) -> bool {
    let own = [
        format!("node.hostname=={}", node.hostname),
        format!("node.id=={}", node.node_id),
    ];
    let placement = spec.task.as_ref().and_then(|task| task.placement.as_ref());
    let mut constraints = placement.into_iter().flat_map(|it| &it.constraints);
    constraints.any(|constraint| own.contains(&constraint.replace(' ', "")))
}

/// Warns about each of these volumes that has no record. Docker accepts such a stack, so neither
/// that nor an error fails the command.
async fn warn_about_external_volumes(daemon: &Daemon, names: &BTreeSet<String>) {
    for name in names {
        let Ok(found) = inventory::volumes(daemon, inventory::named(name)).await else {
            return;
        };
        if found.iter().all(|volume| volume.name() != name) {
            output::warn(&format!(
                "no node is known to have the external volume {name}, so tasks get a new, empty \
                 volume of that name; check the name with `swarm volume ls --all-nodes`"
            ));
        }
    }
}
