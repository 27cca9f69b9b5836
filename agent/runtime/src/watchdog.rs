//! A process that thaws paused containers if swarmd dies before it resumes them.

use std::io;
use std::process::{ExitCode, Stdio};

use tokio::process::{Child, Command};

use crate::cgroup;
use crate::error::{RuntimeError, failed};
use crate::shim::program::Shims;

/// The first argument of a watchdog. The cgroups follow.
pub(crate) const COMMAND: &str = "thaw-on-exit";

/// A running watchdog. It acts when its standard input closes: when this value is dropped, or this
/// process ends.
pub(crate) struct Watchdog(Child);

impl Watchdog {
    pub fn start(
        shims: &Shims,
        groups: impl Iterator<Item = String>,
    ) -> Result<Self, RuntimeError> {
        let child = Command::from(shims.command())
            .arg(COMMAND)
            .args(groups)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            // Keep signals for swarmd's process group from reaching the watchdog.
            .process_group(0)
            .spawn();
        child.map(Self).map_err(failed("pause container"))
    }

    /// Ends the watchdog without letting it act.
    pub async fn dismiss(mut self) {
        // Fails only if the process has already ended.
        let _ = self.0.kill().await;
    }
}

/// The watchdog's `main`.
pub(crate) fn run<'a>(groups: impl Iterator<Item = &'a str>) -> ExitCode {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    let mut code = ExitCode::SUCCESS;
    for group in groups {
        if cgroup::freeze(group, false).is_err() {
            code = ExitCode::FAILURE;
        }
    }
    code
}
