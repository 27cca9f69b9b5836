//! The runtime operations that standalone containers need beyond those for tasks.
//!
//! A task's container is created, started and removed once. A standalone container's root file
//! system is created once; the container can then be prepared and started any number of times, with
//! the same files and log:
//!
//! ```text
//! create_rootfs ─▶ prepare_start ─▶ start ─▶ (exit) ─▶ prepare_start ─▶ start ─▶ … ─▶ remove
//! ```

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;

use swarm_proto::v1::{CpuMemoryOptions, ResourceRequirements};
pub use swarm_sys::byte_stream::ByteStream;
use swarm_sys::owner::Owner;

use super::{ContainerConfig, ExecSession, Fill, Runtime, RuntimeError};

/// Resource usage and limits of a container. CPU times are nanoseconds since its start and sizes
/// are bytes. Values that the kernel does not report are 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerStats {
    /// The time at which the values were read.
    pub read_at: SystemTime,
    /// CPU usage.
    pub cpu: CpuStats,
    /// Memory usage.
    pub memory: MemoryStats,
    /// Number of processes and threads.
    pub pids: u64,
    /// Maximum number of processes and threads; 0 means unlimited.
    pub pids_limit: u64,
    /// Block I/O, per device.
    pub disks: Vec<DiskStats>,
    /// Number of established TCP connections in the container's network namespace.
    pub connections: u64,
    /// Counters of the container's network interfaces by name, excluding loopback.
    pub links: BTreeMap<String, LinkStats>,
}

/// CPU usage of a container. Times are in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuStats {
    /// User and system time together.
    pub total: u64,
    /// Time in user mode.
    pub user: u64,
    /// Time in kernel mode.
    pub system: u64,
    /// CPU time that the container used on each CPU, if the kernel reports it.
    pub each: Vec<u64>,
    /// Number of CFS quota periods that have elapsed.
    pub periods: u64,
    /// Number of periods in which the container was throttled.
    pub throttled_periods: u64,
    /// Total time for which the container was throttled.
    pub throttled: u64,
    /// Total CPU time of the host, across all CPUs and including idle time.
    pub machine: u64,
    /// Number of CPUs on the host.
    pub processors: u32,
}

/// Memory usage of a container. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryStats {
    /// Current usage, including the page cache.
    pub usage: u64,
    /// Peak usage.
    pub max_usage: u64,
    /// The memory limit, or the host's memory if there is none.
    pub limit: u64,
    /// Number of times that usage reached the limit.
    pub failures: u64,
    /// The contents of the cgroup's `memory.stat`.
    pub details: BTreeMap<String, u64>,
}

/// Block I/O of a container on one device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Major and minor number.
    pub device: (u64, u64),
    /// Bytes read.
    pub read: u64,
    /// Bytes written.
    pub written: u64,
    /// Number of read operations.
    pub reads: u64,
    /// Number of write operations.
    pub writes: u64,
}

/// Traffic counters of one network interface of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// Received: bytes, packets, errors, dropped.
    pub received: [u64; 4],
    /// Sent: bytes, packets, errors, dropped.
    pub sent: [u64; 4],
}

/// The output of `ps` for a container's processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessTable {
    /// Column titles, such as "PID" and "CMD".
    pub titles: Vec<String>,
    /// One row per process, with one value per title.
    pub processes: Vec<Vec<String>>,
}

/// The way in which a path differs from the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The contents, owner or mode changed, or something inside the directory did.
    Modified,
    /// The path does not exist in the image.
    Added,
    /// The path was deleted.
    Deleted,
}

/// A path that a container has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The kind of change.
    pub kind: ChangeKind,
    /// Absolute path inside the container.
    pub path: PathBuf,
}

/// Metadata of a file, directory or other entry in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathStat {
    /// The last component of the path.
    pub name: String,
    /// Size in bytes.
    pub size: i64,
    /// File type and permission bits (`st_mode`).
    pub mode: u32,
    /// Time of the last modification.
    pub modified: SystemTime,
    /// For a symlink, the absolute path of its target inside the container; otherwise empty.
    pub link_target: String,
}

/// Options for unpacking an archive into a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnpackOptions {
    /// Whether to refuse replacing a directory with a non-directory, and vice versa.
    pub keep_kinds: bool,
    /// Whether to make the container's user the owner of the files, ignoring the archive's owners.
    pub as_user: bool,
}

/// A runtime that also supports standalone containers.
///
/// Errors that the user can fix are [`RuntimeError::InvalidConfig`], [`RuntimeError::Conflict`] and
/// [`RuntimeError::NoSuchPath`].
#[async_trait::async_trait]
pub trait StandaloneRuntime: Runtime {
    /// Creates the container's persistent state: its log and a writable layer over the image. The
    /// container keeps this image even if the tag later moves. Rejects an invalid configuration.
    /// Starts no process, and ignores `netns`, `etc_hosts` and `resolv_conf`. Idempotent.
    async fn create_rootfs(&self, config: &ContainerConfig) -> Result<(), RuntimeError>;

    /// Prepares a stopped container for its first or next start with `config`. The image in
    /// `config` is ignored. Requires an earlier [`Self::create_rootfs`]. Safe to repeat after an
    /// interruption.
    async fn prepare_start(&self, config: &ContainerConfig) -> Result<(), RuntimeError>;

    /// Attaches to the streams of the init process until it exits. All attached clients can send
    /// input, and all receive the output. A session opened before the container starts waits for it
    /// and misses no output. Dropping the session does not affect the container.
    ///
    /// If `stdin` is set, the client's input is forwarded. Its EOF closes the container's input
    /// only if the container has `stdin_once` set and no terminal.
    async fn attach(&self, owner: &Owner, stdin: bool) -> Result<ExecSession, RuntimeError>;

    /// Resizes the terminal of the container's init process.
    async fn resize(&self, owner: &Owner, rows: u16, columns: u16) -> Result<(), RuntimeError>;

    /// Sends a signal to the container's init process. SIGKILL and the stop signal also unpause the
    /// container; other signals stay pending until it is unpaused.
    async fn kill(&self, owner: &Owner, signal: i32) -> Result<(), RuntimeError>;

    /// Freezes all processes of the container.
    async fn pause(&self, owner: &Owner) -> Result<(), RuntimeError>;

    /// Resumes the processes of a paused container.
    async fn unpause(&self, owner: &Owner) -> Result<(), RuntimeError>;

    /// Returns whether the container is paused.
    async fn is_paused(&self, owner: &Owner) -> Result<bool, RuntimeError>;

    /// Updates the limits of a running container. A value of 0 leaves that limit unchanged. Does
    /// nothing for a stopped container, which gets its limits from [`Self::prepare_start`].
    async fn update(
        &self,
        owner: &Owner,
        resources: &ResourceRequirements,
        limits: &CpuMemoryOptions,
    ) -> Result<(), RuntimeError>;

    /// Updates `/etc/hosts` and `/etc/resolv.conf` in a running container, preserving the
    /// container's own edits. Without `hosts`, that file stays as it is.
    async fn update_dns_files(
        &self,
        owner: &Owner,
        hosts: Option<String>,
        resolv_conf: String,
    ) -> Result<(), RuntimeError>;

    /// Returns the resource usage of a running container.
    async fn stats(&self, owner: &Owner) -> Result<ContainerStats, RuntimeError>;

    /// Like [`Self::stats`], for periodic readings. Only the total CPU time, the memory usage with its
    /// details, and the links need be set.
    async fn usage(&self, owner: &Owner) -> Result<ContainerStats, RuntimeError> {
        self.stats(owner).await
    }

    /// Lists the container's processes by running the host's `ps` with `arguments` (default `-ef`).
    async fn top(&self, owner: &Owner, arguments: &[String]) -> Result<ProcessTable, RuntimeError>;

    /// Lists the container's changes to its file system.
    async fn changes(&self, owner: &Owner) -> Result<Vec<Change>, RuntimeError>;

    /// Returns the size in bytes of the container's writable layer and of its whole file system.
    async fn sizes(&self, owner: &Owner) -> Result<(u64, u64), RuntimeError>;

    /// Returns the host paths that each container on this node mounts, including task containers.
    async fn bind_sources(&self) -> Result<BTreeMap<Owner, Vec<PathBuf>>, RuntimeError>;

    /// Returns the metadata of a path in the container. Like `read_archive`, `write_archive` and
    /// `export`, it also works on stopped containers and never accesses files outside the
    /// container's root.
    async fn stat(&self, owner: &Owner, path: &str) -> Result<PathStat, RuntimeError>;

    /// Returns the file or directory at `path` as a tar archive.
    async fn read_archive(
        &self,
        owner: &Owner,
        path: &str,
    ) -> Result<(PathStat, ByteStream), RuntimeError>;

    /// Unpacks a tar archive, plain or compressed, into the directory at this path.
    async fn write_archive(
        &self,
        owner: &Owner,
        path: &str,
        options: UnpackOptions,
        archive: ByteStream,
    ) -> Result<(), RuntimeError>;

    /// Returns the container's whole file system as a tar archive.
    async fn export(&self, owner: &Owner) -> Result<ByteStream, RuntimeError>;

    /// Copies a directory of the container into a volume, preserving owners, modes and attributes,
    /// including those of the directory itself. Does nothing if the destination is not empty, or if
    /// either directory does not exist.
    async fn fill_volume(&self, owner: &Owner, fill: &Fill) -> Result<(), RuntimeError>;
}
