//! Has the nodes copy images and volumes from Docker, and pull the other images.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use swarm_docker_api::engine::progress::ProgressMessage;
use swarm_proto::v1::{
    AdoptImageRequest, ImportImageRequest, ImportImageResponse, ImportOutcome, ImportPass,
    ImportVolumeProgress, ImportVolumeRequest,
};
use tonic::Status;

use super::batch::{Batch, DOCKER_ID, ImageCopy, Pull, Volume};
use super::report::{say, without_digest};
use crate::daemon::Daemon;
use crate::engine::{ApiRequest, JsonLines};
use crate::failure::Result;
use crate::image::pull::{tagged, with_credentials};
use crate::output;
use crate::output::meter::Meter;

/// Maximum number of pulls at a time.
const PULLS_MAX: usize = 8;

/// Pulls the batch's images, so that a slow or failing registry causes no downtime.
pub async fn pull_images(daemon: &Daemon, batch: &Batch) -> Result {
    let Some(cluster) = &daemon.engine().whole_cluster() else {
        return Ok(());
    };
    let pull = async |Pull { place, image, auth }: &Pull| {
        say(&format!(
            "Pulling image {} on {}",
            without_digest(image),
            place.hostname
        ));
        let request = ApiRequest::post(&["images", "create"])
            .with("fromImage", &tagged(image))
            .with("node", &place.node_id);
        let response = cluster.stream(with_credentials(request, auth.clone()));
        let mut messages = JsonLines::of(response.await?);
        while let Some(message) = messages.next::<ProgressMessage>().await? {
            message.error.map_or(Ok(()), Err)?;
        }
        Ok(())
    };
    let pulls = stream::iter(&batch.pulls).map(pull);
    pulls.buffer_unordered(PULLS_MAX).try_collect().await
}

/// Copies an image, or only checks that it can be copied.
pub async fn image(
    daemon: &Daemon,
    copy: &ImageCopy,
    dry_run: bool,
) -> Result<ImportImageResponse> {
    let request = ImportImageRequest {
        engine: Some(copy.place.engine.clone()),
        image: copy.image.clone(),
        dry_run,
        share_as: copy.share_as.clone().unwrap_or_default(),
    };
    let response = daemon.docker_import().import_image(request).await;
    let failed = |status| {
        copy.place
            .failed(&format!("cannot copy image {}", copy.image), status)
    };
    Ok(response.map_err(failed)?.into_inner())
}

/// Copies the batch's images. The first copy of a shared one becomes an image of the cluster.
pub async fn images(daemon: &Daemon, batch: &Batch) -> Result {
    let mut adopted = BTreeSet::new();
    for copy in &batch.images {
        let (name, place) = (&copy.image, &copy.place);
        say(&format!("Copying image {name} on {}", place.hostname));
        let shared = image(daemon, copy, false).await?.shared;
        if copy.share_as.as_ref().is_some_and(|it| adopted.insert(it)) {
            let failed = |status| place.failed(&format!("cannot share image {name}"), status);
            let mut shared =
                shared.ok_or_else(|| failed(Status::internal("the node has not described it")))?;
            shared.labels.insert(DOCKER_ID.to_owned(), copy.id.clone());
            let request = AdoptImageRequest {
                image: Some(shared),
                node_id: place.node_id.clone(),
            };
            daemon.images().adopt_image(request).await.map_err(failed)?;
        }
    }
    Ok(())
}

/// Runs one pass over a volume, and returns its last message.
pub async fn volume(
    daemon: &Daemon,
    volume: &Volume,
    pass: ImportPass,
    progress: impl Fn(&ImportVolumeProgress),
) -> Result<ImportVolumeProgress> {
    let what = format!("cannot copy volume {}", volume.name);
    let failed = |status| volume.place.failed(&what, status);
    let request = ImportVolumeRequest {
        engine: Some(volume.place.engine.clone()),
        name: volume.name.clone(),
        pass: pass.into(),
        nested: volume.nested.clone(),
    };
    let response = daemon.docker_import().import_volume(request).await;
    let mut messages = response.map_err(failed)?.into_inner();
    let mut last = ImportVolumeProgress::default();
    while let Some(message) = messages.message().await.map_err(failed)? {
        progress(&message);
        last = message;
    }
    if last.outcome() == ImportOutcome::Unspecified && pass != ImportPass::Discard {
        Err(failed(Status::aborted("the node did not finish")))
    } else {
        Ok(last)
    }
}

/// Whether a check has found no entry in the volume but its root directory.
pub fn is_empty(checked: &ImportVolumeProgress) -> bool {
    checked.outcome() == ImportOutcome::Created && checked.files <= 1
}

/// Explains why the services must not start with this outcome, if that is so.
pub fn objection(volume: &Volume, outcome: ImportOutcome) -> Option<String> {
    let why = match outcome {
        ImportOutcome::KeptUsed if !volume.is_resumed => "has been used here since its import",
        ImportOutcome::KeptOther => "exists here, and was not imported from this Docker Engine",
        _ => return None,
    };
    let (name, node) = (&volume.name, &volume.place.hostname);
    (!volume.may_keep).then(|| format!(
        "volume {name} on {node} {why}, so it is not overwritten: to get Docker's data, run `swarm volume rm {name} --node {node}`; to go on with the data here, use --keep-volume {name}"
    ))
}

/// Runs the first or the final pass over all volumes of the batch. The nodes work in parallel.
pub async fn volumes(daemon: &Daemon, batch: &Batch, pass: ImportPass) -> Result {
    for one in &batch.volumes {
        let verb = match (one.outcome, pass) {
            (ImportOutcome::Created | ImportOutcome::Replaced, ImportPass::Final) => "Finishing",
            (_, ImportPass::Final) => continue,
            (ImportOutcome::KeptUsed | ImportOutcome::KeptOther, _) => "Keeping",
            _ => "Copying",
        };
        say(&format!(
            "{verb} volume {} on {}",
            one.name, one.place.hostname
        ));
    }
    let total = batch.volumes.iter().map(|one| one.size).sum();
    let shown = RefCell::new((Meter::new("Copied"), BTreeMap::new()));
    let copy = async |(index, one): (usize, &Volume)| {
        let progress = |message: &ImportVolumeProgress| {
            let (meter, copied) = &mut *shown.borrow_mut();
            copied.insert(index, message.copied_bytes);
            meter.show(copied.values().sum(), total);
        };
        let last = volume(daemon, one, pass, progress).await?;
        objection(one, last.outcome()).map_or(Result::Ok(()), |why| Err(why.into()))
    };
    try_join_all(batch.volumes.iter().enumerate().map(copy))
        .await
        .map(drop)
}

/// Deletes the unfinished copies of the batch's volumes.
pub async fn discard(daemon: &Daemon, batch: &Batch) {
    for one in &batch.volumes {
        if let Err(failure) = volume(daemon, one, ImportPass::Discard, |_| {}).await {
            output::warn(&format!(
                "an unfinished copy remains until the next import or start of swarmd: {}",
                failure.reason()
            ));
        }
    }
}
