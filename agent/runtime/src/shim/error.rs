//! The errors of the shims. They reach the agent as one line of text.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use libcontainer::error::LibcontainerError;
use libcontainer::syscall::SyscallError;
use nix::errno::Errno;
use nix::sys::wait::WaitStatus;
use swarm_proto::errors::chain;

use crate::RuntimeError;
use crate::json_file::JsonFileError;
use crate::spec::host::CapabilitiesError;
use crate::spec::seccomp::FilterError;
use crate::spec::user::UserError;

/// Why a shim cannot create, start or enter a container. A `step` follows the word "cannot".
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShimError {
    // Steps that the host has refused.
    #[error("cannot {step}: {source}")]
    Io {
        step: &'static str,
        source: io::Error,
    },
    #[error("cannot {step}: {source}")]
    Syscall { step: &'static str, source: Errno },
    #[error("cannot {step} {}: {source}", path.display())]
    Path {
        step: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("cannot {step} {}: {}", path.display(), source.desc())]
    PathSyscall {
        step: &'static str,
        path: PathBuf,
        source: Errno,
    },
    #[error("cannot open {0}: {1}")]
    OpenUserTable(&'static str, Errno),
    #[error("cannot find the shim process in /proc")]
    NotInProc,
    #[error("cannot drop capabilities: {0}")]
    DropCapabilities(SyscallError),
    #[error(transparent)]
    Capabilities(#[from] CapabilitiesError),
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error(transparent)]
    Limits(io::Error),
    #[error(transparent)]
    Record(#[from] JsonFileError),

    // Mounts.
    #[error("cannot mount root file system: {0}")]
    Root(#[from] RootError),
    #[error("cannot access path {0:?} in the volume: {1}")]
    Subpath(String, io::Error),
    /// Has Docker's wording.
    #[error("path {path} is mounted on {mount_point} but it is not a shared mount")]
    NotShared { path: String, mount_point: String },
    #[error(
        "a mount at /{} would propagate to the host, because it is inside the shared bind mount /{}",
        place.display(),
        shared.display()
    )]
    InsideSharedMount { place: PathBuf, shared: PathBuf },

    // The container's configuration.
    #[error(transparent)]
    Config(#[from] RuntimeError),
    #[error(transparent)]
    User(#[from] UserError),
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// Has the reason why a secret cannot be a variable's value.
    #[error("{0}")]
    SecretValue(String),
    #[error("invalid variable name {0:?}")]
    VariableName(String),
    #[error(
        "--init is not supported on {}: remove it, and put an init in the image",
        std::env::consts::ARCH
    )]
    InitUnsupported,
    #[error(
        "the container was created by an earlier version of swarmd and its stored configuration is incomplete: recreate the container"
    )]
    OutdatedRecord,

    // The container's state.
    #[error("the container exited before it was started")]
    ExitedEarly,
    #[error("the container is not running")]
    NotRunning,
    #[error("the node has lost contact with the leader (--on-silence stop)")]
    Fenced,

    // The OCI runtime.
    #[error("{}", chain(.0))]
    Libcontainer(Box<LibcontainerError>),
    #[error("{0:?}: {1}")]
    RunEngine(OsString, io::Error),
    #[error("{program:?} failed ({status}): {last_log_line}")]
    EngineFailed {
        program: OsString,
        status: ExitStatus,
        last_log_line: String,
    },
    #[error("invalid PID {0:?} in the PID file")]
    InvalidPid(String),
    #[error(transparent)]
    CollectReports(#[from] tracing::subscriber::SetGlobalDefaultError),

    // The shim's child processes.
    /// Has the message of the error in the child.
    #[error("{0}")]
    InChild(String),
    #[error("internal error: the shim's child process panicked")]
    ChildPanicked,
    #[error("{0:?}")]
    ChildEnded(WaitStatus),

    // Requests.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl From<LibcontainerError> for ShimError {
    fn from(error: LibcontainerError) -> Self {
        Self::Libcontainer(Box::new(error))
    }
}

/// Why the root file system cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RootError {
    #[error("{}: {}", .0.display(), .1)]
    Open(PathBuf, io::Error),
    #[error("cannot open layer {digest}: {}: {source}", path.display())]
    OpenLayer {
        digest: String,
        path: PathBuf,
        source: io::Error,
    },
    #[error("cannot mount the overlay of {layers} image layers: {source}")]
    Overlay { layers: usize, source: io::Error },
}

/// Why the container's program cannot run. Docker clients derive their exit code from this wording.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramError {
    #[error("no command specified for the container")]
    NoCommand,
    #[error("exec: {0:?}: is a directory")]
    IsDirectory(String),
    #[error("exec: {0:?}: permission denied")]
    NotExecutable(String),
    #[error("exec: {0:?}: executable file not found in $PATH")]
    NotFound(String),
}

/// Why a shim does not carry out what a client has sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("unknown shim command")]
    UnknownCommand,
    #[error("invalid terminal size")]
    TerminalSize,
    #[error("invalid signal number")]
    SignalNumber,
    #[error(transparent)]
    Signal(io::Error),
    #[error("shim protocol frame is too long")]
    FrameTooLong,
    #[error("the agent sent no exec request")]
    NoExec,
    #[error("invalid exec request: {0}")]
    InvalidExec(serde_json::Error),
}

/// Returns a function that reports an I/O error as a failure of `step`.
pub(crate) fn cannot(step: &'static str) -> impl Fn(io::Error) -> ShimError + Copy {
    move |source| ShimError::Io { step, source }
}

/// Like [`cannot`], for a step that acts on `path`.
pub(crate) fn cannot_at(step: &'static str, path: &Path) -> impl Fn(io::Error) -> ShimError + Copy {
    move |source| ShimError::Path {
        step,
        path: path.to_owned(),
        source,
    }
}

/// Like [`cannot`], for a system call.
pub(crate) fn syscall_cannot(step: &'static str) -> impl Fn(Errno) -> ShimError + Copy {
    move |source| ShimError::Syscall { step, source }
}

/// Like [`cannot_at`], for a system call.
pub(crate) fn syscall_cannot_at(
    step: &'static str,
    path: &Path,
) -> impl Fn(Errno) -> ShimError + Copy {
    move |source| ShimError::PathSyscall {
        step,
        path: path.to_owned(),
        source,
    }
}
