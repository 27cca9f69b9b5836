//! Scheduled backups of the pushed images that are in use, once for each digest and key.
//!
//! One manager writes to a bucket. With a directory each writes its own, as it does for the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use jiff::Timestamp;
use swarm_backup::encryption::{MAGIC, ScheduleKey};
use swarm_backup::layout::{IMAGES, ImageFile, MANUAL, StateFile};
use swarm_backup::receive;
use swarm_proto::backoff::Backoff;
use swarm_proto::v1::ClusterImage;
use swarm_store::State;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::schedule::Schedule;
use crate::timing::{BACKUP_RETRY, SETTLE};

/// The images that this manager is to back up, by digest.
type Wanted = BTreeMap<String, Arc<ClusterImage>>;

/// Writes the backups, and publishes the last attempt's error. Returns only if there is no key.
pub(crate) async fn follow(schedule: &Schedule<'_>, errors: &watch::Sender<String>) {
    let Some(key) = schedule.key() else {
        return;
    };
    let (store, mut unneeded) = (schedule.context.consensus.store(), Unneeded::default());
    let longest = schedule.every.max(BACKUP_RETRY);
    let mut backoff = Backoff::new(schedule.every.min(BACKUP_RETRY), longest);
    loop {
        // The backup of the state reports a lost quorum.
        let Ok(mut state) = schedule.context.consensus.read().await else {
            sleep(BACKUP_RETRY.min(schedule.every)).await;
            continue;
        };
        let before = wanted(schedule, &state);
        let wait = match attempt(schedule, &state, &key, &mut unneeded).await {
            Ok(()) => {
                errors.send_replace(String::new());
                backoff.reset();
                schedule.every
            }
            Err(failure) => {
                let error = format!("{failure:#}");
                tracing::error!(error, "scheduled backup failed");
                errors.send_replace(error);
                backoff.next_delay()
            }
        };
        let changed = async {
            while wanted(schedule, &state).keys().eq(before.keys()) {
                store.wait_for(state.index() + 1).await;
                sleep(SETTLE).await;
                state = store.state();
            }
        };
        let _ = timeout(wait, changed).await;
    }
}

fn in_use(state: &State) -> impl Iterator<Item = &Arc<ClusterImage>> {
    state.images().filter(|image| image.unused_since.is_none())
}

/// Leaves out an image that no node has, which `swarm status` reports by itself.
fn wanted(schedule: &Schedule<'_>, state: &State) -> Wanted {
    let is_writer = !schedule.is_bucket() || schedule.keeps(state, "");
    let held = in_use(state).filter(|image| is_writer && image.holders().next().is_some());
    held.map(|image| (image.digest.clone(), image.clone()))
        .collect()
}

async fn attempt(
    schedule: &Schedule<'_>,
    state: &State,
    key: &ScheduleKey,
    unneeded: &mut Unneeded,
) -> Result<()> {
    let (wanted, place) = (wanted(schedule, state), &schedule.settings.dir);
    let (key_id, own) = (key.id(), schedule.context.own.to_string());
    let entries = match schedule.destination.list(IMAGES, false).await {
        Ok(entries) => entries,
        // The backup of the state reports that.
        Err(_) if wanted.is_empty() => return Ok(()),
        Err(error) => bail!("images: {place}: {error}"),
    };
    let files = entries.iter().filter_map(|it| ImageFile::parse(&it.name));
    let files: Vec<ImageFile> = files.collect();
    let has_key = |file: &ImageFile| file.scheduled.iter().any(|(key, _)| *key == key_id);
    let mut failure = None;
    for (digest, image) in &wanted {
        if !files.iter().any(|it| it.digest == *digest && has_key(it)) {
            let saved = save(schedule, key, image).await;
            let saved = saved.with_context(|| format!("image {}", image.short_name()));
            failure = failure.or(saved.err());
        }
    }
    failure.map_or(Ok(()), Err)?;
    // A file with an earlier key is needed until the image has one with the current key.
    let is_needed = |file: &ImageFile| {
        let is_replaced = |new: &ImageFile| new.digest == file.digest && has_key(new);
        in_use(state).any(|image| image.digest == file.digest)
            && (has_key(file) || !files.iter().any(is_replaced))
    };
    let is_own = |file: &&ImageFile| file.scheduled.iter().any(|(_, writer)| *writer == own);
    let spare = files.iter().filter(is_own).filter(|it| !is_needed(it));
    unneeded.update(spare.map(ImageFile::path).collect(), Timestamp::now());
    let pruned = prune(schedule, unneeded).await;
    pruned.with_context(|| format!("cannot delete an old image in {place}"))
}

async fn save(schedule: &Schedule<'_>, key: &ScheduleKey, image: &ClusterImage) -> Result<()> {
    let (context, place) = (schedule.context, || schedule.settings.dir.clone());
    let own = context.own.to_string();
    let file = ImageFile {
        digest: image.digest.clone(),
        scheduled: Some((key.id(), own.clone())),
    };
    schedule.check_directory().with_context(place)?;
    let sink = schedule.destination.create(&file.path(), MAGIC, &own).await;
    let to = (sink.with_context(place)?, Arc::new(key.encryption()?));
    let saved = async {
        let state = context.consensus.store().state();
        let chunks = swarm_push::export(&state, &context.relay, &image.id)?;
        drop(state);
        receive::image(chunks, to, image.size_bytes).await
    };
    saved.await.map_err(|error| schedule.explain(error))
}

async fn prune(schedule: &Schedule<'_>, unneeded: &Unneeded) -> Result<()> {
    if !unneeded.0.is_empty() {
        let entries = schedule.destination.list("", false).await?;
        let names = entries.iter().map(|entry| entry.name.as_str());
        schedule.destination.remove(unneeded.expired(names)).await?;
    }
    Ok(())
}

/// The paths of the files that the current state does not need, each with the time since when.
#[derive(Default)]
struct Unneeded(BTreeMap<String, Timestamp>);

impl Unneeded {
    fn update(&mut self, paths: BTreeSet<String>, now: Timestamp) {
        let since = |path: &String| self.0.get(path).copied().unwrap_or(now);
        let all = paths.into_iter().map(|path| (since(&path), path));
        self.0 = all.map(|(since, path)| (path, since)).collect();
    }

    /// Returns the files that no manager's state among `names` can need.
    fn expired<'a>(&self, names: impl Iterator<Item = &'a str>) -> Vec<String> {
        // The CLI's state comes with its own images.
        let states = names.filter_map(StateFile::parse);
        let oldest = states
            .filter(|it| it.writer != MANUAL)
            .map(|it| it.time)
            .min();
        let expired = self
            .0
            .iter()
            .filter(|(_, since)| oldest.is_some_and(|at| **since < at));
        expired.map(|(path, _)| path.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_stays_until_every_state_is_newer_than_its_last_use() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let paths = |all: &[&str]| all.iter().map(ToString::to_string).collect();
        let mut unneeded = Unneeded::default();
        unneeded.update(paths(&["a", "b"]), at(10));
        unneeded.update(paths(&["a"]), at(15));
        unneeded.update(paths(&["a", "b"]), at(30));
        let expired = |states: &[(i64, &str)]| {
            let names = states.iter().map(|&(second, writer)| {
                let (time, writer) = (at(second), writer.to_owned());
                StateFile { time, writer }.path()
            });
            unneeded.expired(Vec::from_iter(names).iter().map(String::as_str))
        };
        assert!(expired(&[]).is_empty() && expired(&[(5, "m2"), (40, "m1")]).is_empty());
        assert_eq!(expired(&[(20, "m1"), (40, "m1")]), ["a"]);
        assert_eq!(expired(&[(5, MANUAL), (40, "m1")]), ["a", "b"]);
    }
}
