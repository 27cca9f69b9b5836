//! What a person's own container needs of the runtime beyond what a task does.
//!
//! A task's container is made, started and removed once. A person's is laid out once, then made ready and started as
//! often as it is wanted, with the same files and the same log:
//!
//! ```text
//! lay_out ─▶ renew ─▶ start ─▶ (ends) ─▶ renew ─▶ start ─▶ … ─▶ remove
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::SystemTime;

use bytes::Bytes;
use futures::Stream;
use swarm_proto::v1::{CpuMemoryOptions, ResourceRequirements};

use super::{ContainerConfig, ExecSession, Runtime, RuntimeError};
use crate::owner::Owner;

/// Bytes on their way in or out, such as an archive.
pub type ByteStream = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>;

/// What a container has used so far, and what it may use. Times are nanoseconds of processors since its start, sizes are
/// bytes, 0 where the kernel does not say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerStats {
    /// When these numbers were read.
    pub read_at: SystemTime,
    /// Processors' time.
    pub cpu: CpuStats,
    /// Memory.
    pub memory: MemoryStats,
    /// Processes and threads.
    pub pids: u64,
    /// How many it may have; 0 = any.
    pub pids_limit: u64,
    /// Disks.
    pub disks: Vec<DiskStats>,
    /// Established TCP connections in its network namespace.
    pub connections: u64,
    /// Links in its network namespace, without the loopback, by name.
    pub links: BTreeMap<String, LinkStats>,
}

/// Processors' time of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuStats {
    /// In its programs and in the kernel.
    pub total: u64,
    /// In its programs.
    pub user: u64,
    /// In the kernel.
    pub system: u64,
    /// Of each processor, where the kernel says so.
    pub each: Vec<u64>,
    /// Periods in which it could have been held back.
    pub periods: u64,
    /// Periods in which it was.
    pub throttled_periods: u64,
    /// How long it was held back.
    pub throttled: u64,
    /// What the whole machine has used: all processors together, idle time included.
    pub machine: u64,
    /// Processors of the machine.
    pub processors: u32,
}

/// Memory of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryStats {
    /// With the page cache.
    pub usage: u64,
    /// The most it has ever used.
    pub max_usage: u64,
    /// Its limit, or the machine's memory.
    pub limit: u64,
    /// How often it has met its limit.
    pub failures: u64,
    /// As in `memory.stat` of its control group.
    pub details: BTreeMap<String, u64>,
}

/// What a container has read and written at one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Major and minor number.
    pub device: (u64, u64),
    /// Bytes read.
    pub read: u64,
    /// Bytes written.
    pub written: u64,
    /// Reads.
    pub reads: u64,
    /// Writes.
    pub writes: u64,
}

/// What has come and gone over one link of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// Received: bytes, packets, errors, dropped.
    pub received: [u64; 4],
    /// Sent: bytes, packets, errors, dropped.
    pub sent: [u64; 4],
}

/// What `ps` says of a container's processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessTable {
    /// "PID", "CMD".
    pub titles: Vec<String>,
    /// A row for each process, as long as `titles`.
    pub processes: Vec<Vec<String>>,
}

/// How a path differs from the image's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// Other contents, owner or mode, or something inside is changed.
    Modified,
    /// Not in the image.
    Added,
    /// Gone.
    Deleted,
}

/// A path that a container has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// What has become of it.
    pub kind: ChangeKind,
    /// Inside the container, absolute.
    pub path: PathBuf,
}

/// A file or anything else in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathStat {
    /// The last part of its path.
    pub name: String,
    /// Bytes.
    pub size: i64,
    /// Type and permissions as the kernel has them (`st_mode`).
    pub mode: u32,
    /// When its contents have changed last.
    pub modified: SystemTime,
    /// Where it leads, if it is a link: absolute, inside the container.
    pub link_target: String,
}

/// How to unpack an archive into a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnpackOptions {
    /// Refuse to replace a directory by something else, and the other way round.
    pub keep_kinds: bool,
    /// Files belong to the container's user; if not, to whom the archive says.
    pub as_user: bool,
}

/// Runs containers for people.
///
/// Errors that a person can do something about are [`RuntimeError::InvalidConfig`], [`RuntimeError::Conflict`] and
/// [`RuntimeError::NoSuchPath`].
#[async_trait::async_trait]
pub trait PersonalRuntime: Runtime {
    /// Makes what a container keeps from its first start to its removal: a writable layer over the image, which stays as
    /// it is now whatever becomes of the image's name, and its log. Refuses a configuration that cannot work. Nothing runs
    /// for it; `netns`, `etc_hosts` and `resolv_conf` are not looked at. Done already is success.
    async fn lay_out(&self, config: &ContainerConfig) -> Result<(), RuntimeError>;

    /// Makes a laid-out container ready to start, for the first time or again, with this configuration (another image than
    /// it was laid out with is ignored). It does not run. What an interrupted call has left is done again.
    async fn renew(&self, config: &ContainerConfig) -> Result<(), RuntimeError>;

    /// Joins the streams of its first process until that ends: input from all who have joined, output to all. Before the
    /// start it waits for that, and misses nothing. Dropping the session leaves the container as it is.
    /// With `stdin`, the end of the input is the end of the container's if it has `stdin_once` and no terminal.
    async fn attach(&self, owner: &Owner, stdin: bool) -> Result<ExecSession, RuntimeError>;

    /// Tells the terminal of its first process its size.
    async fn resize(&self, owner: &Owner, rows: u16, columns: u16) -> Result<(), RuntimeError>;

    /// Sends a signal to its first process. One that is paused goes on if that is KILL or its stop signal, and hears of others
    /// later.
    async fn kill(&self, owner: &Owner, signal: i32) -> Result<(), RuntimeError>;

    /// Stops all its processes where they are.
    async fn pause(&self, owner: &Owner) -> Result<(), RuntimeError>;

    /// Lets them go on.
    async fn unpause(&self, owner: &Owner) -> Result<(), RuntimeError>;

    /// Whether it is paused.
    async fn is_paused(&self, owner: &Owner) -> Result<bool, RuntimeError>;

    /// Gives a running container these limits; what is 0 stays as it is. Does nothing to one that does not run: it gets its
    /// limits when it is made ready.
    async fn update(
        &self,
        owner: &Owner,
        resources: &ResourceRequirements,
        limits: &CpuMemoryOptions,
    ) -> Result<(), RuntimeError>;

    /// What `/etc/hosts` and `/etc/resolv.conf` are from now on in a running container. What it has changed there itself
    /// stays.
    async fn renew_names(
        &self,
        owner: &Owner,
        hosts: String,
        resolv_conf: String,
    ) -> Result<(), RuntimeError>;

    /// What a running container uses.
    async fn stats(&self, owner: &Owner) -> Result<ContainerStats, RuntimeError>;

    /// Its processes, as `ps` of this node shows them with these arguments (`-ef` if there are none).
    async fn top(&self, owner: &Owner, arguments: &[String]) -> Result<ProcessTable, RuntimeError>;

    /// What it has changed in its file system.
    async fn changes(&self, owner: &Owner) -> Result<Vec<Change>, RuntimeError>;

    /// Bytes of what it has changed in its file system, and of that file system as a whole.
    async fn sizes(&self, owner: &Owner) -> Result<(u64, u64), RuntimeError>;

    /// Returns the host paths that each container on this node mounts, those of tasks included.
    async fn bind_sources(&self) -> Result<BTreeMap<Owner, Vec<PathBuf>>, RuntimeError>;

    /// What is at a path in it. Works whether it runs or not, as do the next three; none leaves the container's root.
    async fn stat(&self, owner: &Owner, path: &str) -> Result<PathStat, RuntimeError>;

    /// The file or directory at this path, as a tar archive.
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

    /// Its whole file system, as a tar archive.
    async fn export(&self, owner: &Owner) -> Result<ByteStream, RuntimeError>;

    /// Copies what a laid-out container has at `path` into a volume's directory on this node, with owners, modes and
    /// attributes, and gives the directory those of `path`. Does nothing if the volume is not empty or there is no such path.
    async fn fill_volume(
        &self,
        owner: &Owner,
        path: &str,
        volume: &Path,
    ) -> Result<(), RuntimeError>;
}
