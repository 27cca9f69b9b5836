//! The entry point of the shims and the watchdog, which dispatches on the first argument.

use std::ffi::OsString;
use std::process::ExitCode;

use super::program;
use super::{container, exec};
use crate::watchdog;

/// The `main` of `swarm-shim`.
pub fn shim_main() -> ExitCode {
    if std::env::args_os().skip(1).eq([program::ID_FLAG]) {
        println!("{}", program::ID);
        return ExitCode::SUCCESS;
    }
    reexec().unwrap_or_else(|| usage(program::NAME))
}

/// Runs this process as a shim or watchdog if it was started as one, and returns `None` otherwise.
///
/// Every program that uses an `OciRuntime` must call this first in `main`, before starting any
/// thread: `if let Some(code) = reexec() { return code; }`.
#[must_use]
pub fn reexec() -> Option<ExitCode> {
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    let (word, rest) = args.split_first()?;
    let run: fn(&[OsString]) -> Option<ExitCode> = match word.to_str()? {
        container::COMMAND => |args| Some(container::run(args.first()?.as_ref())),
        exec::COMMAND => |args| Some(exec::run(args.first()?.as_ref())),
        watchdog::COMMAND => |args| Some(watchdog::run(args.iter().filter_map(|it| it.to_str()))),
        _ => return None,
    };
    // The kernel has named the process after the descriptor that it was started from.
    let _ = nix::sys::prctl::set_name(c"swarm-shim");
    Some(run(rest).unwrap_or_else(|| usage(&word.to_string_lossy())))
}

fn usage(what: &str) -> ExitCode {
    eprintln!("{what} is an internal command and must be started by swarmd");
    ExitCode::from(2)
}
