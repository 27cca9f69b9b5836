//! The built-in runtime: images from registries, overlayfs, and one shim per container.
//!
//! All container state lives in files and in the shims, so it survives a restart of the agent. Each
//! container has a directory `containers/ID/` under `root` (configuration, writable layer, log,
//! exit status) and a directory `ID/` under `run` (sockets and PIDs, lost on reboot).

mod create;
mod directory;
mod etc;
mod fill;
mod hold;
mod images;
mod in_use;
mod interruption;
mod rebind;
mod remove;
mod restart;
mod shims;
mod spawn;
mod staging;
mod standalone;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_image::{ImageLimits, ImageService, ImageSettings, Proxies, PullRules, ResolvedImage};
use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::task_model::Port;
use swarm_proto::v1::Pressure;
use swarm_proto::v1::{HealthConfig, RegistryAuth, Task};
use swarm_sys::locks::Locks;
use swarm_sys::owner::Owner;

use self::directory::private_dir;
pub use self::hold::Hold;
use self::hold::Holds;
use self::in_use::InUse;
use self::restart::{KeptFiles, read_kept};
use super::attach::Attachment;
use super::logs::file::LogLimits;
use super::logs::follow;
use super::logs::retained::{EndedContainer, LogRetention, RetainedLogs};
use super::logs::send::Senders;
use super::shim::program::Shims;
use super::shim::record::{self, names, read_exit};
use super::shim::unmount::lock_as_agent;
use super::spec::cdi;
use super::spec::host::HostFacts;
use super::spec::seccomp::Compiled;
use super::{
    Container, ContainerConfig, ContainerState, ExecConfig, ExecSession, Exit, LogOptions,
    LogStream, Runtime, RuntimeError, exec,
};
use crate::error::blocking;
use crate::image_service::Images;
use crate::timing::CREATE_TIMEOUT;
use crate::{Deadline, Fence, fence, headroom};

/// The directories with the certificates for registries. Error messages recommend the first.
const CERTIFICATE_DIRS: [&str; 2] = ["/etc/swarm/certs.d", "/etc/docker/certs.d"];

/// The exit status reported when the shim was killed and the real status is unknown.
const UNKNOWN_EXIT: Exit = Exit {
    code: 255,
    oom_killed: false,
};

/// The low-level OCI runtime that sets up namespaces, cgroups and the root file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OciEngine {
    /// libcontainer, linked in.
    Builtin,
    /// The path of a program with a runc-compatible command line, such as `/usr/bin/crun`.
    Path(PathBuf),
}

/// The runtime's directories, registry settings and limits.
#[derive(Clone, Debug)]
pub struct RuntimeConfig {
    /// Persistent directory for images and containers. Must not be on overlayfs or a network file
    /// system.
    pub root: PathBuf,
    /// Directory for sockets and PID files, lost on reboot. The path must be at most 60 bytes long,
    /// because Unix socket paths have a length limit.
    pub run: PathBuf,
    /// The registries that need neither a trusted certificate nor TLS: "host:port", or a network.
    pub insecure_registries: Vec<String>,
    /// Docker Hub mirrors, such as "http://host:port", which are tried first.
    pub registry_mirrors: Vec<String>,
    /// Credential helpers by registry "host:port". Each is a path, or the NAME in
    /// `docker-credential-NAME`.
    pub credential_helpers: BTreeMap<String, String>,
    /// Directories with Container Device Interface (CDI) spec files.
    pub device_descriptions: Vec<PathBuf>,
    /// The low-level OCI runtime.
    pub oci_runtime: OciEngine,
    /// The binary that shims run from unless a matching `swarm-shim` is next to it. It must call
    /// [`super::reexec`].
    pub shim_exe: PathBuf,
    /// Default log limits for each container.
    pub log: LogLimits,
    /// Limits on the logs of ended tasks.
    pub log_retention: LogRetention,
    /// Size limits and timeouts for images.
    pub images: ImageLimits,
    /// Timeout for creating one container, which may access paths on a network file system.
    pub create_timeout: Duration,
    /// The parent cgroup of all containers, relative to the hierarchy's root, such as "swarm".
    pub cgroup_parent: String,
    /// The socket that containers get when they bind Docker's; `None` = whatever is at that path.
    pub docker_socket: Option<PathBuf>,
}

impl RuntimeConfig {
    /// Returns the default configuration for the given directories.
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
            log_retention: LogRetention::default(),
            images: ImageLimits::default(),
            create_timeout: CREATE_TIMEOUT,
            cgroup_parent: "swarm".to_owned(),
            docker_socket: None,
        }
    }
}

/// The runtime that pulls images and runs containers on this host. Share it in an `Arc`.
pub struct OciRuntime {
    config: RuntimeConfig,
    images: ImageService,
    shims: Shims,
    /// Mutexes that serialise the operations on each container, by container ID, and the filling
    /// of each volume, by path.
    steps: Locks,
    /// Attach sessions waiting for the container's next start, by container ID.
    attachments: Mutex<HashMap<String, Vec<Attachment>>>,
    host: HostFacts,
    /// Whether the warning about a missing AppArmor profile has been logged.
    warned_no_apparmor: AtomicBool,
    filters: Arc<Compiled>,
    logs: RetainedLogs,
    senders: Senders,
    holds: Holds,
    kept_files: KeptFiles,
    /// See [`lock_as_agent`].
    _agent_lock: fs::File,
}

impl OciRuntime {
    /// Opens the directories, creating them if necessary, and adopts the containers in them.
    pub fn new(config: RuntimeConfig) -> Result<Self, RuntimeError> {
        let failed = |path: &Path, err: &dyn std::fmt::Display| {
            RuntimeError::failed("open runtime", format!("{}: {err}", path.display()))
        };
        for path in [&config.root, &config.run] {
            if !path.is_absolute() {
                return Err(failed(path, &"the directory must be an absolute path"));
            }
            // Reject characters that have a special meaning in overlayfs mount options.
            if path.to_string_lossy().contains([',', ':', '\\']) {
                return Err(failed(
                    path,
                    &"the directory path must not contain a comma, colon or backslash",
                ));
            }
        }
        if config.run.as_os_str().len() > 60 {
            return Err(failed(
                &config.run,
                &"the run directory path is too long for sockets (limit: 60 bytes)",
            ));
        }
        swarm_tls::install_provider();
        let settings = ImageSettings {
            insecure_registries: config.insecure_registries.clone(),
            registry_mirrors: config.registry_mirrors.clone(),
            credential_helpers: config.credential_helpers.clone(),
            certificate_dirs: CERTIFICATE_DIRS.map(PathBuf::from).to_vec(),
            proxies: Proxies::from_env(),
            limits: config.images,
        };
        let containers = config.root.join("containers");
        let logs = RetainedLogs::open(&config.root, config.log_retention)
            .map_err(|err| failed(&config.root, &err))?;
        let ended = logs.clone();
        let in_use = move || {
            let mut images = InUse::read(&containers)?.images;
            images
                .in_history
                .extend(ended.containers().iter().map(|it| it.image_id.clone()));
            Ok(images)
        };
        let images = ImageService::open(&config.root, settings, in_use)?;
        // Hide the environment, files and setuid programs of containers from the host's users.
        for dir in [
            config.root.join("containers"),
            config.run.clone(),
            config.run.join("engine"),
        ] {
            private_dir(&dir).map_err(|err| failed(&dir, &err))?;
        }
        let shims = Shims::open(&config.shim_exe);
        Ok(Self {
            _agent_lock: lock_as_agent(&config.run).map_err(|err| failed(&config.run, &err))?,
            images,
            shims: shims.map_err(|err| failed(&config.shim_exe, &err))?,
            config,
            steps: Locks::default(),
            attachments: Mutex::default(),
            host: HostFacts::read()?,
            warned_no_apparmor: AtomicBool::new(false),
            filters: Arc::default(),
            logs,
            senders: Senders::default(),
            holds: Holds::default(),
            kept_files: KeptFiles::default(),
        })
    }

    /// Resumes log forwarding for existing containers. Call once, inside a tokio runtime, before
    /// starting any container.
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

    /// Runs `make` unless the container exists, and erases what a failure leaves behind.
    async fn create_once(
        &self,
        owner: &Owner,
        make: impl Future<Output = Result<(), RuntimeError>>,
    ) -> Result<(), RuntimeError> {
        let _step = self.steps.lock(owner.as_str()).await;
        if self.existing(owner).is_ok() {
            return Ok(());
        }
        // Clean up after an interrupted attempt.
        self.erase(owner).await?;
        let made = make.await;
        if made.is_err()
            && let Err(err) = self.erase(owner).await
        {
            tracing::warn!(%owner, %err, "cannot clean up after failing to create a container");
        }
        made
    }

    /// Returns the container's directory if the container was created completely.
    fn existing(&self, owner: &Owner) -> Result<PathBuf, RuntimeError> {
        let dir = self.dir(owner);
        if swarm_proto::id::is_id(owner.as_str()) && in_use::is_complete(&dir) {
            Ok(dir)
        } else {
            Err(RuntimeError::NotFound(owner.clone()))
        }
    }

    fn state(&self, owner: &Owner, dir: &Path) -> ContainerState {
        if let Some(exit) = read_exit(dir) {
            return ContainerState::Exited(exit);
        }
        let started = self.run_dir(owner).join(names::STARTED).exists();
        let pid = engine_pid(&self.run_dir(owner));
        if self.process(owner, names::SHIM).is_some() {
            // While the shim is alive and has recorded no exit status, the container has not
            // exited.
            return match pid {
                Some(pid) if started => ContainerState::Running { pid },
                _ => ContainerState::Created,
            };
        }
        match self.init(owner) {
            Some(init) if started => ContainerState::Running { pid: init.pid },
            _ if never_started(dir) => ContainerState::Created,
            // The shim is gone, so the container can never start: report it as exited. Read the
            // exit status again, because the shim may have written it just before exiting.
            _ => ContainerState::Exited(read_exit(dir).unwrap_or(UNKNOWN_EXIT)),
        }
    }
}

/// Returns whether this is a standalone container that was created but never started.
fn never_started(dir: &Path) -> bool {
    standalone::has_rootfs(dir) && !dir.join(names::EVER_STARTED).exists()
}

/// Reads the PID of the container's init process, which may have exited.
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
    ) -> Result<ResolvedImage, RuntimeError> {
        Ok(self.images.resolve(image, auth).await?)
    }

    async fn pull_with(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        rules: PullRules,
    ) -> Result<String, RuntimeError> {
        Ok(self.images.pull(image, auth, rules).await?)
    }

    fn shared_images(&self) -> Option<&dyn swarm_image::SharedImages> {
        Some(&self.images)
    }

    async fn image_health(&self, image: &str) -> Result<Option<HealthConfig>, RuntimeError> {
        let (_, image) = self.images.pulled(image).await?;
        Ok(image.config.health())
    }

    async fn image_volumes(&self, image: &str) -> Result<Vec<String>, RuntimeError> {
        let (record, _) = self.images.pulled(image).await?;
        Ok(self.images.volumes(record.config).await?)
    }

    async fn image_has_files(&self, image: &str, path: &str) -> Result<bool, RuntimeError> {
        let (record, _) = self.images.pulled(image).await?;
        Ok(self.images.has_files(record, path.to_owned()).await?)
    }

    async fn image_ports(&self, image: &str) -> Result<Vec<Port>, RuntimeError> {
        let (record, _) = self.images.pulled(image).await?;
        Ok(self.images.ports(record.config).await?)
    }

    async fn oom_kills(&self, owner: &Owner, known: u32) -> Option<u32> {
        crate::oom::kills_above(&self.cgroup(owner), known)
            .await
            .ok()
    }

    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        let owner = &config.owner;
        if !swarm_proto::id::is_id(owner.as_str()) {
            return Err(RuntimeError::InvalidConfig(format!(
                "invalid container ID: {owner}"
            )));
        }
        let make = async {
            let (dir, _) = self.prepare(config, None).await?;
            self.fill_all(&dir, &config.filled).await?;
            self.spawn_shim(config, &dir).await
        };
        self.create_once(owner, make).await
    }

    async fn recreate(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        let _step = self.steps.lock(config.owner.as_str()).await;
        self.respawn(&self.with_kept_files(config).await?).await
    }

    fn can_recreate(&self, owner: &Owner) -> bool {
        let has_files = self.dir(owner).join(names::FILES).exists();
        !has_files || self.kept_files.lock().contains_key(owner.as_str())
    }

    fn file_data(&self, owner: &Owner, number: usize) -> std::io::Result<Vec<u8>> {
        self.keep_files(owner, &self.dir(owner));
        let root = self.kept_files.lock().get(owner.as_str()).cloned();
        read_kept(root.as_deref(), number)
    }

    fn is_interrupted(&self, owner: &Owner) -> bool {
        self.existing(owner)
            .is_ok_and(|dir| self.was_interrupted(owner, &dir))
    }

    fn set_deadline(&self, owner: &Owner, deadline: Option<Deadline>) -> std::io::Result<()> {
        let path = fence::path(&self.run_dir(owner));
        match deadline {
            Some(deadline) => fence::write(&path, deadline),
            None => fence::remove(&path),
        }
    }

    fn time_left(&self, owner: &Owner) -> Option<Duration> {
        let file = fs::File::open(fence::path(&self.run_dir(owner))).ok()?;
        Some(fence::read(&file).ok()?[0].saturating_sub(fence::now()))
    }

    fn fence(&self, owner: &Owner) -> Fence {
        let has = |marker| self.run_dir(owner).join(marker).exists();
        match (has(names::FENCE_ARMED), has(names::FENCE_TRIPPED)) {
            (_, true) => Fence::Tripped,
            (true, false) if self.process(owner, names::SHIM).is_some() => Fence::Armed,
            (_, false) => Fence::Absent,
        }
    }

    async fn keep_headroom(&self) {
        let (group, run) = (self.config.cgroup_parent.clone(), self.config.run.clone());
        let kept = blocking("limit the containers", move || {
            let protected = crate::memory_protection::propagate(&group, &run);
            headroom::keep(&group, &run).and(protected)
        });
        if let Err(error) = kept.await {
            tracing::debug!(%error, "cannot update the containers' parent cgroup");
        }
    }

    async fn pressure(&self) -> Vec<Pressure> {
        let group = self.config.cgroup_parent.clone();
        let read = blocking("read the containers' usage", move || {
            Ok(headroom::pressure(&group))
        });
        read.await.unwrap_or_default()
    }

    async fn note_shutdown(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.mark_for_shutdown(owner, &self.existing(owner)?)
    }

    async fn start(&self, owner: &Owner) -> Result<i32, RuntimeError> {
        let _admitted = self.admit(owner).await?;
        let _step = self.steps.lock(owner.as_str()).await;
        let dir = self.existing(owner)?;
        self.keep_files(owner, &dir);
        let started = self.command(owner, "start").await;
        // Begin log forwarding only after the start has deleted the previous run's exit status. The
        // forwarding loop stops when it finds an exit status.
        self.send_log(owner, &dir);
        match started? {
            Some(pid) => pid.parse().map_err(|_| {
                RuntimeError::failed(
                    "start container",
                    format!("the shim returned the invalid PID {pid:?}"),
                )
            }),
            // The container started, but exited so quickly that its shim is already gone.
            None if self.run_dir(owner).join(names::STARTED).exists() => {
                Ok(engine_pid(&self.run_dir(owner)).unwrap_or(0))
            }
            None => Err(RuntimeError::failed(
                "start container",
                format!(
                    "the container's shim has exited (container directory: {})",
                    dir.display()
                ),
            )),
        }
    }

    async fn wait(&self, owner: &Owner) -> Result<Exit, RuntimeError> {
        let dir = self.existing(owner)?;
        // An earlier process may have started the container.
        self.keep_files(owner, &dir);
        self.ended(owner, &dir).await
    }

    async fn stop(&self, owner: &Owner, grace: Duration) -> Result<Exit, RuntimeError> {
        let dir = self.existing(owner)?;
        if let Some(exit) = read_exit(&dir) {
            return Ok(exit);
        }
        // Send the stop signal only to a started container: until then, its PID 1 ignores every
        // signal except SIGKILL.
        if self.run_dir(owner).join(names::STARTED).exists() {
            let deadline = tokio::time::Instant::now() + grace;
            let signal = record::load(&dir).map_or(libc::SIGTERM, |shim| shim.stop_signal);
            self.thaw(owner).await?;
            // Send the stop signal only once, because a second one makes some programs abort. A
            // starting process can miss the signal, so first wait until it has finished starting.
            // That is estimated from its CPU time, which can take long on a busy host, so the
            // estimate may use only half the grace period, leaving the rest for shutdown.
            let ready = self.wait_until_signal_ready(owner, signal, grace / 2);
            let _ = tokio::time::timeout_at(deadline, ready).await;
            if let Err(err) = self.signal(owner, signal).await {
                tracing::warn!(%owner, %err, "cannot send the stop signal to the container");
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
        let _step = self.steps.lock(owner.as_str()).await;
        self.attachments.lock().remove(owner.as_str());
        self.kept_files.lock().remove(owner.as_str());
        self.erase(owner).await
    }

    async fn list(&self) -> Result<Vec<Container>, RuntimeError> {
        let (dir, run) = (self.config.root.join("containers"), self.config.run.clone());
        let found = blocking("list containers", move || {
            let mut found = BTreeSet::new();
            for entry in fs::read_dir(dir)?.chain(fs::read_dir(run)?) {
                let name = entry?.file_name();
                let id = name.to_str().filter(|id| swarm_proto::id::is_id(id));
                // Treat each ID as a task's for now. The shim configuration, read below, shows
                // which IDs belong to standalone containers.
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
                    // The configuration is unreadable, but a marker file shows that the container
                    // is standalone. If it were reported as an unknown task's, the agent would
                    // remove it.
                    Err(_) if standalone::has_rootfs(&dir) => {
                        Owner::Container(owner.as_str().into())
                    }
                    Err(_) => owner,
                };
                containers.push(Container {
                    interrupted: self.was_interrupted(&owner, &dir),
                    owner,
                    state,
                    stop_grace: stop_grace.unwrap_or(STOP_GRACE),
                });
                continue;
            }
            // The container is incomplete, because the agent was killed or the disk was wiped.
            // Remove it, unless another call is creating it right now.
            let lock = self.steps.get(owner.as_str());
            if let Ok(_step) = lock.try_lock()
                && self.existing(&owner).is_err()
                && let Err(err) = self.erase(&owner).await
            {
                tracing::warn!(%owner, %err, "cannot remove an incompletely created container");
            }
        }
        Ok(containers)
    }

    async fn exec(&self, owner: &Owner, config: ExecConfig) -> Result<ExecSession, RuntimeError> {
        let dir = self.existing(owner)?;
        if !matches!(self.state(owner, &dir), ContainerState::Running { .. }) {
            return Err(RuntimeError::failed("exec", "the container is not running"));
        }
        exec::start(&self.shims, &dir, self.cgroup(owner), config).await
    }

    fn paused_for_backup(&self) -> Option<tokio::sync::watch::Receiver<BTreeSet<Owner>>> {
        Some(self.holds.paused.subscribe())
    }

    async fn logs(&self, owner: &Owner, options: LogOptions) -> Result<LogStream, RuntimeError> {
        if let Ok(dir) = self.existing(owner)
            && let Ok(log) = follow::stream(dir, options).await
        {
            return Ok(log);
        }
        // The container may have been removed, so look among the logs kept for finished tasks.
        let retained = match owner {
            Owner::Task(task) => self.logs.find(task),
            _ => None,
        };
        match retained {
            Some(dir) => {
                let follow = false;
                follow::stream(dir, LogOptions { follow, ..options }).await
            }
            None => follow::stream(self.existing(owner)?, options).await,
        }
    }

    async fn retain_log(&self, task: &Task, shown: Option<Task>) -> Result<(), RuntimeError> {
        let Ok(dir) = self.existing(&task.into()) else {
            return Ok(());
        };
        let image_id = Images::id_of(self, &task.into()).await.unwrap_or_default();
        let ended = shown.map(|task| EndedContainer { task, image_id });
        self.logs.retain(&dir, task, ended).await
    }

    fn retained_logs(&self) -> Option<&RetainedLogs> {
        Some(&self.logs)
    }

    async fn collect_garbage(&self, keep: &[String]) -> Result<Option<Duration>, RuntimeError> {
        Ok(self.images.collect_garbage(keep).await?)
    }
}
