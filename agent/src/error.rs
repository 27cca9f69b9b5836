//! Errors of the agent.

use swarm_network::NetworkError;
use swarm_runtime::RuntimeError;

use crate::assignments::store::LocalError;

/// An error from an agent operation.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The local store failed.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// The container runtime failed.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The data plane failed at startup.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// No task on this node matches the reference.
    #[error("no such task on this node: {0}")]
    NoSuchTask(String),
    /// Exec needs a running container.
    #[error("task {task} is not running: {why}")]
    NotRunning {
        /// Short task name, such as "web.1".
        task: String,
        /// The task's status message or error.
        why: String,
    },
    /// The ports of a task with host networking cannot be told from those of the host's programs.
    #[error(
        "task {0} uses the host's network, so it has no ports of its own: connect to its node, for example with `ssh -L`"
    )]
    HostNetwork(String),
    /// A task that never had a container has no logs.
    #[error("task {task} has no logs because it has not run: {why}")]
    NeverRan {
        /// Short task name, such as "web.1".
        task: String,
        /// The task's status message or error.
        why: String,
    },
    /// The reference names a service with several tasks on this node.
    #[error("{service} has several tasks on this node; specify one of them: {tasks}")]
    SeveralTasks {
        /// The service.
        service: String,
        /// Their short names, such as "web.1, web.3".
        tasks: String,
    },
    /// The ID prefix matches more than one task.
    #[error("task ID prefix {0} is ambiguous: specify more characters of the ID")]
    Ambiguous(String),
    /// The agent has ended.
    #[error("the agent has stopped")]
    Stopped,
}
