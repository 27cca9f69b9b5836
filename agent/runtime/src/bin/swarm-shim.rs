//! A binary that contains only the container shims, for tests that run the real runtime. In
//! production, `swarmd` re-executes itself as the shim.

use std::process::ExitCode;

fn main() -> ExitCode {
    swarm_runtime::reexec().unwrap_or_else(|| {
        eprintln!("swarm-shim is only meant to be started by tests");
        ExitCode::from(2)
    })
}
