//! What is written down of a container: its two directories, what the agent tells its shim, and how it ended.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use libcontainer::oci_spec::runtime::LinuxCapabilities;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::entry::Aside;
use crate::owner::Owner;
use crate::runtime::Exit;
use crate::runtime::logs::sent::Sent;
use crate::runtime::spec::user::UserSpec;

/// What the agent tells the shim, in `shim.json` of the container's directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ShimConfig {
    pub id: String,
    /// A person's own container; if not, a task's.
    #[serde(default)]
    pub personal: bool,
    /// Sockets and PIDs of this container.
    pub run_dir: PathBuf,
    /// Holds the lower directories.
    pub layers_dir: PathBuf,
    /// Names under `layers_dir`, lowest first.
    pub layers: Vec<String>,
    /// A program like `runc`, or none for libcontainer.
    pub engine: Option<PathBuf>,
    /// The engine's own state.
    pub engine_root: PathBuf,
    pub cgroup: String,
    pub tty: bool,
    /// Its input is a pipe, or its terminal, to which those who attach may write.
    #[serde(default)]
    pub open_stdin: bool,
    /// The first of them who goes ends it, unless it is a terminal.
    #[serde(default)]
    pub stdin_once: bool,
    /// Its processes do not end with its first one: they have no PID namespace of their own.
    #[serde(default)]
    pub shared_pids: bool,
    /// First process of the container whose shared memory it has too.
    #[serde(default)]
    pub shm_of: Option<i32>,
    /// Nothing may be written to its root.
    #[serde(default)]
    pub read_only: bool,
    pub init: bool,
    /// Its secrets and configs come on standard input.
    #[serde(default)]
    pub has_files: bool,
    pub user: UserSpec,
    /// What libcontainer is not told.
    pub aside: Option<Aside>,
    /// Bytes of swap that it may use; none means any.
    pub swap: Option<i64>,
    pub stop_signal: i32,
    /// Time from the stop signal to SIGKILL, for `swarmd --down`. Records of earlier releases have none.
    #[serde(default)]
    pub stop_grace: Option<Duration>,
    /// Paths of this node that must be there. Looked at here, where a file system that does not answer holds up
    /// nobody else.
    #[serde(default)]
    pub binds: Vec<String>,
    /// Where something is mounted in the container.
    #[serde(default)]
    pub mounts: Vec<String>,
    /// Volumes, and what the container has of each.
    #[serde(default)]
    pub parts: Vec<(String, String)>,
    /// Paths of this node in which the container's own mounts appear, too, and where they are mounted for it.
    #[serde(default)]
    pub shared: Vec<(String, PathBuf)>,
    pub log_max_bytes: u64,
    pub log_max_files: u32,
    /// Its output also goes somewhere else.
    #[serde(default)]
    pub sent: Option<Sent>,
    /// Of the image's configuration: garbage collection keeps it.
    pub image_config: String,
    /// Full digests of the layers: garbage collection keeps them.
    pub diff_ids: Vec<String>,
}

impl ShimConfig {
    pub fn owner(&self) -> Owner {
        match self.personal {
            true => Owner::Container(self.id.as_str().into()),
            false => Owner::Task(self.id.as_str().into()),
        }
    }
}

/// File names in a container's directory and its run directory.
pub(crate) mod names {
    pub const CONFIG: &str = "shim.json";
    pub const FILTER: &str = "seccomp.bpf";
    pub const EXIT: &str = "exit";
    pub const READY: &str = "ready";
    /// A person's container is complete, and stays until he removes it.
    pub const LAID_OUT: &str = "laid-out";
    /// It was started at least once.
    pub const BEGUN: &str = "begun";
    pub const LOG: &str = "log";
    /// Where the shared memory of another container is mounted for this one.
    pub const SHM: &str = "shm";
    /// Where directories of volumes are mounted for it.
    pub const PARTS: &str = "parts";
    /// Where its secrets and configs are, for its shim only.
    pub const FILES: &str = "files";
    pub const ROOTFS: &str = "rootfs";
    pub const SOCKET: &str = "shim.sock";
    pub const SHIM: &str = "shim.pid";
    pub const INIT: &str = "init.json";
    pub const INIT_PID: &str = "init.pid";
    pub const STARTED: &str = "started";
    pub const EXE: &str = "exe";
}

/// Reads the record of the container in `dir`, whichever release created it.
pub(crate) fn load(dir: &Path) -> Result<ShimConfig, String> {
    let mut config: ShimConfig = read_json(dir, names::CONFIG)?;
    if config.engine.is_none() && config.aside.is_none() {
        // Only `exec` needs it. The rest of the record still protects the image and names the stop signal.
        config.aside = migrate_aside(dir)
            .inspect_err(
                |err| tracing::warn!(dir = %dir.display(), %err, "incomplete container record"),
            )
            .ok();
    }
    Ok(config)
}

/// Builds the [`Aside`] of a container of the first release, which stored the capabilities at the top level of
/// `shim.json` and left the rest in the OCI configuration.
fn migrate_aside(dir: &Path) -> Result<Aside, String> {
    #[derive(Deserialize)]
    struct FirstRelease {
        capabilities: LinuxCapabilities,
    }
    // Not those of the OCI configuration: it adds CAP_SYS_ADMIN, which the container's processes do not keep.
    let FirstRelease { capabilities } = read_json(dir, names::CONFIG)?;
    let spec: Value = read_json(dir, "config.json")?;
    Ok(Aside {
        capabilities,
        dir: spec["process"]["cwd"].as_str().unwrap_or("/").into(),
        read_only: spec["root"]["readonly"] == true,
    })
}

fn read_json<T: serde::de::DeserializeOwned>(dir: &Path, name: &str) -> Result<T, String> {
    let bytes = fs::read(dir.join(name)).map_err(|err| format!("read {name}: {err}"))?;
    serde_json::from_slice(&bytes).map_err(|err| format!("read {name}: {err}"))
}

pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    fs::write(
        &temporary,
        serde_json::to_vec(value).map_err(io::Error::other)?,
    )?;
    fs::rename(temporary, path)
}

/// Puts the end of a container on record, whole or not at all.
pub(crate) fn write_exit(dir: &Path, exit: Exit) -> io::Result<()> {
    let temporary = dir.join(format!("exit.{}.tmp", std::process::id()));
    let mut file = File::create(&temporary)?;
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
