//! Checks the interfaces of `swarmd` against those of the last release (`docs/reference/compatibility.md`).

#[path = "../../../tests/compat/command_line.rs"]
mod command_line;
mod grpc;
#[path = "../../../tests/compat/interface.rs"]
mod interface;
mod metrics;
mod programs;
mod settings;

use clap::CommandFactory as _;
use swarm_daemon::config::Args;

#[test]
fn daemon_flags_of_every_release_are_kept() {
    interface::check_text("swarmd.txt", &command_line::describe(Args::command()));
}
