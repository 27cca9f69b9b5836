//! Starts the services that an import has stopped in Docker again: each slot on its node, with the
//! image that it ran.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::docker::{Docker, SCHEDULE_TIMEOUT, poll};
use super::model::{Node, PAUSED, Task};
use super::report::say;
use super::snapshot::{self, CONCURRENCY, Snapshot};
use super::source::{Phase, STEERED_MAX, Source};
use super::{mounts, versions};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{auth, output};

/// The image to set for each service whose tag may no longer mean the one that it ran.
pub type Pins = BTreeMap<String, String>;

/// Asks the registries whether the tags of these services have moved.
pub async fn pins(daemon: &Daemon, snapshot: &Snapshot, names: &BTreeSet<String>) -> Pins {
    let unpinned = snapshot.services.iter().filter(|it| {
        names.contains(it.name()) && !it.images.is_empty() && !it.image().contains('@')
    });
    let pin = async |source: &Source| {
        let image = source.image();
        let now = snapshot::in_registry(daemon, image, auth::for_query(image)).await;
        let pin = versions::for_way_back(&snapshot.hosts, source, now.as_deref())?;
        Some((source.name().to_owned(), pin))
    };
    let found = stream::iter(unpinned)
        .map(pin)
        .buffer_unordered(CONCURRENCY);
    found.filter_map(std::future::ready).collect().await
}

/// Whether only pausing the other Docker nodes sends each slot to its own data.
pub fn needs_pauses(source: &Source) -> bool {
    source.leaves_choice() && mounts::per_slot(source).is_some()
}

/// Restores the specs that these services had in Docker before an import stopped them.
pub async fn start(docker: Docker<'_>, names: &BTreeSet<String>, pins: &Pins) -> Result {
    pause_only(docker, &[]).await?;
    let (mut sources, _) = snapshot::services(docker).await?;
    sources.retain(|it| it.is_changed && names.contains(it.name()));
    for source in &mut sources {
        if let Some(image) = pins.get(source.name()) {
            source.spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
        }
    }
    let nodes: Vec<Node> = docker.get("/nodes").await?;
    // A pause concerns all services, so those that need one come last, one at a time.
    let (alone, together): (Vec<_>, Vec<_>) = sources.iter().partition(|it| needs_pauses(it));
    // One failure must not leave the other services stopped.
    let mut results = join_all(together.iter().map(|it| restart(docker, &nodes, it))).await;
    for source in alone {
        results.push(restart(docker, &nodes, source).await);
    }
    results.into_iter().collect()
}

async fn restart(docker: Docker<'_>, nodes: &[Node], source: &Source) -> Result {
    let name = source.name();
    say(&format!("Starting service {name} in Docker"));
    if source.phase == Phase::Stopped {
        // A new task would share its volume with an old one that is still shutting down.
        let why = format!("Docker has not stopped the old tasks of service {name}");
        let ended = async || {
            let count = placed_tasks(docker, nodes, source).await?;
            Ok((count == 0).then_some(()).ok_or(why.clone()))
        };
        poll(source.stop_timeout(), ended).await?;
    }
    let data_nodes = source.data_nodes();
    let takes_tasks = |id: &&str| nodes.iter().any(|it| it.id == *id && it.takes_tasks());
    if mounts::has_host_data(source)
        || (data_nodes.len() <= STEERED_MAX && data_nodes.iter().all(takes_tasks))
    {
        let steered = steer(docker, nodes, source).await;
        if needs_pauses(source) {
            pause_only(docker, &[]).await?;
        }
        steered?;
    }
    let path = format!("/services/{}", source.id);
    docker.update(&path, |_| source.restored_spec()).await
}

/// Starts the slots one by one on their nodes.
async fn steer(docker: Docker<'_>, nodes: &[Node], source: &Source) -> Result {
    let ids: Vec<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
    let (data_nodes, path) = (source.data_nodes(), format!("/services/{}", source.id));
    for (replicas, spec) in source.return_steps(&ids) {
        if needs_pauses(source) {
            let mut rivals = data_nodes[..replicas as usize].to_vec();
            let own = rivals.pop();
            rivals.retain(|id| Some(*id) != own);
            pause_only(docker, &rivals).await?;
        }
        docker.update(&path, |_| spec.clone()).await?;
        let why = "Docker does not place it on the node where it ran";
        let placed = async || {
            let count = placed_tasks(docker, nodes, source).await?;
            Ok((count >= replicas).then_some(()).ok_or(why.to_owned()))
        };
        if let Err(failure) = poll(SCHEDULE_TIMEOUT, placed).await {
            output::warn(&format!(
                "{}.{replicas} may start elsewhere, with other data or none: {}",
                source.name(),
                failure.reason()
            ));
            break;
        }
    }
    Ok(())
}

/// Counts the service's slots that have a live task on a ready node.
async fn placed_tasks(docker: Docker<'_>, nodes: &[Node], source: &Source) -> Result<u64> {
    let filters = json!({"service": [source.id]}).to_string();
    let filters = utf8_percent_encode(&filters, NON_ALPHANUMERIC);
    let tasks: Vec<Task> = docker.get(&format!("/tasks?filters={filters}")).await?;
    let is_ready = |id: &str| nodes.iter().any(|node| node.id == id && node.is_ready());
    let placed = tasks
        .iter()
        .filter(|it| it.is_live() && is_ready(&it.node_id));
    Ok(BTreeSet::from_iter(placed.map(|task| task.slot)).len() as u64)
}

/// Pauses these Docker nodes if they are active, and ends the pauses of this module on all others.
/// A label marks each pause, so that a later run ends it after a crash.
async fn pause_only(docker: Docker<'_>, ids: &[&str]) -> Result {
    for node in docker.get::<Vec<Node>>("/nodes").await? {
        let (pause, is_paused) = (
            ids.contains(&&*node.id),
            node.spec.labels.contains_key(PAUSED),
        );
        if pause == is_paused || (pause && node.spec.availability != "active") {
            continue;
        }
        let mut wanted = node.clone().unpaused().spec;
        if pause {
            wanted.labels.insert(PAUSED.to_owned(), "true".to_owned());
            "pause".clone_into(&mut wanted.availability);
        }
        let change = |spec: &Value| {
            let mut spec = spec.clone();
            spec["Labels"] = json!(wanted.labels);
            spec["Availability"] = json!(wanted.availability);
            spec
        };
        docker
            .update(&format!("/nodes/{}", node.id), change)
            .await?;
    }
    Ok(())
}
