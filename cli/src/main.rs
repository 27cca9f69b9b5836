//! The `swarm` binary. All code is in the library, so that the fuzz targets can link it too.

use std::process::ExitCode;

fn main() -> ExitCode {
    swarm_cli::main()
}
