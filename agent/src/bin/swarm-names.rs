//! The helpers of the data plane alone, for its tests: `swarmd names …` and `swarmd tunnel …` are the same.

use std::process::ExitCode;

fn main() -> ExitCode {
    swarm_agent::network::reexec().unwrap_or(ExitCode::FAILURE)
}
