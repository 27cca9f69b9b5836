//! A test binary with only the DNS and WireGuard helpers (`swarmd names`, `swarmd tunnel`).

use std::process::ExitCode;

fn main() -> ExitCode {
    swarm_network::reexec().unwrap_or(ExitCode::FAILURE)
}
