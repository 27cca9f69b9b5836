//! Keeps Docker from deleting the anonymous volumes of the tasks that an import stops.
//!
//! Docker deletes them with their task, unless another container refers to them. So each such task
//! gets a container that mounts them, and is never started.

use serde_json::{Value, json};
use swarm_docker_api::import::{Container, Mount};

use super::batch::Batch;
use super::containers::HOLDER_PREFIX;
use super::docker::Docker;
use super::hosts::Host;
use super::mounts::is_anonymous;
use crate::failure::Result;

pub async fn keep(manager: Docker<'_>, hosts: &[Host], batch: &Batch) -> Result {
    let is_moving = |name: &str| batch.services.iter().any(|it| it.source.name() == name);
    for host in hosts.iter().filter(|host| host.unavailable.is_none()) {
        let docker = manager.at(&host.place);
        let containers: Vec<Container> = docker.get("/containers/json").await?;
        for task in containers
            .iter()
            .filter(|it| it.service().is_some_and(is_moving))
        {
            check_unchanged(host, task, batch)?;
            keep_those_of(docker, task).await?;
        }
    }
    Ok(())
}

/// Fails if the task has replaced one whose anonymous volume is being copied. It has a new one.
fn check_unchanged(host: &Host, task: &Container, batch: &Batch) -> Result {
    let mut planned = host.containers.iter();
    let is_new = planned.all(|it| it.name() != task.name());
    let has_nested = |mount: &Mount| {
        let mut volumes = batch.volumes.iter();
        volumes.any(|it| it.place == host.place && it.name == mount.name && !it.nested.is_empty())
    };
    if is_new && task.mounts.iter().any(has_nested) {
        Err(format!(
            "Docker has started task {} meanwhile; try again",
            task.name()
        )
        .into())
    } else {
        Ok(())
    }
}

async fn keep_those_of(docker: Docker<'_>, task: &Container) -> Result {
    let anonymous = task.mounts.iter().filter(|mount| is_anonymous(&mount.name));
    let mounts = Vec::from_iter(anonymous.map(|mount| {
        let options = json!({"NoCopy": true});
        json!({"Type": "volume", "Source": mount.name, "Target": mount.destination, "VolumeOptions": options})
    }));
    let name = format!("{HOLDER_PREFIX}{}", task.name());
    let inspect = async |name: &str| {
        docker
            .find::<Value>(&format!("/containers/{name}/json"))
            .await
    };
    if mounts.is_empty() || inspect(&name).await?.is_some() {
        return Ok(());
    }
    let Some(details) = inspect(task.name()).await? else {
        return Ok(());
    };
    let config = json!({
        "Image": details["Image"],
        "Entrypoint": ["true"],
        "HostConfig": {"Mounts": mounts, "NetworkMode": "none"},
    });
    let path = format!("/containers/create?name={name}");
    docker.post(&path, &config).await.map(drop)
}
