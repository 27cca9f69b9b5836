//! Stops services on one side, so that they can start on the other.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use swarm_docker_api::import::Container;
use swarm_proto::v1::{NodeState, ObjectKind, RemoveServiceRequest, TaskState};
use tonic::Code;

use super::batch::Batch;
use super::docker::{Docker, poll};
use super::hosts::Host;
use super::model::{Node, Task};
use super::report::say;
use super::source::{Phase, Source};
use super::{mounts, snapshot};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Maximum time for Docker to assign a task to a node, or to accept an update.
const SCHEDULE_TIMEOUT: Duration = Duration::from_secs(20);

/// Updates the batch's services in Docker so that their tasks stop.
pub async fn stop_in_docker(docker: Docker<'_>, batch: &Batch) -> Result {
    // The first copy can take hours, and its plan holds only while the tasks stay where they were.
    let (current, _) = snapshot::services(docker).await?;
    let mut running = Vec::new();
    for planned in batch.services.iter().map(|service| &service.source) {
        let same = current.iter().find(|now| {
            (&now.id, &now.spec, now.phase) == (&planned.id, &planned.spec, planned.phase)
                && (now.slots == planned.slots || mounts::lasting(now).is_empty())
        });
        let name = planned.name();
        let same = same.ok_or(format!(
            "service {name} has changed in Docker meanwhile; try again"
        ))?;
        running.extend((same.phase != Phase::Stopped && !same.is_job()).then_some(same));
    }
    let deployments = snapshot::deployments(docker.daemon, running.clone()).await?;
    for source in running {
        let deployment = source.stack().and_then(|it| deployments.get(it)).copied();
        say(&format!("Stopping service {} in Docker", source.name()));
        update(docker, source, &source.stopped_spec(deployment)).await?;
    }
    Ok(())
}

async fn update(docker: Docker<'_>, source: &Source, spec: &Value) -> Result {
    let path = format!("/services/{}", source.id);
    let attempt = async || {
        let version = &docker.get::<Value>(&path).await?["Version"]["Index"];
        match docker
            .post(&format!("{path}/update?version={version}"), spec)
            .await
        {
            // Docker's managers also change a service's version, to record the progress of an update.
            // Docker has no status code for this conflict.
            Err(failure) if failure.reason().ends_with("update out of sequence") => {
                Ok(Err(failure.reason()))
            }
            done => done.map(|_| Ok(())),
        }
    };
    poll(SCHEDULE_TIMEOUT, attempt).await
}

/// Waits until no task of the batch's services runs or is about to start in Docker.
pub async fn wait_for_docker(manager: Docker<'_>, hosts: &[Host], batch: &Batch) -> Result {
    let sources = || batch.services.iter().map(|service| &service.source);
    let limit = sources()
        .map(Source::stop_timeout)
        .max()
        .unwrap_or_default();
    let stopped = async || {
        let tasks: Vec<Task> = manager.get("/tasks").await?;
        for host in hosts.iter().filter(|host| host.docker.is_ready()) {
            // The managers' view may be outdated, so the host is asked too.
            let containers: Vec<Container> = match host.unavailable {
                None => manager.at(&host.place).get("/containers/json").await?,
                Some(_) => Vec::new(),
            };
            let runs = |source: &&Source| {
                let mut there = tasks.iter().filter(|task| task.node_id == host.docker.id);
                there.any(|task| task.service_id == source.id && task.is_live())
                    || containers
                        .iter()
                        .any(|it| it.service() == Some(source.name()))
            };
            if let Some(source) = sources().find(runs) {
                let (name, node) = (source.name(), host.docker.hostname());
                return Ok(Err(format!(
                    "Docker has not stopped service {name} on {node}"
                )));
            }
        }
        Ok(Ok(()))
    };
    poll(limit, stopped).await
}

/// Removes these services here, and waits until their tasks have stopped. Keeps their volumes.
pub async fn stop_here(daemon: &Daemon, names: &BTreeSet<String>) -> Result {
    for service in daemon.services(Default::default()).await? {
        if names.contains(service.name()) {
            say(&format!("Removing service {}", service.name()));
            let request = RemoveServiceRequest { r#ref: service.id };
            match daemon.control().remove_service(request).await {
                Err(status) if status.code() != Code::NotFound => return Err(status.into()),
                _ => {}
            }
        }
    }
    let pending = async || {
        let nodes = daemon.nodes(Default::default()).await?;
        let mut lines = Vec::new();
        for task in daemon.tasks(Default::default()).await? {
            let name = task.service_name();
            let is_live = names.contains(name) && task.state() <= TaskState::Running;
            let Some(node) = nodes.iter().find(|node| is_live && node.id == task.node_id) else {
                continue;
            };
            let host = node.hostname();
            match node.status.iter().any(|it| it.state() == NodeState::Down) {
                true => {
                    output::warn_once(&format!("node {host} is down, and may still run {name}"))
                }
                false => lines.push(format!("{name} runs on {host}")),
            }
        }
        Ok(lines)
    };
    (daemon.follow(&[ObjectKind::Task, ObjectKind::Node], true, pending)).await
}

/// Restores the specs that these services had in Docker before an import stopped them.
pub async fn start_in_docker(docker: Docker<'_>, names: &BTreeSet<String>) -> Result {
    let (sources, _) = snapshot::services(docker).await?;
    let nodes: Vec<Node> = docker.get("/nodes").await?;
    let stopped = (sources.iter()).filter(|it| it.is_changed && names.contains(it.name()));
    // One failure must not leave the other services stopped.
    let results = join_all(stopped.map(|source| restart(docker, &nodes, source))).await;
    results.into_iter().collect()
}

async fn restart(docker: Docker<'_>, nodes: &[Node], source: &Source) -> Result {
    let name = source.name();
    say(&format!("Starting service {name} in Docker"));
    let filters = json!({"service": [source.id]}).to_string();
    let path = format!(
        "/tasks?filters={}",
        utf8_percent_encode(&filters, NON_ALPHANUMERIC)
    );
    let live_tasks = async || {
        let tasks: Vec<Task> = docker.get(&path).await?;
        let is_ready = |id: &str| nodes.iter().any(|node| node.id == id && node.is_ready());
        let live = tasks
            .iter()
            .filter(|it| it.is_live() && is_ready(&it.node_id));
        Result::Ok(live.count() as u64)
    };
    if source.phase == Phase::Stopped {
        // A new task would share its volume with an old one that is still shutting down.
        let why = format!("Docker has not stopped the old tasks of service {name}");
        let ended = async || Ok((live_tasks().await? == 0).then_some(()).ok_or(why.clone()));
        poll(source.stop_timeout(), ended).await?;
    }
    let has_data = !mounts::lasting(source).is_empty();
    let ids: Vec<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
    for (replicas, spec) in source.return_steps(&ids).filter(|_| has_data) {
        update(docker, source, &spec).await?;
        let why = "Docker does not place it on the node that has its volume";
        let placed = async || {
            Ok((live_tasks().await? >= replicas)
                .then_some(())
                .ok_or(why.to_owned()))
        };
        if let Err(failure) = poll(SCHEDULE_TIMEOUT, placed).await {
            output::warn(&format!(
                "{name}.{replicas} may start with other data or none: {}",
                failure.reason()
            ));
            break;
        }
    }
    update(docker, source, &source.restored_spec()).await
}
