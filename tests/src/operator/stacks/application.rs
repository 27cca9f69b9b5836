//! Draws a stack of stores and sidecars, from the kinds of service that Compose files have, and clients of all stores.

use std::path::Path;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::store::{self, Storage, Store};
use crate::operator::steps::pick;

/// Calls each store on new connections, and keeps one open to those that end in "+".
const CLIENT: &str = r#"trap exit TERM
for store in $STORES; do
  host=${store%+}
  [ $host = $store ] || while :; do while echo PING; do sleep 1; done | nc $host 6379 >/dev/null; sleep 1; done &
  while sleep 0.5; do
    case $(echo QUIT | nc -w 1 $host 6379 2>&1) in +OK*) echo served ;; *) echo refused ;; esac >>/ledger/$host.calls
  done &
done; wait"#;

/// The service whose tasks only wait for the stores' messages.
pub(super) const SUBSCRIBERS: &str = "waiting_client";

/// Subscribes at each store, and connects again only when a connection ends. Only an attempt to connect has a
/// timeout: TCP would repeat one that began in an outage up to a minute after its end.
const SUBSCRIBER: &str = r#"trap exit TERM
for store in $STORES; do
  while sleep 0.5; do nc -w 2 $store 6379 -e sh -c "echo SUBSCRIBE news; cat >>/$store.news" 2>/dev/null; done &
done; wait"#;

/// A service that mounts the data of stores and writes nothing, as one that serves or backs up their files.
#[derive(Clone, Debug)]
pub(super) struct Sidecar {
    /// The indexes of the stores. It has the data of each one's last slot.
    stores: Vec<usize>,
    pub(super) is_read_only: bool,
    depends_on: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct Application {
    /// How often the stack was renamed.
    pub(super) renames: u32,
    /// A new one replaces the tasks of all stores.
    pub(super) version: u64,
    /// Whether the stores ask for standbys of their local volumes.
    pub(super) has_standbys: bool,
    pub(super) stores: Vec<Store>,
    pub(super) sidecars: Vec<Sidecar>,
}

impl Sidecar {
    /// Draws one for the data of any store, or for two volumes. It would need a constraint to choose
    /// among the copies of a [`Storage::PerNode`].
    fn draw(rng: &mut StdRng, stores: &[Store]) -> Self {
        let mut owners =
            Vec::from_iter((0..stores.len()).filter(|it| {
                stores[*it].owner == stores[*it].id && stores[*it].data("").is_some()
            }));
        owners.retain(|it| stores[*it].storage != Storage::PerNode);
        owners.shuffle(rng);
        let mut sole = owners.clone();
        sole.retain(|it| stores[*it].volume("").is_some());
        let mounted = if sole.len() > 1 && rng.random_ratio(2, 3) {
            sole[..2].to_vec()
        } else {
            owners[..1].to_vec()
        };
        Self {
            is_read_only: rng.random(),
            depends_on: rng.random_ratio(2, 3).then(|| pick(rng, &mounted)),
            stores: mounted,
        }
    }
}

impl Application {
    pub(super) fn draw(seed: u64, nodes: usize) -> Self {
        use Storage::{Bind, Named, Nothing, Overlap, Pair, PerNode, Shared, Templated};
        let rng = &mut StdRng::seed_from_u64(seed);
        // A copy for each replica takes two nodes.
        let one_name = if nodes == 1 || seed.is_multiple_of(2) {
            Overlap
        } else {
            PerNode
        };
        let mut kinds = vec![
            Named, Named, Pair, one_name, Templated, Shared, Bind, Nothing,
        ];
        kinds.shuffle(rng);
        kinds.truncate(rng.random_range(3..=4));
        let mut stores = Vec::from_iter(
            kinds
                .into_iter()
                .enumerate()
                .map(|(index, it)| Store::draw(rng, index, it)),
        );
        // A second writer of one volume or directory, as the cron of an application.
        let is_sole = |it: &&Store| matches!(it.storage, Named | Pair | Bind);
        if let Some(first) = stores.iter().find(is_sole).filter(|_| rng.random()) {
            let storage = if first.storage == Bind { Bind } else { Named };
            let mut second = Store::draw(rng, stores.len(), storage);
            second.owner.clone_from(&first.owner);
            stores.push(second);
        }
        let sidecars = (0..pick(rng, &[0, 1, 1, 2])).map(|_| Sidecar::draw(rng, &stores));
        Self {
            renames: 0,
            version: 1,
            has_standbys: false,
            sidecars: sidecars.collect(),
            stores,
        }
    }

    pub(super) fn stack(&self) -> String {
        format!("app{}", self.renames)
    }

    pub(super) fn service(&self, store: usize) -> String {
        format!("{}_{}", self.stack(), self.stores[store].key())
    }

    /// Returns the stores that write to a store's volume or directory, including that one.
    pub(super) fn sharers(&self, store: usize) -> impl Iterator<Item = usize> {
        (0..self.stores.len()).filter(move |it| self.stores[*it].owner == self.stores[store].owner)
    }

    /// Returns the sidecars that mount a store's volume or directory, with the names of their services.
    pub(super) fn sidecars_of(&self, store: usize) -> impl Iterator<Item = (String, &Sidecar)> {
        let all = self.sidecars.iter().enumerate();
        all.filter(move |(_, it)| self.sharers(store).any(|store| it.stores.contains(&store)))
            .map(|(index, it)| (format!("{}_sidecar{index}", self.stack()), it))
    }

    /// Returns the commands that stop all services with a store's volume, and that start them again.
    pub(super) fn stop_and_start(&self, store: usize) -> [String; 2] {
        let stores = self
            .sharers(store)
            .map(|it| (self.service(it), self.stores[it].replicas));
        let all = Vec::from_iter(stores.chain(self.sidecars_of(store).map(|it| (it.0, 1))));
        [0, 1].map(|factor| {
            let scales = all
                .iter()
                .map(|(name, count)| format!(" {name}={}", count * factor));
            format!("swarm service scale{}", String::from_iter(scales))
        })
    }

    fn depends_on(&self, store: Option<usize>) -> Value {
        Value::from_iter(store.map(|it| &self.stores[it]).map(|it| {
            let condition = if it.has_check { "healthy" } else { "started" };
            (
                it.key(),
                json!({"condition": format!("service_{condition}")}),
            )
        }))
    }

    pub(super) fn compose_file(&self, ledger: &Path, shared: &Path) -> Value {
        let ledger = json!({"type": "bind", "source": ledger, "target": "/ledger", "consistency": "shared-overlap"});
        let shell = |script: &str| json!(["sh", "-c", script.replace('$', "$$")]);
        let called = self.stores.iter().map(|it| {
            format!(
                "{}{} ",
                it.id,
                if it.has_kept_connection { "+" } else { "" }
            )
        });
        let mut file = json!({"volumes": {}, "services": {"client": {
            "image": "busybox", "command": shell(CLIENT), "volumes": [ledger],
            "environment": {"STORES": String::from_iter(called)}, "deploy": {"update_config": {"monitor": "100ms"}},
        }}});
        // With the default monitor period, a task stays if its node returns within about 8 s.
        let stores = Vec::from_iter(self.stores.iter().map(|it| it.id.as_str()));
        file["services"][SUBSCRIBERS] = json!({
            "image": "busybox", "command": shell(SUBSCRIBER),
            "environment": {"STORES": stores.join(" ")}, "deploy": {"replicas": 3},
        });
        for store in &self.stores {
            let mut service = store.service(self.version, shared, &mut file["volumes"]);
            if let Some(mounts) = service["volumes"].as_array_mut() {
                mounts.push(ledger.clone());
            }
            service["command"] = shell(include_str!("store.sh"));
            service["depends_on"] = self.depends_on(store.depends_on);
            file["services"][store.key()] = service;
        }
        for (index, sidecar) in self.sidecars.iter().enumerate() {
            let stores = sidecar.stores.iter().map(|it| &self.stores[*it]);
            let mounts = Vec::from_iter(stores.filter_map(|it| {
                let (data, target) = (it.data(&it.replicas.to_string())?, format!("/{}", it.owner));
                let mut mount = store::mount(&data, &target, shared, &mut file["volumes"]);
                mount["read_only"] = json!(sidecar.is_read_only);
                Some(mount)
            }));
            file["services"][format!("sidecar{index}")] = json!({
                "image": "busybox", "command": ["sleep", "999999"], "init": true, "volumes": mounts,
                "depends_on": self.depends_on(sidecar.depends_on), "deploy": {"update_config": {"monitor": "100ms"}},
            });
        }
        for store in self.stores.iter().filter(|_| self.has_standbys) {
            // A sidecar has the volume of a slot under a key of its own.
            let names = ["{{.Task.Slot}}", "2"].map(|slot| store.volume(slot));
            for name in names.into_iter().flatten() {
                if let Some(volume) = file["volumes"].get_mut(store::volume_key(&name)) {
                    volume["labels"] = json!({"swarm.standby": "2s"});
                }
            }
        }
        file
    }
}

/// Returns the ID of the store that a service runs.
pub(super) fn store_of(service: &str) -> Option<&str> {
    Some(service.split_once('_')?.1.split_once('-')?.0)
}
