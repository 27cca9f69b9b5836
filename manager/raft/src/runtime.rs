//! A dedicated tokio runtime for Raft, so that its timers and messages never queue behind the rest
//! of the process. With [`Threads::CallerRuntime`], the caller's runtime is used instead.

use std::io;

use swarm_disk::Threads;
use tokio::runtime::Handle;

/// Nice value of Raft's threads: a higher priority than the rest of the process.
const NICE: i32 = -10;
/// Number of worker threads. A second one would be woken for most messages, which costs more than
/// it saves. Nothing runs long here: large transactions and all file I/O use other threads.
const THREADS: usize = 1;

/// A tokio runtime that shuts down in the background, so it can be dropped in async code.
#[derive(Debug)]
pub(crate) struct RaftRuntime {
    handle: Handle,
    own: Option<tokio::runtime::Runtime>,
}

impl RaftRuntime {
    pub(crate) fn start(threads: Threads) -> io::Result<Self> {
        if threads == Threads::CallerRuntime {
            return Ok(Self {
                handle: Handle::current(),
                own: None,
            });
        }
        let own = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            // Blocking work runs on the main runtime, whose threads have normal priority.
            .max_blocking_threads(1)
            .thread_name("raft")
            .on_thread_start(raise_priority)
            .enable_all()
            .build()?;
        Ok(Self {
            handle: own.handle().clone(),
            own: Some(own),
        })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.own.take() {
            runtime.shutdown_background();
        }
    }
}

/// Raises the priority of the calling thread. Does nothing without the required privilege.
pub(crate) fn raise_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::debug!(%error, "cannot raise the scheduling priority of a raft thread; using the default priority");
    }
}
