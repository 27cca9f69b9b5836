//! Selects the threads that run blocking disk I/O.

use std::future::Future;

use futures::executor::block_on;
use tokio::runtime::Handle;
use tokio::task::JoinError;

/// The threads that run disk I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Threads {
    /// Dedicated threads, so that disk I/O blocks no other work.
    #[default]
    Dedicated,
    /// Async tasks on the caller's runtime, for a disk that never blocks. This lets a simulation
    /// run a whole node sequentially on one thread.
    CallerRuntime,
}

impl Threads {
    /// Starts a worker that runs `work` to completion.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    ///
    /// # Panics
    /// With [`Threads::CallerRuntime`], panics if called outside a tokio runtime.
    pub fn start(
        self,
        name: &str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> std::io::Result<WorkerHandle> {
        match self {
            Self::Dedicated => std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || block_on(work))
                .map(WorkerHandle::Thread),
            Self::CallerRuntime => Ok(WorkerHandle::Task(tokio::spawn(work))),
        }
    }

    /// Returns an executor for one-off disk operations, bound to the current runtime.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn blocking(self) -> Blocking {
        Blocking {
            threads: self,
            runtime: Handle::current(),
        }
    }
}

/// The handle of a worker started by [`Threads::start`].
#[derive(Debug)]
pub enum WorkerHandle {
    /// A dedicated thread.
    Thread(std::thread::JoinHandle<()>),
    /// A tokio task.
    Task(tokio::task::JoinHandle<()>),
}

impl WorkerHandle {
    /// Waits for the worker to end. Returns false if it panicked.
    pub async fn ended(self) -> bool {
        match self {
            Self::Thread(thread) => {
                let joined = tokio::task::spawn_blocking(move || thread.join()).await;
                matches!(joined, Ok(Ok(())))
            }
            Self::Task(task) => task.await.is_ok(),
        }
    }
}

/// An executor for disk operations. Each runs to completion even if its caller is cancelled.
#[derive(Clone, Debug)]
pub struct Blocking {
    threads: Threads,
    runtime: Handle,
}

impl Blocking {
    /// Runs `work` and returns its result.
    ///
    /// # Errors
    /// Fails if `work` panics or the runtime is shutting down.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, JoinError> {
        match self.threads {
            Threads::Dedicated => self.runtime.spawn_blocking(move || block_on(work)).await,
            Threads::CallerRuntime => self.runtime.spawn(work).await,
        }
    }
}
