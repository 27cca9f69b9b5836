//! A test binary with only the helpers: `swarmd names`, `swarmd tunnel` and the proxies.

use std::process::ExitCode;

fn main() -> ExitCode {
    swarm_network::reexec().unwrap_or(ExitCode::FAILURE)
}
