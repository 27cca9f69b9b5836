//! The inputs and outputs of the state machine.

use std::time::Duration;

use swarm_proto::TaskId;
use swarm_proto::v1::{
    Cause, HealthResult, Listening, Mount, PortConfig, Ports, Readiness, Reason, RestartCondition,
    Task, TaskState, TaskStatus,
};
use swarm_runtime::Exit;

use crate::tasks::image_volumes::Seed;

/// The permanent failure of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepFailure {
    /// Machine-readable error code, such as "image-not-found".
    pub code: &'static str,
    /// Message for the user.
    pub text: String,
    /// Refines `code`.
    pub cause: Cause,
}

impl StepFailure {
    /// Creates a failure that `code` describes fully.
    #[must_use]
    pub fn new(code: &'static str, text: String) -> Self {
        Self {
            code,
            text,
            cause: Cause::Other,
        }
    }
}

/// The desired state of a task, as set by the managers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DesiredState {
    /// READY, RUNNING, SHUTDOWN or REMOVE.
    pub desired: i32,
    /// Whether the task is no longer assigned to this node.
    pub removed: bool,
    /// Number of attached networks. Grows by one if a port is published while the task runs.
    pub networks: usize,
    /// Whether the task has been withdrawn from DNS and load balancing.
    pub withdrawn: bool,
    /// Whether the task writes to a volume or a bound directory.
    pub writes: bool,
    /// Whether it is a kind of task that the node restarts while no manager answers.
    pub restartable: bool,
}

impl DesiredState {
    /// Extracts the desired state from a task.
    #[must_use]
    pub fn of(task: &Task, removed: bool) -> Self {
        Self {
            desired: task.desired_state,
            removed,
            networks: task.networks.len(),
            withdrawn: task.withdrawn,
            writes: task.written_mounts().next().is_some(),
            restartable: task.run == 0
                && task.policy().condition() != RestartCondition::None
                && task.spec.iter().all(|spec| spec.stops_after().is_none()),
        }
    }
}

/// A step result or a new desired state.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The desired state has changed.
    Desired(DesiredState),
    /// A user wants the task to stop, and another to take its place.
    Replace,
    /// The wait for the managers to withdraw the task from load balancing has timed out.
    WithdrawalTimedOut,
    /// The load balancer no longer routes requests to the task, or waiting for that has timed out.
    OutOfRotation,
    /// The number of connections that are still open and delay the shutdown.
    StillServing(usize),
    /// All connections have closed, or the grace period is over.
    Drained,
    /// The image is on this node.
    ImageReady,
    /// The sandbox exists, with these bound host ports.
    SandboxReady(Vec<PortConfig>),
    /// Sandbox creation was cancelled.
    SandboxAbandoned,
    /// Mounting takes long. The text says what the task waits for.
    WaitingForVolume(String),
    /// The volumes are mounted.
    Mounted {
        /// Warnings about the named volumes.
        warnings: Vec<Reason>,
        /// The volumes for the `VOLUME`s of the image.
        image_volumes: Vec<Mount>,
        /// The copies that precede the start.
        seeds: Vec<Seed>,
    },
    /// The task has written to another `VOLUME` of its image, which the notes on its status show.
    Wrote,
    /// Mounting was cancelled.
    MountAbandoned,
    /// The container has been created.
    Created,
    /// The task waits for this earlier writer of its mounts to exit.
    WaitingForWriter(TaskId),
    /// No earlier writer of the task's mounts is left.
    Admitted,
    /// The exited container is to start again at this time, and its volumes are mounted.
    Restart(prost_types::Timestamp),
    /// The node does not restart the container.
    NoRestart,
    /// A preparation step has failed permanently.
    PrepareFailed(Prepare, StepFailure),
    /// The task's `started` flag, which prevents a second start, has been written to disk.
    StartSaved,
    /// The task's `started` flag, which prevents a second start, could not be written to disk.
    SaveFailed(StepFailure),
    /// New volumes have not got all the files that they were to start from.
    Warned(Vec<Reason>),
    /// The container is running with this PID.
    Started(i32),
    /// Like `Started`, with a shim that enforces `--on-silence stop`.
    StartedFenced(i32),
    /// The shim has stopped the container at the deadline of `--on-silence stop`.
    Fenced(Exit),
    /// The container failed to start.
    StartFailed(StepFailure),
    /// The task is ready: its health check has passed, and it waits for no routed port.
    Healthy,
    /// Like [`Self::Healthy`], for a task without a health check. It may have yet to open its ports.
    HealthyUnchecked(Listening, Readiness),
    /// Such a task listens on these ports, and waits for no others.
    OpenPorts(Ports),
    /// The guess of when it accepts connections is complete.
    Listens(Listening),
    /// The kernel has killed this many of the running container's processes.
    OomKills(u32),
    /// Like [`Self::Stopped`], for a program that had to be killed after its grace period.
    Killed {
        /// How the container ended.
        exit: Exit,
        /// The grace period.
        grace: Duration,
        /// Whether the task has `--init`.
        has_init: bool,
    },
    /// This routed port accepts no connection yet. Carries the time limit of the whole wait.
    WaitingForPort(u16, Duration),
    /// A routed port has accepted no connection in time. Carries the message for the user.
    NeverListened(String),
    /// A health check during startup has failed, which is not fatal.
    NotHealthyYet(Vec<HealthResult>),
    /// The health check has failed too often. Carries the latest results.
    Unhealthy(Vec<HealthResult>),
    /// The container has ended.
    Exited(Exit),
    /// A shutdown of the host has stopped the container without the agent.
    Interrupted(Exit),
    /// The container has been stopped.
    Stopped(Exit),
    /// The container did not exit, even after SIGKILL.
    StopStuck(String),
    /// The sandbox is gone.
    SandboxRemoved,
    /// The terminal status has been saved and queued for the managers.
    Finished,
    /// The container and its files are gone.
    ContainerRemoved,
    /// The task has been deleted from the local store.
    Forgotten,
}

/// The steps that prepare a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prepare {
    /// Pulling the image.
    Image,
    /// Creating the sandbox.
    Sandbox,
    /// Mounting the volumes or creating the container.
    Container,
}

/// A step to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Queue this status for the managers, and save it to disk in the background.
    Report(TaskStatus),
    /// Pull the image if necessary.
    Pull,
    /// Create or update the sandbox once its networks are programmed.
    EnsureSandbox {
        /// Retry forever, because a running container depends on the sandbox.
        retry_forever: bool,
    },
    /// Cancel an image pull, and the waits for networks and volumes.
    CancelPrepare,
    /// Bind and mount the volumes.
    Mount,
    /// Create the container.
    Create,
    /// Prepare the exited container for another start.
    Recreate,
    /// Yield [`Event::Admitted`] once the earlier writers of the task's mounts have exited.
    AwaitWriters,
    /// Yield [`Event::Restart`] or [`Event::NoRestart`] for a task that would end in this state.
    ConsiderRestart(TaskState),
    /// Persist the `started` flag, so that the container is never started twice.
    SaveStart,
    /// Start the container.
    Start,
    /// Wait for the container to exit.
    Watch,
    /// Run the health check until it yields [`Event::Healthy`], [`Event::Unhealthy`] or
    /// [`Event::NeverListened`].
    CheckHealth {
        /// Whether the check has passed before, in which case only `Unhealthy` is reported.
        passed: bool,
    },
    /// Start the timer that limits the wait for the managers to remove the task from DNS and load
    /// balancing. It yields [`Event::WithdrawalTimedOut`].
    AwaitWithdrawal,
    /// Yield [`Event::OutOfRotation`] once the load balancer no longer routes to the task.
    AwaitOutOfRotation,
    /// Yield [`Event::Drained`] once all connections have closed or the grace period is over.
    Drain,
    /// Stop the container.
    Stop {
        /// Number of earlier attempts after which the container did not exit.
        attempt: u32,
    },
    /// Remove the sandbox.
    RemoveSandbox,
    /// Put the terminal status on disk, then queue it for the managers.
    Finish(TaskStatus),
    /// Remove the container and its files.
    RemoveContainer,
    /// Delete the task from the local store.
    Forget,
}
