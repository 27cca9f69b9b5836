//! The inputs and outputs of the state machine.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::v1::{Container, HealthResult};
use swarm_runtime::Exit;

use crate::error::ContainerError;
use crate::request::Remove;

/// Matches a response to its request.
pub(crate) type RequestId = u64;

/// The signal and grace period for stopping a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StopParams {
    /// The signal to send; `None` = the container's stop signal.
    pub signal: Option<i32>,
    /// Time until SIGKILL; `None` = the container's grace period.
    pub grace: Option<Duration>,
}

impl StopParams {
    /// Immediate SIGKILL.
    pub const KILL: Self = Self {
        signal: Some(libc::SIGKILL),
        grace: Some(Duration::ZERO),
    };
}

/// A client request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    Start,
    Stop(StopParams),
    Restart(StopParams),
    /// Send the signal with this number.
    Kill(i32),
    Pause,
    Unpause,
    /// A configuration change. The driver holds its payload.
    Change,
    Remove(Remove),
}

/// A request, or the result of a step.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Event {
    Request(RequestId, Request),
    Started {
        pid: i32,
        at: Timestamp,
    },
    StartFailed {
        /// Exit code: 126 or 127 as in Docker, or 0 if there is no specific code.
        code: i32,
        error: ContainerError,
    },
    /// The start was not attempted, because it needs a manager and there is none.
    ManagerMissing(ContainerError),
    Exited {
        exit: Exit,
        at: Timestamp,
        /// How long the container ran.
        ran: Duration,
    },
    /// The container did not exit, even after SIGKILL.
    StopFailed(ContainerError),
    Signalled(RequestId, i32, Result<(), ContainerError>),
    Frozen(RequestId, bool, Result<(), ContainerError>),
    /// A configuration change has finished. Carries the new record, whose `progress` is ignored.
    Changed(RequestId, Result<Box<Container>, ContainerError>),
    /// The sandbox and volumes have been released.
    Released,
    /// A restart delay has elapsed. The sequence number identifies it, so stale ones are ignored.
    Due(u32),
    Probed {
        result: HealthResult,
        /// Whether a failure counts toward `retries`; true after the start period.
        counts: bool,
        retries: u32,
    },
    Removed,
    RemoveFailed(ContainerError),
}

/// A step to perform. Apart from responses and emitted events, each step ends in an [`Event`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    /// Respond to a request. `Ok(false)` means that nothing had to be done.
    Respond(RequestId, Result<bool, ContainerError>),
    Emit(LifecycleEvent),
    /// Set up the sandbox, volumes and files, then start the container.
    Launch,
    /// Wait for the container to exit.
    Watch,
    /// Run the health check, if any, until the container exits.
    CheckHealth,
    /// Stop the container. If it is `paused`, unpause it after sending the signal.
    Stop {
        how: StopParams,
        paused: bool,
    },
    Signal(RequestId, i32),
    Freeze(RequestId, bool),
    Change(RequestId),
    Release,
    Delay(Duration, u32),
    /// Like [`Self::Delay`], but wait until a manager with a quorum is reachable.
    AwaitManager(u32),
    Remove {
        volumes: bool,
    },
    /// The container is removed; no further actions follow.
    Forget,
}

/// A container event to emit for `docker events`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LifecycleEvent {
    Start,
    Restart,
    Kill(i32),
    Oom,
    Die { code: i32, ran: Duration },
    Stop,
    Pause,
    Unpause,
    Health(String),
    Destroy,
}
