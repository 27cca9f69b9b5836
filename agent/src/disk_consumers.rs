//! Finds what uses the space of a nearly full data disk, for `swarm status`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_engine::{ContainerView, Containers};
use swarm_proto::defaults::DISK_WARNING_PERCENT;
use swarm_proto::v1::{DiskConsumer, DiskConsumerKind as Kind, DiskUse};
use swarm_sys::tree::{self, Usage};
use tokio::time::{Instant, timeout};

/// Maximum number of consumers that a node reports.
const REPORTED: usize = 5;
/// How long a request waits for a measurement. It then gets the previous result.
const WAIT: Duration = Duration::from_secs(1);
/// The pause after a measurement, as a multiple of the time that it took.
const PAUSE: u32 = 10;
/// The directories of the image store, below the runtime's.
const IMAGE_DIRS: [&str; 5] = ["layers", "content", "blobs", "images", "downloads"];

/// The latest measurement.
#[derive(Default)]
pub struct DiskConsumers {
    /// The earliest time of the next measurement. Locked during one.
    next: Arc<tokio::sync::Mutex<Option<Instant>>>,
    found: Arc<Mutex<Vec<DiskConsumer>>>,
}

impl DiskConsumers {
    /// Returns the largest consumers of the data directory's disk, if that is nearly full.
    pub async fn of(&self, disk: &DiskUse, containers: &Containers) -> Vec<DiskConsumer> {
        if disk.percent_used() < DISK_WARNING_PERCENT {
            self.found.lock().clear();
            return Vec::new();
        }
        if let Ok(mut next) = self.next.clone().try_lock_owned()
            && (next.is_none_or(|next| next <= Instant::now()) || self.found.lock().is_empty())
        {
            let (disk, views, found) = (disk.clone(), containers.list(), self.found.clone());
            // Unlike a blocking task, a thread does not delay the exit of the process.
            let thread = std::thread::Builder::new().name("disk-use".to_owned());
            let spawned = thread.spawn(move || {
                let started = Instant::now();
                let all = measure(Path::new(&disk.path), &views);
                *found.lock() = largest(&disk, all);
                *next = Some(Instant::now() + started.elapsed() * PAUSE);
            });
            if let Err(error) = spawned {
                tracing::warn!(%error, "cannot start measuring the disk");
            }
        }
        drop(timeout(WAIT, self.next.lock()).await);
        self.found.lock().clone()
    }
}

/// Adds the space that `all` do not explain, and keeps the largest that use 1 % of the disk or more.
fn largest(disk: &DiskUse, mut all: Vec<DiskConsumer>) -> Vec<DiskConsumer> {
    let mut other = DiskConsumer {
        bytes: disk.total_bytes.saturating_sub(disk.free_bytes),
        inodes: disk.total_inodes.saturating_sub(disk.free_inodes),
        ..DiskConsumer::default()
    };
    for one in &all {
        other.bytes = other.bytes.saturating_sub(one.bytes);
        other.inodes = other.inodes.saturating_sub(one.inodes);
    }
    all.push(other);
    let scarce = |bytes, inodes| {
        if disk.is_short_of_inodes() {
            inodes
        } else {
            bytes
        }
    };
    let least = scarce(disk.total_bytes, disk.total_inodes) / 100;
    // Listing the spare space would invite its deletion.
    let spare = Path::new(&disk.path).join(swarm_space::spare::DIR);
    all.retain(|one| scarce(one.bytes, one.inodes) >= least && Path::new(&one.name) != spare);
    all.sort_by_key(|one| Reverse(scarce(one.bytes, one.inodes)));
    all.truncate(REPORTED);
    all
}

/// Measures everything in the data directory that is on its file system. Blocks.
fn measure(data_dir: &Path, views: &[ContainerView]) -> Vec<DiskConsumer> {
    let device = fs::metadata(data_dir).map(|dir| dir.dev()).ok();
    let mut all: BTreeMap<(Kind, String), DiskConsumer> = BTreeMap::new();
    let mut todo = children(data_dir);
    while let Some(path) = todo.pop() {
        let file = fs::symlink_metadata(&path).ok();
        let Some(file) = file.filter(|file| Some(file.dev()) == device) else {
            continue;
        };
        let Some(consumer) = attribute(data_dir, &path, views) else {
            todo.extend(children(&path));
            continue;
        };
        let below = if file.is_dir() {
            tree::usage(&path).unwrap_or_default()
        } else {
            Usage::default()
        };
        let key = (consumer.kind(), consumer.name.clone());
        let sum = all.entry(key).or_insert(consumer);
        sum.bytes += below.allocated + file.blocks() * 512;
        sum.inodes += below.entries + 1;
    }
    all.into_values().collect()
}

fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Returns the consumer that `path` belongs to, or `None` for a directory that holds several.
fn attribute(data_dir: &Path, path: &Path, views: &[ContainerView]) -> Option<DiskConsumer> {
    let consumer = |kind: Kind, name: &str| DiskConsumer {
        kind: kind.into(),
        name: name.to_owned(),
        ..DiskConsumer::default()
    };
    let unnamed = || consumer(Kind::Path, &path.to_string_lossy());
    let relative = path
        .strip_prefix(data_dir)
        .unwrap_or(path)
        .to_string_lossy();
    Some(match relative.split('/').collect::<Vec<_>>()[..] {
        ["volumes" | "runtime"] | ["runtime", "containers"] | ["runtime", "containers", _] => {
            return None;
        }
        ["volumes", name] if !name.starts_with('.') => consumer(Kind::Volume, name),
        ["runtime", dir] if IMAGE_DIRS.contains(&dir) => consumer(Kind::Images, ""),
        ["runtime", "containers", id, part] => {
            let kind = if part == "log" {
                Kind::Log
            } else {
                Kind::Layer
            };
            let view = views.iter().find(|view| view.owner.as_str() == id);
            view.map_or_else(unnamed, |view| {
                let service = view
                    .task
                    .as_ref()
                    .and_then(|it| it.service_annotations.as_ref());
                DiskConsumer {
                    service: service.map(|it| it.name.clone()).unwrap_or_default(),
                    ..consumer(kind, &view.container.name)
                }
            })
        }
        _ => unnamed(),
    })
}
