//! A generated service that writes records, and what its file and its image promise about each directory.

use std::path::Path;

use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::images::{ASSETS, DATA, Image};
use crate::operator::steps::pick;

/// The directory on each host's own disk for bind mounts.
pub(super) const BINDS: &str = "srv";
/// The second named volume of a [`Storage::Pair`].
pub(super) const WAL: &str = "/wal";
/// Its explicit anonymous volume.
const CACHE: &str = "/cache";
/// The number of `VOLUME`s at which a store can have got a named volume. Each costs a sync for each record.
const LATER_MOUNTS_MAX: usize = 2;

/// What a store mounts at [`DATA`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    Named,
    /// Also a second named volume, which must stay with the first, and an anonymous one.
    Pair,
    /// One volume name for two replicas, which `max_replicas_per_node: 1` gives a copy each.
    PerNode,
    /// One volume that two replicas share with `consistency=overlap`.
    Overlap,
    /// One volume for each of two slots.
    Templated,
    /// A volume whose directory all hosts reach.
    Shared,
    Bind,
    Nothing,
}

/// What holds the records that a store writes to a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Backing {
    /// A local volume of that name.
    Volume(String),
    /// That directory of the host.
    Bind(String),
    Shared,
    /// An empty `VOLUME` of the image, in a service that mounts local data.
    Kept,
    Ephemeral,
}

impl Backing {
    /// Returns the word by which a task names it in the ledger.
    fn word(&self) -> String {
        match self {
            Self::Volume(name) | Self::Bind(name) => name.clone(),
            Self::Shared => "+shared".to_owned(),
            Self::Kept => "+kept".to_owned(),
            Self::Ephemeral => "+ephemeral".to_owned(),
        }
    }

    pub(super) fn parse(word: &str) -> Self {
        match word {
            "+shared" => Self::Shared,
            "+kept" => Self::Kept,
            "+ephemeral" => Self::Ephemeral,
            _ if word.starts_with('/') => Self::Bind(word.to_owned()),
            _ => Self::Volume(word.to_owned()),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Store {
    /// Identifies its records and is its network alias, whatever the service is called.
    pub(super) id: String,
    pub(super) storage: Storage,
    /// The ID from which its volume or directory has its name. Stores with the same one share that.
    pub(super) owner: String,
    pub(super) image: Image,
    /// The `VOLUME`s at which the user has mounted a named volume after the first deployment.
    pub(super) later_mounts: Vec<String>,
    pub(super) replicas: u64,
    /// How often the service was renamed.
    pub(super) renames: u32,
    /// Appended to the name of its volume.
    pub(super) volume_suffix: String,
    pub(super) is_broken: bool,
    /// The index of the store in its `depends_on`.
    pub(super) depends_on: Option<usize>,
    pub(super) has_check: bool,
    by_hostname: bool,
    pub(super) has_kept_connection: bool,
    /// The store without which it exits.
    needs: Option<String>,
    start_seconds: u32,
    /// The records that it writes after SIGTERM; negative if it ignores that.
    stop_records: i32,
    starts_first: bool,
}

impl Store {
    pub(super) fn draw(rng: &mut StdRng, index: usize, storage: Storage) -> Self {
        Self {
            id: format!("s{index}"),
            storage,
            owner: format!("s{index}"),
            image: Image::draw(rng),
            later_mounts: Vec::new(),
            replicas: match storage {
                Storage::PerNode | Storage::Overlap | Storage::Templated => 2,
                _ => 1,
            },
            renames: 0,
            volume_suffix: String::new(),
            is_broken: false,
            depends_on: (index > 0 && rng.random_ratio(1, 3)).then(|| rng.random_range(0..index)),
            has_check: rng.random(),
            by_hostname: rng.random_ratio(1, 3) && storage != Storage::Nothing,
            has_kept_connection: rng.random(),
            needs: (index > 0 && rng.random_ratio(1, 4)).then(|| "s0".to_owned()),
            start_seconds: pick(rng, &[0, 0, 0, 3]),
            stop_records: pick(rng, &[0, 0, 4, 4, -1]),
            // On shared storage, this order allows an overlap.
            starts_first: rng.random_ratio(1, 3) && storage != Storage::Shared,
        }
    }

    pub(super) fn key(&self) -> String {
        format!("{}-{}", self.id, self.renames)
    }

    /// Returns the name of the local volume that a slot has at [`DATA`].
    pub(super) fn volume(&self, slot: &str) -> Option<String> {
        let is_local = !matches!(
            self.storage,
            Storage::Shared | Storage::Bind | Storage::Nothing
        );
        let name = format!("{}{}", self.owner, self.volume_suffix);
        is_local.then(|| of_slot(name, slot, self.storage == Storage::Templated))
    }

    /// Whether its file lets several tasks write to the directory at once.
    pub(super) fn allows_overlap(&self, path: &str) -> bool {
        self.storage == Storage::Overlap && path == DATA
    }

    /// Returns what its file mounts at [`DATA`].
    pub(super) fn data(&self, slot: &str) -> Option<Backing> {
        match self.storage {
            Storage::Bind => Some(Backing::Bind(format!(
                "/var/lib/swarm/{BINDS}/{}",
                self.owner
            ))),
            Storage::Shared => Some(Backing::Shared),
            _ => self.volume(slot).map(Backing::Volume),
        }
    }

    /// Returns the mounts in its file.
    fn mounted(&self, slot: &str) -> Vec<(String, Backing)> {
        let mut all = Vec::from_iter(self.data(slot).map(|it| (DATA.to_owned(), it)));
        if self.storage == Storage::Pair {
            let wal = Backing::Volume(format!("wal{}", self.volume_suffix));
            all.extend([
                (WAL.to_owned(), wal),
                (CACHE.to_owned(), Backing::Ephemeral),
            ]);
        }
        // Each slot has records of its own in the `VOLUME` that such a mount replaces.
        let is_templated = matches!(self.storage, Storage::Templated | Storage::Overlap);
        all.extend(self.later_mounts.iter().map(|path| {
            let name = format!("{}{}", self.id, path.replace('/', "-"));
            (
                path.clone(),
                Backing::Volume(of_slot(name, slot, is_templated)),
            )
        }));
        all
    }

    /// Returns the image's `VOLUME`s that have no mount.
    pub(super) fn unmounted(&self) -> Vec<String> {
        let (mounted, mut paths) = (self.mounted(""), self.image.volumes.clone());
        paths.retain(|path| mounted.iter().all(|it| it.0 != *path));
        paths
    }

    /// Returns the directories to which a slot writes, in that order.
    ///
    /// This is the manual's promise: a service that mounts local data keeps all of it, except explicit
    /// anonymous volumes and the `VOLUME`s in which its image ships files.
    pub(super) fn places(&self, slot: &str) -> Vec<(String, Backing)> {
        let mut all = self.mounted(slot);
        let has_data = all
            .iter()
            .any(|it| matches!(it.1, Backing::Volume(_) | Backing::Bind(_)));
        all.extend(self.unmounted().into_iter().map(|path| {
            if has_data && path != ASSETS {
                (path, Backing::Kept)
            } else {
                (path, Backing::Ephemeral)
            }
        }));
        all
    }

    /// Returns the task's variable with its [`Self::places`], which it copies to the ledger.
    pub(super) fn places_variable(&self) -> String {
        let places = self.places("{{.Task.Slot}}").into_iter();
        Vec::from_iter(places.map(|(path, it)| format!("{path}={}", it.word()))).join(" ")
    }

    /// Takes the image's next release. That may declare a mounted directory or cease to, and may have a new `VOLUME`.
    pub(super) fn update_image(&mut self, rng: &mut StdRng, adds_volume: bool) {
        let mut volumes = self.unmounted();
        self.image.release += 1;
        if adds_volume && volumes.len() < 2 {
            volumes.push(format!("/new{}", self.image.release));
        }
        let mounted = self.mounted("").into_iter().map(|it| it.0);
        volumes.extend(mounted.filter(|it| self.image.declares(it) ^ rng.random_ratio(1, 3)));
        volumes.truncate(2);
        volumes.sort();
        self.image.volumes = volumes;
    }

    /// Mounts a named volume at a `VOLUME`. The program then ceases to use the oldest such directory, if it has many.
    pub(super) fn mount(&mut self, path: String) {
        if !self.later_mounts.contains(&path) {
            self.later_mounts.push(path);
        }
        let is_new = |it: &String| it.starts_with("/new");
        if self.later_mounts.len() > LATER_MOUNTS_MAX
            && let Some(oldest) = self.later_mounts.iter().position(is_new)
        {
            let unused = self.later_mounts.remove(oldest);
            self.image.volumes.retain(|it| *it != unused);
        }
    }

    /// Returns its service, except for the command and `depends_on`, and adds its `volumes`.
    pub(super) fn service(&self, version: u64, shared: &Path, volumes: &mut Value) -> Value {
        let mounts = self.mounted("{{.Task.Slot}}").into_iter();
        let mounts = mounts.map(|(path, backing)| {
            let mut entry = mount(&backing, &path, shared, volumes);
            if self.allows_overlap(&path) {
                entry["consistency"] = json!("overlap");
            }
            entry
        });
        let update = json!({
            "parallelism": 0,
            "monitor": if self.is_broken { "20s" } else { "2s" },
            "order": if self.starts_first { "start-first" } else { "stop-first" },
        });
        let switch = |is_on| if is_on { "1" } else { "" };
        let mut service = json!({
            "image": self.image.reference(), "volumes": Vec::from_iter(mounts),
            "environment": {
                "STORE": self.id, "VERSION": version, "NEEDS": self.needs.as_deref().unwrap_or_default(),
                "START_SECONDS": self.start_seconds, "STOP_RECORDS": self.stop_records,
                "BY_HOSTNAME": switch(self.by_hostname), "BROKEN": switch(self.is_broken),
                "TASK": "{{.Task.ID}}", "SLOT": "{{.Task.Slot}}", "NODE": "{{.Node.Hostname}}",
                "PLACES": self.places_variable(),
            },
            "networks": {"default": {"aliases": [self.id]}},
            "stop_grace_period": if self.stop_records < 0 { "3s" } else { "10s" },
            "deploy": {"replicas": self.replicas, "restart_policy": {"delay": "1s"}, "update_config": update, "rollback_config": update},
        });
        if self.storage == Storage::PerNode {
            service["deploy"]["placement"] = json!({"max_replicas_per_node": 1});
        }
        if self.has_check {
            service["healthcheck"] =
                json!({"x-tcp": 6379, "start_interval": "300ms", "start_period": "1m"});
        }
        service
    }
}

fn of_slot(name: String, slot: &str, is_templated: bool) -> String {
    if is_templated {
        format!("{name}-{slot}")
    } else {
        name
    }
}

/// Returns the key of a volume in a Compose file.
pub(super) fn volume_key(name: &str) -> String {
    name.replace("{{.Task.Slot}}", "slot")
}

/// Returns a mount in the long syntax, and adds its volume to `volumes`.
pub(super) fn mount(backing: &Backing, target: &str, shared: &Path, volumes: &mut Value) -> Value {
    let (key, volume) = match backing {
        Backing::Bind(source) => {
            return json!({"type": "bind", "source": source, "target": target, "bind": {"create_host_path": true}});
        }
        Backing::Kept | Backing::Ephemeral => return json!({"type": "volume", "target": target}),
        Backing::Shared => (
            "shared".to_owned(),
            json!({"name": "shared", "driver_opts": {"type": "none", "o": "bind", "device": shared}, "labels": {"swarm.scope": "shared"}}),
        ),
        Backing::Volume(name) => (volume_key(name), json!({"name": name})),
    };
    volumes[&key] = volume;
    json!({"type": "volume", "source": key, "target": target})
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn only_a_service_with_local_data_keeps_the_empty_volumes_of_its_image() {
        let store = |storage| {
            let mut store = Store::draw(&mut StdRng::seed_from_u64(0), 0, storage);
            store.image.volumes = vec![ASSETS.to_owned(), "/log".to_owned()];
            store
        };
        assert_eq!(
            store(Storage::Pair).places_variable(),
            "/data=s0 /wal=wal /cache=+ephemeral /assets=+ephemeral /log=+kept"
        );
        assert!(
            store(Storage::Bind)
                .places_variable()
                .ends_with("/log=+kept")
        );
        for storage in [Storage::Shared, Storage::Nothing] {
            let mut store = store(storage);
            assert!(store.places_variable().ends_with("/log=+ephemeral"));
            store.mount(ASSETS.to_owned());
            assert!(
                store
                    .places_variable()
                    .ends_with("/assets=s0-assets /log=+kept")
            );
        }
    }
}
