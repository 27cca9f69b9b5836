//! Bug injection for real processes: requires a `swarmd` built with the `bug-injection` feature.

use std::process::Command;

use anyhow::{Result, ensure};
use swarm_lab::bin_dir;

/// Marker string in binaries that support bug injection; must match `MARK` in `swarm_proto`.
pub const MARK: &str = "swarm-bug-injection: this build can inject known bugs";
/// Environment variable that names the bug to inject; must match `VARIABLE` in `swarm_proto`.
const VARIABLE: &str = "SWARM_INJECTED_BUG";

/// Whether the binary `name` under test contains `text`.
///
/// # Errors
/// Fails if the binary cannot be read.
pub fn program_has(name: &str, text: &str) -> Result<bool> {
    let path = bin_dir()?.join(name);
    // An unoptimised search takes seconds.
    let status = Command::new("grep")
        .args(["-qaF", text])
        .arg(&path)
        .status()?;
    ensure!(
        matches!(status.code(), Some(0 | 1)),
        "cannot search {}",
        path.display()
    );
    Ok(status.success())
}

/// Injects `bug` into every `swarmd` started later. Must be called before any thread is started.
///
/// # Errors
/// Fails if `swarmd` was built without the `bug-injection` feature.
pub fn inject(bug: &str) -> Result<()> {
    ensure!(
        program_has("swarmd", MARK)?,
        "this swarmd does not support bug injection: build it with `--features bug-injection`, or use tests/fire"
    );
    // SAFETY: no other thread exists yet to read or write the environment.
    unsafe { std::env::set_var(VARIABLE, bug) };
    Ok(())
}
