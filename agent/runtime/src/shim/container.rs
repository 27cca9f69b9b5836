//! The container shim: the process that supervises one container.
//!
//! The shim is a small process with one thread, and another for a fence. It mounts the root file system in a private mount
//! namespace (which ends with it, but see `unmount.rs`), creates the container, starts it on
//! command, and writes its output and exit status to files. It outlives the agent and does not
//! depend on it. The shim never uses the network.
//!
//! A client of its socket may send `start`, `signal N`, `resize ROWS COLUMNS`, `attach 0|1` or
//! nothing. Each command gets a one-line response, `ok [PID]` or `error REASON`. After `attach`,
//! the connection carries the container's streams (`attached.rs`). EOF means that the shim and the
//! container have exited.

mod commands;
mod create;
mod event_loop;
mod fence;
mod streams;

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use nix::mount::MsFlags;
use nix::unistd::{ForkResult, fork};
use swarm_sys::process::Process;

use self::event_loop::Shim;
use super::children::{become_reaper, in_child};
use super::error::{ShimError, cannot, syscall_cannot};
use super::record::{ShimConfig, load, names, write_json};
use super::stdio::{listen, null_stdio};
use super::unmount::LateUnmount;
use super::{engine, files, rootfs};
use crate::logs::file::{LogLimits, LogWriter};

/// The first argument of a container shim. The container's directory follows.
pub(crate) const COMMAND: &str = "shim-sealed";

/// Runs the shim for the container in `dir`.
pub(super) fn run(dir: &Path) -> ExitCode {
    // Daemonise: the agent waits only for the parent process.
    // SAFETY: the process has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Parent { .. }) => return ExitCode::SUCCESS,
        Ok(ForkResult::Child) => {}
        Err(err) => {
            eprintln!("fork: {err}");
            return ExitCode::FAILURE;
        }
    }
    let config = match load(dir) {
        Ok(config) => config,
        Err(reason) => {
            println!("error {reason}");
            return ExitCode::FAILURE;
        }
    };
    // Record the PID before any step that can hang, so that the agent can kill this process after a
    // timeout.
    if let Err(reason) = register(&config) {
        println!("error {reason}");
        return ExitCode::FAILURE;
    }
    if let Some(missing) = config.binds.iter().find(|path| !Path::new(path).exists()) {
        println!("invalid bind source path does not exist: {missing}");
        return ExitCode::FAILURE;
    }
    let shared = match rootfs::copy_shared(&config.shared) {
        Ok(shared) => shared,
        Err(reason) => {
            println!("invalid {reason}");
            return ExitCode::FAILURE;
        }
    };
    let unmount = LateUnmount::prepare(&config);
    let leave_root = || {
        if let Some(unmount) = unmount {
            // If this fails, the shim's exit unmounts the root, which only takes longer.
            let _ = unmount.start(dir);
        }
    };
    match rootfs::unshare_mounts(shared).and_then(|()| prepare(&config, dir)) {
        Ok(shim) => {
            println!("ok {}", shim.init_pid());
            let _ = io::stdout().flush();
            let _ = null_stdio();
            shim.serve();
            leave_root();
            ExitCode::SUCCESS
        }
        Err(reason) => {
            // This comes first, because the agent kills a shim that has reported an error.
            leave_root();
            println!("error {}", reason.to_string().replace('\n', " "));
            ExitCode::FAILURE
        }
    }
}

/// Starts a new session and writes the shim's PID file.
fn register(config: &ShimConfig) -> Result<(), ShimError> {
    nix::unistd::setsid().map_err(syscall_cannot("start a new session (setsid)"))?;
    let own = Process::find(nix::unistd::getpid().as_raw()).ok_or(ShimError::NotInProc)?;
    write_json(&config.run_dir.join(names::SHIM), &own).map_err(cannot("write the shim's PID file"))
}

/// Mounts the container's file systems, creates the container and opens the shim's socket.
fn prepare<'a>(config: &'a ShimConfig, dir: &'a Path) -> Result<Shim<'a>, ShimError> {
    let signals = become_reaper()?;
    if config.engine.is_some() {
        engine::hide_hybrid_cgroups()?;
    }
    // Mount the volume subpaths before the root, because creating a mount point requires knowing
    // whether its source is a file or a directory.
    rootfs::mount_subpaths(&config.parts, &dir.join(names::PARTS))?;
    rootfs::mount_root(config, dir, MsFlags::empty())?;
    if config.has_files {
        files::receive(&dir.join(names::FILES))?;
    }
    if let Some(pid) = config.shm_of {
        let shm = dir.join(names::SHM);
        in_child(|| rootfs::mount_shm_of(pid, &shm))?;
    }
    let limits = LogLimits {
        max_bytes: config.log_max_bytes,
        max_files: config.log_max_files,
    };
    let log =
        LogWriter::open(&dir.join(names::LOG), limits).map_err(cannot("open the container log"))?;
    let (stdio, pending) = streams::open(config)?;
    super::record::prepare_exit(dir).map_err(cannot("create the file for the exit status"))?;
    let init = create::create(config, dir, stdio)?;
    let streams = pending.connect(config)?;
    write_json(&config.run_dir.join(names::INIT), &init)
        .map_err(cannot("write the container's PID file"))?;
    let listener =
        listen(&config.run_dir.join(names::SOCKET)).map_err(cannot("create the shim socket"))?;
    listener
        .set_nonblocking(true)
        .map_err(cannot("create the shim socket"))?;
    File::create(dir.join(names::READY)).map_err(cannot("mark the container as ready"))?;
    let container = commands::Target::new(config, dir, init);
    Ok(Shim::new(container, signals, listener, streams, log))
}
