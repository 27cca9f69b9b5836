//! The built-in runtime: images from registries, overlayfs, one shim per container.
//!
//! Holds no state of its own about containers: all of it is in files and in the
//! shims, so an agent that starts again knows what the last one knew. Under `root`
//! each container has `containers/ID/` (configuration, writable layer, log, how it
//! ended), under `run` it has `ID/` (sockets, process IDs; gone after a reboot).

mod etc;
mod images;
mod in_use;
mod make;
mod personal;
mod remove;
mod shims;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::v1::{HealthConfig, Platform, RegistryAuth, Task};

use self::make::private_dir;
use super::attach::Joining;
use super::images::pull::{ImageLimits, Puller, blocking, parse};
use super::images::store::ImageStore;
use super::logs::file::LogLimits;
use super::logs::follow;
use super::logs::kept::KeptLogs;
use super::logs::send::Senders;
use super::shim::record::{self, names, read_exit};
use super::spec::cdi;
use super::spec::host::HostFacts;
use super::spec::seccomp::Compiled;
use super::tree::remove_tree;
use super::{
    Container, ContainerConfig, ContainerState, ExecConfig, ExecSession, Exit, LogOptions,
    LogStream, Runtime, RuntimeError, exec,
};
use crate::owner::Owner;
use crate::timing::{IMAGE_UNUSED, MAKE_MAX, REGISTRY_SILENCE_MAX};

/// Exit code of a container whose shim was killed: nobody saw how it ended.
const UNKNOWN_EXIT: Exit = Exit {
    code: 255,
    oom_killed: false,
};
/// With less than this share of the disk left, unused images go at once.
const ROOM: f64 = 0.15;
/// After unused images could not be looked for, since somebody fetched or read one.
const COLLECT_AGAIN: Duration = Duration::from_secs(60);

/// Who sets up namespaces, cgroups and the root file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OciEngine {
    /// libcontainer, linked in.
    Builtin,
    /// A program with the command line of `runc`: `/usr/bin/crun`, `/usr/bin/runc`.
    Path(PathBuf),
}

/// Where the runtime keeps its things, and its limits.
#[derive(Clone, Debug)]
pub struct RuntimeConfig {
    /// Images and containers; outlives a reboot. Neither on overlayfs nor on a network.
    pub root: PathBuf,
    /// Sockets and process IDs; gone after a reboot. At most 60 bytes long (sockets have short names).
    pub run: PathBuf,
    /// "host:port" of registries that are spoken to without TLS.
    pub insecure_registries: Vec<String>,
    /// Where images of Docker's registry are looked for first: "http://host:port".
    pub registry_mirrors: Vec<String>,
    /// Programs on this node that have credentials, by "host:port" of their registry: their path, or NAME for
    /// `docker-credential-NAME`.
    pub credential_helpers: BTreeMap<String, String>,
    /// Directories with descriptions of devices in the Container Device Interface.
    pub device_descriptions: Vec<PathBuf>,
    /// Who runs containers.
    pub oci_runtime: OciEngine,
    /// The program that answers to `shim` and `exec-shim` by calling [`super::reexec`].
    pub shim_exe: PathBuf,
    /// Of each container's output.
    pub log: LogLimits,
    /// Of each image.
    pub images: ImageLimits,
    /// How long making one container may take. It reaches for paths that may be on a network file system.
    pub make_within: Duration,
    /// Cgroup that containers are put under, from the hierarchy's root: "swarm".
    pub cgroup_parent: String,
}

impl RuntimeConfig {
    /// The defaults, for two directories of the caller's choice.
    #[must_use]
    pub fn new(root: PathBuf, run: PathBuf) -> Self {
        Self {
            root,
            run,
            insecure_registries: Vec::new(),
            registry_mirrors: Vec::new(),
            credential_helpers: BTreeMap::new(),
            device_descriptions: cdi::DIRS.map(PathBuf::from).to_vec(),
            oci_runtime: OciEngine::Builtin,
            shim_exe: PathBuf::from("/proc/self/exe"),
            log: LogLimits {
                max_bytes: 10 << 20,
                max_files: 5,
            },
            images: ImageLimits {
                layer_bytes: 16 << 30,
                unpacked_bytes: 64 << 30,
                unused_for: IMAGE_UNUSED,
                patience: REGISTRY_SILENCE_MAX,
            },
            make_within: MAKE_MAX,
            cgroup_parent: "swarm".to_owned(),
        }
    }
}

/// Pulls images and runs containers on this host. Cheap to share in an `Arc`.
pub struct OciRuntime {
    config: RuntimeConfig,
    store: ImageStore,
    puller: Arc<Puller>,
    /// Writers drop images; readers pull them or make containers of them.
    images: Arc<tokio::sync::RwLock<()>>,
    /// One step at a time per container, by its ID.
    steps: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// Who waits for the next start of a container to join it, by its ID.
    joining: Mutex<HashMap<String, Vec<Joining>>>,
    host: HostFacts,
    /// Whether it was said that containers have no AppArmor profile.
    unprofiled: AtomicBool,
    filters: Arc<Compiled>,
    logs: Arc<KeptLogs>,
    senders: Senders,
}

impl OciRuntime {
    /// Opens the directories (made if missing) and adopts what is in them.
    pub fn new(config: RuntimeConfig) -> Result<Self, RuntimeError> {
        let failed = |path: &Path, err: &dyn std::fmt::Display| RuntimeError::Failed {
            step: "open runtime",
            reason: format!("{}: {err}", path.display()),
        };
        for path in [&config.root, &config.run] {
            if !path.is_absolute() {
                return Err(failed(path, &"must be an absolute path"));
            }
            // Both end up in a list of mount options.
            if path.to_string_lossy().contains([',', ':', '\\']) {
                return Err(failed(
                    path,
                    &"must not contain a comma, colon or backslash",
                ));
            }
        }
        if config.run.as_os_str().len() > 60 {
            return Err(failed(&config.run, &"is too long for sockets (60 bytes)"));
        }
        // The process may have installed its own already, which is then used.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let store = ImageStore::open(&config.root).map_err(|err| failed(&config.root, &err))?;
        let logs = KeptLogs::open(&config.root).map_err(|err| failed(&config.root, &err))?;
        // Environment, files and setuid programs of containers are nothing for the host's users.
        for dir in [
            config.root.join("containers"),
            config.run.clone(),
            config.run.join("engine"),
        ] {
            private_dir(&dir).map_err(|err| failed(&dir, &err))?;
        }
        Ok(Self {
            puller: Arc::new(Puller::new(
                store.clone(),
                config.insecure_registries.clone(),
                config.registry_mirrors.clone(),
                config.credential_helpers.clone(),
                config.images,
            )?),
            store,
            config,
            images: Arc::default(),
            steps: Mutex::default(),
            joining: Mutex::default(),
            host: HostFacts::read()?,
            unprofiled: AtomicBool::new(false),
            filters: Arc::default(),
            logs: Arc::new(logs),
            senders: Senders::default(),
        })
    }

    /// Goes on sending logs to where their drivers say. Once, in a runtime of tokio, before anything is started.
    pub fn send_logs(&self) {
        let entries = fs::read_dir(self.config.root.join("containers"));
        for entry in entries.into_iter().flatten().flatten() {
            if let Ok(shim) = record::load(&entry.path()) {
                self.send_log(&shim.owner(), &entry.path());
            }
        }
    }

    fn send_log(&self, owner: &Owner, dir: &Path) {
        if let Some(sent) = record::load(dir).ok().and_then(|shim| shim.sent) {
            self.senders.begin(owner, dir.to_owned(), sent);
        }
    }

    fn dir(&self, owner: &Owner) -> PathBuf {
        self.config.root.join("containers").join(owner.as_str())
    }

    fn run_dir(&self, owner: &Owner) -> PathBuf {
        self.config.run.join(owner.as_str())
    }

    fn cgroup(&self, owner: &Owner) -> String {
        format!("/{}/{owner}", self.config.cgroup_parent.trim_matches('/'))
    }

    fn step_lock(&self, owner: &Owner) -> Arc<tokio::sync::Mutex<()>> {
        let mut steps = self.steps.lock();
        steps.retain(|_, lock| lock.strong_count() > 0);
        let found = steps.get(owner.as_str()).and_then(Weak::upgrade);
        found.unwrap_or_else(|| {
            let lock = Arc::new(tokio::sync::Mutex::new(()));
            steps.insert(owner.to_string(), Arc::downgrade(&lock));
            lock
        })
    }

    /// The container's directory, if it has been made completely.
    fn existing(&self, owner: &Owner) -> Result<PathBuf, RuntimeError> {
        let dir = self.dir(owner);
        match swarm_proto::id::is_id(owner.as_str()) && in_use::is_complete(&dir) {
            true => Ok(dir),
            false => Err(RuntimeError::NotFound(owner.clone())),
        }
    }

    fn state(&self, owner: &Owner, dir: &Path) -> ContainerState {
        if let Some(exit) = read_exit(dir) {
            return ContainerState::Exited(exit);
        }
        let started = self.run_dir(owner).join(names::STARTED).exists();
        let pid = engine_pid(&self.run_dir(owner));
        if self.process(owner, names::SHIM).is_some() {
            // It writes down the end; until then there is none.
            return match pid {
                Some(pid) if started => ContainerState::Running { pid },
                _ => ContainerState::Created,
            };
        }
        match self.init(owner) {
            Some(init) if started => ContainerState::Running { pid: init.pid },
            _ if never_started(dir) => ContainerState::Created,
            // Without its shim it can never be started. Or the shim ended just now.
            _ => ContainerState::Exited(read_exit(dir).unwrap_or(UNKNOWN_EXIT)),
        }
    }
}

/// Whether this is a person's container that was laid out and nothing more.
fn never_started(dir: &Path) -> bool {
    personal::is_laid_out(dir) && !dir.join(names::BEGUN).exists()
}

/// The first process of a container, alive or not.
fn engine_pid(run_dir: &Path) -> Option<i32> {
    fs::read_to_string(run_dir.join(names::INIT_PID))
        .ok()?
        .trim()
        .parse()
        .ok()
}

#[async_trait::async_trait]
impl Runtime for OciRuntime {
    async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(String, Vec<Platform>), RuntimeError> {
        self.puller.resolve(image, auth).await
    }

    async fn pull(&self, image: &str, auth: Option<&RegistryAuth>) -> Result<String, RuntimeError> {
        let _images = self.images.read().await;
        Ok(self.puller.pull(image, auth).await?.config)
    }

    async fn image_health(&self, image: &str) -> Result<Option<HealthConfig>, RuntimeError> {
        let (_, image) = self.image(image).await?;
        Ok(image.config.health())
    }

    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        let owner = &config.owner;
        if !swarm_proto::id::is_id(owner.as_str()) {
            return Err(RuntimeError::InvalidConfig(format!("bad ID: {owner}")));
        }
        let lock = self.step_lock(owner);
        let _step = lock.lock().await;
        if self.existing(owner).is_ok() {
            return Ok(());
        }
        // What an interrupted attempt left behind.
        self.erase(owner).await?;
        let made = match self.prepare(config, None).await {
            Ok((dir, run_dir)) => match self.fill_all(&dir, &config.filled).await {
                Ok(()) => self.spawn_shim(config, &dir, &run_dir).await,
                Err(err) => Err(err),
            },
            Err(err) => Err(err),
        };
        if made.is_err()
            && let Err(err) = self.erase(owner).await
        {
            tracing::warn!(%owner, %err, "remains of a container that could not be made");
        }
        made
    }

    async fn start(&self, owner: &Owner) -> Result<i32, RuntimeError> {
        let lock = self.step_lock(owner);
        let _step = lock.lock().await;
        let dir = self.existing(owner)?;
        let started = self.command(owner, "start").await;
        // Not before: how it ended the last time would end it.
        self.send_log(owner, &dir);
        match started? {
            Some(pid) => pid.parse().map_err(|_| RuntimeError::Failed {
                step: "start container",
                reason: format!("the shim says {pid:?}"),
            }),
            // Ended so soon that its shim has gone: it was started all the same.
            None if self.run_dir(owner).join(names::STARTED).exists() => {
                let bytes = fs::read_to_string(self.run_dir(owner).join(names::INIT_PID));
                Ok(bytes
                    .ok()
                    .and_then(|pid| pid.trim().parse().ok())
                    .unwrap_or(0))
            }
            None => Err(RuntimeError::Failed {
                step: "start container",
                reason: format!("its shim has ended ({})", dir.display()),
            }),
        }
    }

    async fn wait(&self, owner: &Owner) -> Result<Exit, RuntimeError> {
        let dir = self.existing(owner)?;
        self.ended(owner, &dir).await
    }

    async fn stop(&self, owner: &Owner, grace: Duration) -> Result<Exit, RuntimeError> {
        let dir = self.existing(owner)?;
        if let Some(exit) = read_exit(&dir) {
            return Ok(exit);
        }
        // Before its start, process 1 ignores every signal but KILL.
        if self.run_dir(owner).join(names::STARTED).exists() {
            let deadline = tokio::time::Instant::now() + grace;
            let signal = record::load(&dir).map_or(libc::SIGTERM, |shim| shim.stop_signal);
            self.thaw(owner).await?;
            // Sent once: a second one makes some programs give up at once.
            // What it has used of the CPU says whether it has started, which on a busy machine takes long; the
            // other half is its own.
            let listens = self.until_it_listens(owner, signal, grace / 2);
            let _ = tokio::time::timeout_at(deadline, listens).await;
            if let Err(err) = self.signal(owner, signal).await {
                tracing::warn!(%owner, %err, "stop signal not delivered");
            }
            if let Ok(exit) = tokio::time::timeout_at(deadline, self.ended(owner, &dir)).await {
                return exit;
            }
        }
        self.signal(owner, libc::SIGKILL).await?;
        self.ended(owner, &dir).await
    }

    async fn remove(&self, owner: &Owner) -> Result<(), RuntimeError> {
        if !swarm_proto::id::is_id(owner.as_str()) {
            return Ok(());
        }
        let lock = self.step_lock(owner);
        let _step = lock.lock().await;
        self.joining.lock().remove(owner.as_str());
        self.erase(owner).await
    }

    async fn list(&self) -> Result<Vec<Container>, RuntimeError> {
        let (dir, run) = (self.config.root.join("containers"), self.config.run.clone());
        let found = blocking(move || {
            let mut found = BTreeSet::new();
            for entry in fs::read_dir(dir)?.chain(fs::read_dir(run)?) {
                let name = entry?.file_name();
                let id = name.to_str().filter(|id| swarm_proto::id::is_id(id));
                // Or a person's: only what is complete says so.
                found.extend(id.map(|id| Owner::Task(id.into())));
            }
            Ok(found)
        })
        .await?;
        let mut containers = Vec::new();
        for owner in found {
            if let Ok(dir) = self.existing(&owner) {
                let state = self.state(&owner, &dir);
                let shim = record::load(&dir);
                let stop_grace = shim.as_ref().ok().and_then(|shim| shim.stop_grace);
                let owner = match shim {
                    Ok(shim) => shim.owner(),
                    // It must not pass for a task's: the agent removes those that it does not know.
                    Err(_) if personal::is_laid_out(&dir) => {
                        Owner::Container(owner.as_str().into())
                    }
                    Err(_) => owner,
                };
                containers.push(Container {
                    owner,
                    state,
                    stop_grace: stop_grace.unwrap_or(STOP_GRACE),
                });
                continue;
            }
            // Half-made by an agent that was killed, or its disk was wiped; unless another call makes it right now.
            let lock = self.step_lock(&owner);
            if let Ok(_step) = lock.try_lock()
                && self.existing(&owner).is_err()
                && let Err(err) = self.erase(&owner).await
            {
                tracing::warn!(%owner, %err, "remains of a half-made container");
            }
        }
        Ok(containers)
    }

    async fn exec(&self, owner: &Owner, config: ExecConfig) -> Result<ExecSession, RuntimeError> {
        let dir = self.existing(owner)?;
        if !matches!(self.state(owner, &dir), ContainerState::Running { .. }) {
            return Err(RuntimeError::Failed {
                step: "exec",
                reason: "its container does not run".to_owned(),
            });
        }
        let (run_dir, group) = (self.run_dir(owner), self.cgroup(owner));
        exec::start(&self.config.shim_exe, &dir, &run_dir, group, config).await
    }

    async fn logs(&self, owner: &Owner, options: LogOptions) -> Result<LogStream, RuntimeError> {
        if let Ok(dir) = self.existing(owner)
            && let Ok(log) = follow::stream(dir, options).await
        {
            return Ok(log);
        }
        // Kept beyond its container, perhaps since a moment ago.
        let kept = match owner {
            Owner::Task(task) => self.logs.find(task),
            _ => None,
        };
        match kept {
            Some(dir) => {
                let follow = false;
                follow::stream(dir, LogOptions { follow, ..options }).await
            }
            None => follow::stream(self.existing(owner)?, options).await,
        }
    }

    async fn keep_log(&self, task: &Task) -> Result<(), RuntimeError> {
        let Ok(dir) = self.existing(&task.into()) else {
            return Ok(());
        };
        let (logs, task) = (self.logs.clone(), task.clone());
        blocking(move || logs.keep(&dir, &task)).await
    }

    fn kept_logs(&self) -> Vec<Task> {
        self.logs.tasks()
    }

    async fn drop_logs(&self, tasks: &[String]) -> Result<(), RuntimeError> {
        let (logs, tasks) = (self.logs.clone(), tasks.to_vec());
        blocking(move || logs.drop_of(&tasks)).await
    }

    async fn collect_garbage(&self, keep: &[String]) -> Result<Option<Duration>, RuntimeError> {
        let mut references = BTreeSet::new();
        for image in keep {
            references.insert(parse(image)?.whole());
        }
        // Whoever waits here holds up everybody behind him, and a person may take hours to read an archive.
        let Ok(images) = self.images.try_write() else {
            return Ok(Some(COLLECT_AGAIN));
        };
        let (store, dir) = (self.store.clone(), self.config.root.join("containers"));
        let (root, unused_for) = (self.config.root.clone(), self.config.images.unused_for);
        let swept = blocking(move || {
            let used_now = in_use::InUse::read(&dir)?;
            let disk = nix::sys::statvfs::statvfs(&root)?;
            // As df counts: without what the file system keeps for itself.
            let left = disk.blocks_available() as f64;
            let used = disk.blocks().saturating_sub(disk.blocks_free()) as f64;
            let unused_for = match left < ROOM * (used + left) {
                true => Duration::ZERO,
                false => unused_for,
            };
            store.sweep(&references, &used_now.configs, &used_now.layers, unused_for)
        })
        .await?;
        // A layer may have a hundred thousand files: nobody waits for their removal.
        drop(images);
        let doomed = swept.layers.clone();
        blocking(move || doomed.iter().try_for_each(|layer| remove_tree(layer))).await?;
        tracing::debug!(?swept, "images collected");
        Ok(swept.next)
    }
}
