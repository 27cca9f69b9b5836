//! `swarm backup verify`

use std::io::{self, Read};
use std::sync::Arc;

use serde_json::json;
use swarm_backup::destination::Destination;
use swarm_backup::encryption::OpenError;
use swarm_backup::inventory::{self, Inventory};
use swarm_backup::manifest::{Manifest, ManifestError, decompressed};

use super::location::lacks_backups;
use super::ls::Place;
use super::record::unseen::Records;
use crate::engine::Target;
use crate::failure::Result;
use crate::keys::Keys;
use crate::output::{self, JsonFlag, human, list};
use crate::passphrase::Passphrase;

/// Decrypt and read every backup in a directory or an S3 bucket; exit with 1 if one is damaged
/// or missing
#[derive(clap::Args, Debug)]
pub struct Verify {
    #[command(flatten)]
    format: JsonFlag,
    #[command(flatten)]
    passphrase: Passphrase,
    #[command(flatten)]
    place: Place,
}

#[derive(Clone, Copy)]
pub enum Kind {
    State,
    Volume,
    Image,
}

pub async fn run(flags: Verify, target: &Target) -> Result {
    let mut destination = flags.place.open(target).await?;
    let named = split_off_file(&mut destination);
    let (mut errors, mut results, mut records) = (Vec::new(), Vec::new(), Records::default());
    let (files, unseen) = if let Some(name) = named.clone() {
        (vec![(name, Kind::State)], Vec::new())
    } else {
        match flags.place.records(target).await {
            Ok(fetched) => records = fetched,
            Err(failure) => errors.push(failure.reason()),
        }
        let all = inventory::read(&destination).await.inspect_err(|_| {
            for unseen in records.unseen(&destination, &Inventory::default()) {
                output::warn(&format!("WARNING: {}", unseen.describe(human::now())));
            }
        })?;
        let unseen = records.unseen(&destination, &all);
        (files(all), unseen)
    };
    if files.is_empty() {
        let what = if unseen.is_empty() && errors.is_empty() {
            "backups"
        } else {
            "file of the cluster's backups"
        };
        errors.insert(0, lacks_backups(&destination, what).reason());
        errors.extend(unseen.iter().map(|it| it.describe(human::now())));
        return list::finish(&errors);
    }
    let keys = flags.passphrase.for_reading()?;
    let mut report = |path: String, error: Option<String>| -> Result {
        let shown = destination.show(&path);
        match &error {
            Some(why) => errors.push(format!("{shown}: {why}")),
            None if flags.format.is_set() => {}
            None => output::line(&format!("{path}: OK"))?,
        }
        results.push(json!({"Path": path, "Location": shown, "Error": error}));
        Ok(())
    };
    for (path, kind) in files {
        let error = check(&destination, &path, kind, keys.clone()).await.err();
        // A schedule may have deleted the backup since it was listed.
        if error.is_none() || named.is_some() || !is_gone(&destination, &path).await {
            report(path, error)?;
        }
    }
    for path in unseen.iter().filter_map(|it| it.vanished.clone()) {
        let why =
            "the file is missing, but `swarm status` counts it as the last backup; take a new one";
        report(path, Some(why.to_owned()))?;
    }
    let is_scheduled = flags.place.is_default() || records.is_scheduled(&destination);
    let mut unchecked = Vec::new();
    for elsewhere in unseen.iter().filter(|it| it.vanished.is_none()) {
        let text = format!("not checked: {}", elsewhere.describe(human::now()));
        if is_scheduled && elsewhere.is_needed {
            errors.push(text);
        } else {
            output::warn(&format!("WARNING: {text}"));
        }
        unchecked.push(elsewhere.as_json());
    }
    if flags.format.is_set() {
        output::json(&json!({"Backups": results, "Unchecked": unchecked}))?;
    }
    list::finish(&errors)
}

/// If the destination is a file, as `backup create` writes one, replaces it with its directory and
/// returns the file's name.
fn split_off_file(destination: &mut Destination) -> Option<String> {
    let Destination::Directory(path) = destination else {
        return None;
    };
    let name = path.file_name()?.to_str()?.to_owned();
    (path.is_file() && path.pop()).then_some(name)
}

fn files(all: Inventory) -> Vec<(String, Kind)> {
    let states = all
        .cluster_file
        .into_iter()
        .chain(all.states.into_iter().map(|it| it.path));
    let states = states.map(|path| (path, Kind::State));
    let volumes = all.volumes.into_iter().map(|it| (it.path, Kind::Volume));
    let images = all.images.into_iter().map(|it| (it.path, Kind::Image));
    states.chain(volumes).chain(images).collect()
}

async fn is_gone(destination: &Destination, path: &str) -> bool {
    let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
    let listed = destination.list(dir, false).await;
    listed.is_ok_and(|entries| entries.iter().all(|entry| entry.name != path))
}

/// Reads a whole backup, and returns why a restore would fail.
pub async fn check(
    destination: &Destination,
    path: &str,
    kind: Kind,
    keys: Arc<Keys>,
) -> std::result::Result<(), String> {
    let file = destination.open(path).await.map_err(|it| it.to_string())?;
    let read = tokio::task::spawn_blocking(move || read(file, kind, &keys));
    read.await.map_err(|error| error.to_string())?
}

/// Reads a backup to its end, where its last block is authenticated.
fn read(file: impl Read, kind: Kind, keys: &Keys) -> std::result::Result<(), String> {
    let explain = |error: io::Error| OpenError::from(error).to_string();
    if let Kind::State = kind {
        return keys.unlock(file).map(drop).map_err(|it| it.to_string());
    }
    let mut plain = keys
        .archives
        .open(file)
        .map_err(|error| error.to_string())?;
    if let Kind::Volume = kind {
        let (_, mut entries) = Manifest::read(&mut plain).map_err(|error| match error {
            ManifestError::Damaged(error) => explain(error),
            other => other.to_string(),
        })?;
        while entries.next_entry().map_err(explain)?.is_some() {}
    } else {
        let mut archive = decompressed(&mut plain).map_err(explain)?;
        io::copy(&mut archive, &mut io::sink()).map_err(explain)?;
    }
    io::copy(&mut plain, &mut io::sink())
        .map(drop)
        .map_err(explain)
}
