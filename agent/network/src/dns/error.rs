//! The errors of the DNS server's process.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

/// Why the DNS server does not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("--socket requires a file descriptor number")]
    InvalidSocket,
    #[error("unexpected argument {0:?}")]
    UnexpectedArgument(OsString),
    #[error("--run-dir and --resolv-conf are required (internal command)")]
    MissingArgument,
    #[error("cannot take over the inherited DNS sockets: {0}")]
    Inherit(io::Error),
    #[error("cannot start the async runtime: {0}")]
    Runtime(io::Error),
    #[error("cannot {step} in {}: {source}", run_dir.display())]
    RunDir {
        step: &'static str,
        run_dir: PathBuf,
        source: io::Error,
    },
}

/// The DNS server cannot serve a sandbox.
#[derive(Debug, thiserror::Error)]
#[error("cannot open DNS sockets in {}: {source}", netns.display())]
pub(super) struct SandboxError {
    pub netns: PathBuf,
    pub source: io::Error,
}
