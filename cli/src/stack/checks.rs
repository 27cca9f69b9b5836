//! Compares a stack with the cluster before anything is built or changed.

use std::time::{Duration, Instant};

use swarm_compose::{Problem, Stack};
use swarm_proto::level::Gate;
use swarm_proto::v1::{InfoResponse, ServiceSpec};
use tonic::Code;

use super::files::to_failure;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::level::ClusterLevel;
use crate::output;
use crate::volume::inventory;

/// How long a node may take to report a volume that was just created.
const REPORT_MAX: Duration = Duration::from_secs(3);

/// Fails if the cluster cannot run the stack `name`, and otherwise prints the stack's warnings.
pub async fn run(daemon: &Daemon, name: &str, stack: &Stack) -> Result {
    for spec in &stack.services {
        keeps_its_networks(daemon, spec).await?;
    }
    let mut problems = Vec::new();
    for (name, errors) in &stack.external {
        match daemon.network(name, false).await {
            Ok(found) => {
                let spec = found.network.and_then(|network| network.spec);
                if !spec.is_some_and(|spec| spec.internal) {
                    problems.extend(errors.not_internal.clone());
                }
            }
            Err(failure) if failure.has_code(Code::NotFound) => {
                problems.push(errors.missing.clone())
            }
            Err(failure) if errors.not_internal.is_some() => return Err(failure),
            // The managers check that the network exists and may be used.
            Err(_) => {}
        }
    }
    if !problems.is_empty() {
        return Err(to_failure(&problems));
    }
    for name in &stack.external_volumes {
        check_external_volume(daemon, name).await?;
    }
    stack.warnings.iter().for_each(|text| output::warn(text));
    warn_about_local_binds(daemon, name, stack).await
}

/// Fails if `network_mode: bridge` would take a deployed service off its networks. Docker Swarm
/// ignores that key, so a file may have it although other services reach this one by name.
async fn keeps_its_networks(daemon: &Daemon, spec: &ServiceSpec) -> Result {
    let is_detached = |spec: &ServiceSpec| spec.task.iter().all(|task| task.networks.is_empty());
    let has_mode = spec.task.iter().any(|task| !task.network_mode().is_empty());
    if has_mode || !is_detached(spec) {
        return Ok(());
    }
    let name = spec.name();
    match crate::service::get(daemon, name).await {
        Ok(deployed) if !deployed.spec.iter().all(is_detached) => Err(format!(
            "service {name} is attached to a network, and `network_mode: bridge` would take it off: to keep it attached, remove that key; to take it off, first run `swarm service update --network-rm NETWORK {name}`"
        )
        .into()),
        Err(failure) if !failure.has_code(Code::NotFound) => Err(failure),
        _ => Ok(()),
    }
}

/// Fails if a manager may misread a service, or prune the objects of profiles that are not enabled.
pub fn for_level(level: ClusterLevel, stack: &Stack, prune: bool) -> Result {
    for spec in &stack.services {
        level.check_service(spec)?;
    }
    if prune && !stack.disabled.is_empty() && level.lacks(Gate::ConfirmedPlans) {
        return Err("--prune would remove the services of the profiles that are not enabled, because a manager is too old to keep them: finish the upgrade, enable those profiles, or deploy without --prune".into());
    }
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

/// Fails unless the cluster has a volume of this name.
async fn check_external_volume(daemon: &Daemon, name: &str) -> Result {
    let deadline = Instant::now() + REPORT_MAX;
    loop {
        let found = inventory::volumes(daemon, inventory::named(name)).await?;
        if found.iter().any(|volume| volume.name() == name) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!(
                "external volume {name} not found: check its name with `swarm volume ls --all-nodes`, create it with `swarm volume create {name}`, or remove `external`"
            )
            .into());
        }
        tokio::time::sleep(REPORT_MAX / 10).await;
    }
}
