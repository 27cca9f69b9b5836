//! Stops services on one side, so that they can start on the other.

use std::collections::BTreeSet;

use swarm_docker_api::import::Container;
use swarm_proto::v1::{NodeState, ObjectKind, RemoveServiceRequest, TaskState};
use tonic::Code;

use super::batch::Batch;
use super::docker::{Docker, poll};
use super::hosts::Host;
use super::model::Task;
use super::report::say;
use super::source::{Phase, Source};
use super::{mounts, snapshot};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Updates the batch's services in Docker so that their tasks stop.
pub async fn stop_in_docker(docker: Docker<'_>, batch: &Batch) -> Result {
    // The first copy can take hours, and its plan holds only while the tasks stay where they were.
    let (current, _) = snapshot::services(docker).await?;
    let mut running = Vec::new();
    for planned in batch.services.iter().map(|service| &service.source) {
        let same = current.iter().find(|now| {
            (&now.id, &now.spec, now.phase) == (&planned.id, &planned.spec, planned.phase)
                && (now.slots == planned.slots || !mounts::has_host_data(now))
        });
        let name = planned.name();
        let same = same.ok_or(format!(
            "service {name} has changed in Docker meanwhile; try again"
        ))?;
        // The way back would run a finished service again, so it is only stopped to free its ports.
        let is_idle = same.is_job() || (same.phase == Phase::Finished && same.ports.is_null());
        if same.phase != Phase::Stopped && !is_idle {
            let mut source = same.clone();
            source.images.clone_from(&planned.images);
            running.push(source);
        }
    }
    let deployments = snapshot::deployments(docker.daemon, running.iter().collect()).await?;
    for source in running {
        let deployment = source.stack().and_then(|it| deployments.get(it)).copied();
        say(&format!("Stopping service {} in Docker", source.name()));
        let path = format!("/services/{}", source.id);
        docker
            .update(&path, |_| source.stopped_spec(deployment))
            .await?;
    }
    Ok(())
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
            let request = RemoveServiceRequest {
                r#ref: service.id,
                version: 0,
            };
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
            if node.status.iter().any(|it| it.state() == NodeState::Down) {
                output::warn_once(&format!("node {host} is down, and may still run {name}"))
            } else {
                lines.push(format!("{name} runs on {host}"))
            }
        }
        Ok(lines)
    };
    daemon
        .follow(&[ObjectKind::Task, ObjectKind::Node], true, pending)
        .await
}
