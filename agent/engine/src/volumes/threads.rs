//! Threads for calls that may never return.

use std::io;

use tokio::sync::oneshot;

/// Runs `work` on a thread of its own. Unlike a thread of tokio's blocking pool, it does not delay
/// the exit of the process if it hangs.
pub(super) async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("volume".to_owned());
    thread.spawn(move || drop(done.send(work())))?;
    result.await.map_err(io::Error::other)?
}
