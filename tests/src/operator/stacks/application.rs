//! Draws a stack of stores, from the kinds of service that Compose files have, and a client of all of them.

use std::path::Path;

use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use crate::operator::steps::pick;

/// The directory on each host's own disk for bind mounts.
pub(super) const BINDS: &str = "srv";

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

/// Subscribes at each store, and connects again only when a connection ends.
const SUBSCRIBER: &str = r#"trap exit TERM
for store in $STORES; do
  while sleep 0.5; do nc $store 6379 -e sh -c "echo SUBSCRIBE news; cat >>/$store.news" 2>/dev/null; done &
done; wait"#;

/// What a store has at its image's `VOLUME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    Named,
    /// Also a second named volume, which must stay with the first, and an anonymous one.
    Pair,
    /// One volume name for two replicas.
    PerNode,
    /// One volume for each of two slots.
    Templated,
    /// A volume whose directory all hosts reach.
    Shared,
    Bind,
}

#[derive(Clone, Debug)]
pub(super) struct Store {
    /// Identifies its data and is its network alias, whatever the service is called.
    pub(super) id: String,
    pub(super) storage: Storage,
    pub(super) replicas: u64,
    /// How often the service was renamed.
    pub(super) renames: u32,
    /// Appended to the name of its volume.
    pub(super) volume_suffix: String,
    pub(super) is_broken: bool,
    /// The store without which it exits.
    needs: Option<String>,
    has_check: bool,
    start_seconds: u32,
    /// The records that it writes after SIGTERM; negative if it ignores that.
    stop_records: i32,
    by_hostname: bool,
    starts_first: bool,
    has_kept_connection: bool,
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
}

impl Store {
    pub(super) fn replicas_max(&self) -> u64 {
        1 + u64::from(matches!(
            self.storage,
            Storage::PerNode | Storage::Templated
        ))
    }

    /// Returns the name of a slot's local volume.
    pub(super) fn volume(&self, slot: &str) -> Option<String> {
        let name = format!("{}{}", self.id, self.volume_suffix);
        match self.storage {
            Storage::Shared | Storage::Bind => None,
            Storage::Templated => Some(format!("{name}-{slot}")),
            _ => Some(name),
        }
    }

    fn key(&self) -> String {
        format!("{}-{}", self.id, self.renames)
    }

    /// Returns its mounts, and adds their `volumes`.
    fn mounts(&self, shared: &Path, volumes: &mut Value) -> Vec<Value> {
        let id = &self.id;
        volumes[id] = match self.storage {
            Storage::Bind => {
                let source = format!("/var/lib/swarm/{BINDS}/{id}");
                return vec![
                    json!({"type": "bind", "source": source, "target": "/data", "bind": {"create_host_path": true}}),
                ];
            }
            Storage::Shared => {
                json!({"name": id, "driver_opts": {"type": "none", "o": "bind", "device": shared}, "labels": {"swarm.scope": "shared"}})
            }
            _ => json!({"name": self.volume("{{.Task.Slot}}")}),
        };
        let mut mounts = vec![json!(format!("{id}:/data"))];
        if self.storage == Storage::Pair {
            volumes["wal"] = json!({"name": format!("wal{}", self.volume_suffix)});
            mounts.extend([json!("wal:/wal"), json!("/cache")]);
        }
        mounts
    }

    fn environment(&self, version: u64) -> Value {
        let switch = |is_on| if is_on { "1" } else { "" };
        json!({
            "STORE": self.id, "VERSION": version, "NEEDS": self.needs.as_deref().unwrap_or_default(),
            "START_SECONDS": self.start_seconds, "STOP_RECORDS": self.stop_records,
            "BY_HOSTNAME": switch(self.by_hostname), "BROKEN": switch(self.is_broken),
            "TASK": "{{.Task.ID}}", "SLOT": "{{.Task.Slot}}", "NODE": "{{.Node.Hostname}}",
        })
    }
}

impl Application {
    pub(super) fn draw(rng: &mut StdRng) -> Self {
        use Storage::{Bind, Named, Pair, PerNode, Shared, Templated};
        let mut kinds = [Named, Pair, PerNode, Templated, Shared, Bind];
        kinds.shuffle(rng);
        let stores = kinds
            .into_iter()
            .take(rng.random_range(3..=4))
            .enumerate()
            .map(|(index, storage)| {
                let store = Store {
                    id: format!("s{index}"),
                    storage,
                    replicas: 0,
                    renames: 0,
                    volume_suffix: String::new(),
                    is_broken: false,
                    needs: (index > 0 && rng.random_ratio(1, 4)).then(|| "s0".to_owned()),
                    has_check: rng.random(),
                    start_seconds: pick(rng, &[0, 0, 0, 3]),
                    stop_records: pick(rng, &[0, 0, 4, 4, -1]),
                    by_hostname: rng.random_ratio(1, 3),
                    // On shared storage, this order allows an overlap.
                    starts_first: rng.random_ratio(1, 3) && storage != Shared,
                    has_kept_connection: rng.random(),
                };
                Store {
                    replicas: store.replicas_max(),
                    ..store
                }
            });
        Self {
            renames: 0,
            version: 1,
            has_standbys: false,
            stores: stores.collect(),
        }
    }

    pub(super) fn stack(&self) -> String {
        format!("app{}", self.renames)
    }

    pub(super) fn service(&self, store: usize) -> String {
        format!("{}_{}", self.stack(), self.stores[store].key())
    }

    pub(super) fn compose_file(&self, ledger: &Path, shared: &Path) -> Value {
        let ledger = json!({"type": "bind", "source": ledger, "target": "/ledger", "consistency": "overlap"});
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
            let mut mounts = store.mounts(shared, &mut file["volumes"]);
            if self.has_standbys && store.volume("").is_some() {
                file["volumes"][&store.id]["labels"] = json!({"swarm.standby": "2s"});
            }
            mounts.push(ledger.clone());
            let update = json!({
                "parallelism": 0,
                "monitor": if store.is_broken { "20s" } else { "2s" },
                "order": if store.starts_first { "start-first" } else { "stop-first" },
            });
            let mut service = json!({
                "image": "redis", "command": shell(include_str!("store.sh")), "volumes": mounts,
                "environment": store.environment(self.version),
                "networks": {"default": {"aliases": [store.id]}},
                "stop_grace_period": if store.stop_records < 0 { "3s" } else { "10s" },
                "deploy": {"replicas": store.replicas, "restart_policy": {"delay": "1s"}, "update_config": update, "rollback_config": update},
            });
            if store.has_check {
                service["healthcheck"] =
                    json!({"x-tcp": 6379, "start_interval": "300ms", "start_period": "1m"});
            }
            file["services"][store.key()] = service;
        }
        file
    }
}

/// Returns the ID of the store that a service runs.
pub(super) fn store_of(service: &str) -> Option<&str> {
    Some(service.split_once('_')?.1.split_once('-')?.0)
}
