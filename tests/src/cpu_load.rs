//! Keeps all cores busy.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};

/// Loops that keep all cores busy until this is dropped.
pub struct CpuLoad(Vec<Child>);

impl CpuLoad {
    /// Starts one loop per core.
    pub fn start() -> Result<Self> {
        let cores = std::thread::available_parallelism()?.get();
        let mut cpu_load = Self(Vec::new());
        for _ in 0..cores {
            let mut command = Command::new("sh");
            command
                .args(["-c", "while :; do :; done"])
                .stdin(Stdio::null());
            // SAFETY: prctl is a system call with numbers only.
            unsafe {
                command.pre_exec(|| {
                    // Kill the loop if this process dies.
                    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)
                        .map_err(Into::into)
                });
            }
            cpu_load.0.push(command.spawn().context("starting a loop")?);
        }
        Ok(cpu_load)
    }
}

impl Drop for CpuLoad {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // Errors mean that it has ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
