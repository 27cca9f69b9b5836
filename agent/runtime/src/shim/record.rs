//! A container's on-disk record: the shim's configuration, the names of its files, and its exit
//! status.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_sys::owner::Owner;
use swarm_sys::process::Process;

use super::entry::DeferredSetup;
use super::migrations;
use crate::Exit;
use crate::json_file::{self, JsonFileError};
use crate::logs::metadata::LogMetadata;
use crate::spec::user::UserSpec;

/// The shim's configuration, which the agent writes to `shim.json` in the container's directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ShimConfig {
    pub id: String,
    /// Whether this is a standalone container rather than the container of a swarm task.
    #[serde(default, rename = "personal")]
    pub standalone: bool,
    /// The directory for this container's sockets and PID files.
    pub run_dir: PathBuf,
    /// The directory that holds the image layers.
    pub layers_dir: PathBuf,
    /// The names of the image's layer directories under `layers_dir`, lowest layer first.
    pub layers: Vec<String>,
    /// Path of an external OCI runtime such as `runc`; `None` for libcontainer.
    pub engine: Option<PathBuf>,
    /// The state directory of the OCI runtime.
    pub engine_root: PathBuf,
    pub cgroup: String,
    pub tty: bool,
    /// Whether attached clients may write to the container's standard input or terminal.
    #[serde(default)]
    pub open_stdin: bool,
    /// Whether standard input closes as soon as a client that is attached to it disconnects. Does
    /// not apply to a terminal.
    #[serde(default)]
    pub stdin_once: bool,
    /// Whether the container uses the PID namespace of the host or of another container. If so, its
    /// remaining processes are not killed by the kernel when its init process exits.
    #[serde(default)]
    pub shared_pids: bool,
    /// The init PID of the container whose `/dev/shm` this container shares.
    #[serde(default)]
    pub shm_of: Option<i32>,
    /// Whether the root file system is read-only.
    #[serde(default)]
    pub read_only: bool,
    /// Whether the command runs as a child of [`super::docker_init`].
    pub init: bool,
    /// Whether the shim receives secrets and configs on standard input.
    #[serde(default)]
    pub has_files: bool,
    /// The secrets that are environment variables, as (variable, index among the received files).
    #[serde(default)]
    pub secret_env: Vec<(String, usize)>,
    pub user: UserSpec,
    /// The settings that the shim applies itself instead of passing them to libcontainer.
    pub aside: Option<DeferredSetup>,
    /// Swap limit in bytes; `None` means unlimited.
    pub swap: Option<i64>,
    pub stop_signal: i32,
    /// Time from the stop signal to SIGKILL, used by `swarmd --down`. `None` for containers created
    /// by earlier releases.
    #[serde(default)]
    pub stop_grace: Option<Duration>,
    /// Bind mount sources that must exist. The shim checks them instead of the agent, so that a
    /// hung file system cannot block the agent.
    #[serde(default)]
    pub binds: Vec<String>,
    /// The target paths of the user's mounts in the container.
    #[serde(default)]
    pub mounts: Vec<String>,
    /// Volume subpath mounts, as (volume directory, subpath).
    #[serde(default)]
    pub parts: Vec<(String, String)>,
    /// Bind mounts with shared propagation, as (host path, intermediate path where the shim mounts
    /// it).
    #[serde(default)]
    pub shared: Vec<(String, PathBuf)>,
    pub log_max_bytes: u64,
    pub log_max_files: u32,
    /// The log driver and its metadata; `None` if the output is only written to local files.
    #[serde(default)]
    pub sent: Option<LogMetadata>,
    /// Digest of the image configuration, which garbage collection must keep.
    pub image_config: String,
    /// Full digests of the layers, which garbage collection must keep.
    pub diff_ids: Vec<String>,
}

impl ShimConfig {
    pub fn owner(&self) -> Owner {
        if self.standalone {
            Owner::Container(self.id.as_str().into())
        } else {
            Owner::Task(self.id.as_str().into())
        }
    }
}

/// File names in a container's directory and its run directory.
pub(crate) mod names {
    pub const CONFIG: &str = "shim.json";
    pub const FILTER: &str = "seccomp.bpf";
    pub const EXIT: &str = "exit";
    /// Holds the inode and the block for [`EXIT`] while the container runs.
    pub const EXIT_SPARE: &str = "exit.spare";
    pub const READY: &str = "ready";
    /// Marks a completely created standalone container, which stays until the user removes it.
    pub const ROOTFS_CREATED: &str = "laid-out";
    /// Marks a container that was started at least once.
    pub const EVER_STARTED: &str = "begun";
    pub const LOG: &str = "log";
    /// Where another container's `/dev/shm` is mounted first, to be bound into this container.
    pub const SHM: &str = "shm";
    /// Directory of the intermediate mount points for volume subpaths and shared bind mounts.
    pub const PARTS: &str = "parts";
    /// Mount point of the secrets and configs, visible only to the shim.
    pub const FILES: &str = "files";
    /// Mount point of the OCI bundle that has the secret variables, visible only to the shim.
    pub const PRIVATE_BUNDLE: &str = "bundle";
    /// Mount point of the container's copy of the `--init` program, visible only to the shim.
    pub const DOCKER_INIT: &str = "docker-init";
    pub const ROOTFS: &str = "rootfs";
    pub const SOCKET: &str = "shim.sock";
    pub const SHIM: &str = "shim.pid";
    pub const INIT: &str = "init.json";
    pub const INIT_PID: &str = "init.pid";
    pub const STARTED: &str = "started";
    /// In the run directory: marks a container that a shutdown of the host stops.
    pub const INTERRUPTED: &str = "interrupted";
    /// In the run directory: mark the states of the container's [fence](crate::Fence).
    pub const FENCE_ARMED: &str = "fence-armed";
    pub const FENCE_TRIPPED: &str = "fence-tripped";
    /// Marks a container that had exited before the host began to shut down.
    pub const FINISHED: &str = "finished";
}

/// Reads the shim configuration of the container in `dir`. Also accepts the formats of earlier
/// releases.
pub(crate) fn load(dir: &Path) -> Result<ShimConfig, JsonFileError> {
    let mut config: ShimConfig = json_file::read(dir, names::CONFIG)?;
    if config.engine.is_none() && config.aside.is_none() {
        config.aside = migrations::deferred_setup(dir, names::CONFIG);
    }
    Ok(config)
}

/// Returns the process that is recorded at `path`, if it is alive.
pub(crate) fn live_process(path: &Path) -> Option<Process> {
    let bytes = fs::read(path).ok()?;
    serde_json::from_slice(&bytes)
        .ok()
        .filter(Process::is_alive)
}

/// Allocates the file for the exit status, which can then be recorded on a full disk.
pub(crate) fn prepare_exit(dir: &Path) -> io::Result<()> {
    fs::write(dir.join(names::EXIT_SPARE), "\n")
}

pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    fs::write(
        &temporary,
        serde_json::to_vec(value).map_err(io::Error::other)?,
    )?;
    fs::rename(temporary, path)
}

/// Atomically records the container's exit status.
pub(crate) fn write_exit(dir: &Path, exit: Exit) -> io::Result<()> {
    let temporary = dir.join(format!("exit.{}.tmp", std::process::id()));
    let mut file = match fs::rename(dir.join(names::EXIT_SPARE), &temporary) {
        Ok(()) => File::options().write(true).open(&temporary)?,
        Err(_) => File::create(&temporary)?,
    };
    writeln!(file, "{} {}", exit.code, u8::from(exit.oom_killed))?;
    drop(file);
    fs::rename(temporary, dir.join(names::EXIT))
}

pub(crate) fn read_exit(dir: &Path) -> Option<Exit> {
    let text = fs::read_to_string(dir.join(names::EXIT)).ok()?;
    let (code, oom) = text.trim().split_once(' ')?;
    Some(Exit {
        code: code.parse().ok()?,
        oom_killed: oom == "1",
    })
}

#[cfg(test)]
mod tests {
    use oci_spec::runtime::LinuxCapabilities;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_of_the_first_release_keeps_its_capabilities_and_working_directory() {
        let dir = tempfile::tempdir().unwrap();
        let kept = json!({ "bounding": ["CAP_KILL"], "effective": ["CAP_KILL"] });
        let record = json!({
            "id": "t", "run_dir": "/run/t", "layers_dir": "/layers", "layers": ["a"], "engine": null,
            "engine_root": "/run/engine", "cgroup": "/swarm/t", "tty": false, "init": false,
            "user": { "user": "", "groups": [] }, "capabilities": kept, "stop_signal": 3,
            "log_max_bytes": 65536, "log_max_files": 5, "image_config": "sha256:c", "diff_ids": ["sha256:a"],
        });
        write_json(&dir.path().join(names::CONFIG), &record).unwrap();
        let damaged = load(dir.path()).unwrap();
        assert!(damaged.aside.is_none() && damaged.stop_signal == 3);
        assert_eq!(damaged.stop_grace, None);

        let spec = json!({
            "root": { "readonly": true },
            "process": { "cwd": "/srv", "capabilities": { "bounding": ["CAP_KILL", "CAP_SYS_ADMIN"] } },
        });
        write_json(&dir.path().join("config.json"), &spec).unwrap();
        let aside = load(dir.path()).unwrap().aside.unwrap();
        assert_eq!(
            aside.capabilities,
            LinuxCapabilities::deserialize(&kept).unwrap()
        );
        assert_eq!(aside.dir, Path::new("/srv"));
        assert!(aside.read_only);
    }
}
