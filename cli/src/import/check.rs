//! `swarm import --check`: says whether Docker's data can be deleted. Changes nothing.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use swarm_docker_api::import::{CHANGED_SINCE_IMPORT, Image, Volume as DockerVolume};
use swarm_proto::v1::ImportPass;

use super::batch::{DOCKER_ID, ImageCopy, Volume};
use super::hosts::Host;
use super::remains::{self, Content, Survey};
use super::report::section;
use super::snapshot::{CONCURRENCY, Snapshot, in_registry};
use super::{copy, versions};
use crate::daemon::Daemon;
use crate::engine::ApiRequest;
use crate::failure::Result;
use crate::{auth, output};

pub async fn run(daemon: &Daemon, snapshot: &Snapshot) -> Result {
    let mut survey = survey_images(daemon, snapshot).await;
    survey.unpulled = unpulled(daemon, snapshot).await;
    let everywhere = daemon.engine().whole_cluster();
    let is_partial = everywhere.is_none() && snapshot.here.nodes.len() > 1;
    let engine = everywhere.unwrap_or_else(|| daemon.engine());
    let containers = ApiRequest::get(&["containers", "json"]).flag("all", true);
    survey.containers = engine.fetch(containers).await?;
    let volumes = snapshot.hosts.iter().flat_map(|host| {
        let plain = host.volumes.iter().filter(|it| it.is_plain());
        plain.map(move |volume| content(daemon, host, volume))
    });
    survey.volumes = stream::iter(volumes)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await;
    let mut remains = remains::now(snapshot, &survey);
    remains.needed.extend(is_partial.then(|| {
        "binds of containers on other nodes: not checked over TLS; run this on a manager, or over SSH".to_owned()
    }));
    output::lines(section(
        "Only in Docker, and not needed",
        &remains.dispensable,
    ))?;
    output::lines(section("Still needed", &remains.needed))?;
    if remains.needed.is_empty() {
        output::line("Docker's data can be deleted.")
    } else {
        Err("Docker's data is still needed: import what is listed, or remove it in Docker if you do not want it".into())
    }
}

/// Asks the nodes which of Docker's local images they have.
pub async fn survey_images(daemon: &Daemon, snapshot: &Snapshot) -> Survey {
    let copied = async |(host, image): (&Host, &Image)| {
        let copy = ImageCopy {
            place: host.place.clone(),
            image: image.id.clone(),
            id: image.id.clone(),
            share_as: None,
        };
        let found = copy::image(daemon, &copy, true).await;
        found.is_ok_and(|it| it.existed).then_some(copy.id)
    };
    let local = snapshot.hosts.iter().flat_map(|host| {
        let images = host
            .images
            .iter()
            .filter(|it| versions::local_tags(it).next().is_some());
        images.map(move |image| (host, image))
    });
    let found = stream::iter(local)
        .map(copied)
        .buffer_unordered(CONCURRENCY);
    Survey {
        images: found.filter_map(std::future::ready).collect().await,
        ..Survey::default()
    }
}

/// Returns the IDs of the images in containerd's stores that neither a registry nor the cluster has.
async fn unpulled(daemon: &Daemon, snapshot: &Snapshot) -> BTreeSet<String> {
    let is_missing = async |image: &Image| {
        for name in &image.repo_digests {
            if in_registry(daemon, name, auth::for_query(name))
                .await
                .is_some()
            {
                return None;
            }
        }
        Some(image.id.clone())
    };
    let pushed = snapshot.here.images.iter();
    let copied: BTreeSet<&String> = pushed.filter_map(|it| it.labels.get(DOCKER_ID)).collect();
    let hosts = snapshot.hosts.iter().filter(|it| it.has_containerd_store);
    let images = hosts
        .flat_map(|it| &it.images)
        .filter(|it| !copied.contains(&it.id));
    let found = stream::iter(images)
        .map(is_missing)
        .buffer_unordered(CONCURRENCY);
    found.filter_map(std::future::ready).collect().await
}

async fn content(
    daemon: &Daemon,
    host: &Host,
    volume: &DockerVolume,
) -> ((String, String), Content) {
    let probe = Volume::new(&host.place, &volume.name);
    let content = match copy::volume(daemon, &probe, ImportPass::Check, |_| {}).await {
        Ok(found) if found.warnings.iter().any(|it| it == CHANGED_SINCE_IMPORT) => {
            Content::Doubtful(CHANGED_SINCE_IMPORT.to_owned())
        }
        Ok(found) if copy::is_empty(&found) => Content::Empty,
        Ok(_) => Content::Data,
        Err(failure) => Content::Doubtful(format!(
            "not compared with its import: {}",
            failure.reason()
        )),
    };
    ((host.docker.id.clone(), probe.name), content)
}
