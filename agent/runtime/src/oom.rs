//! Watches a running container for processes that the kernel kills for lack of memory.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::sys::eventfd::{EfdFlags, EventFd};
use swarm_proto::backoff::Backoff;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::timeout;

use crate::cgroup::{oom_count, oom_file};

/// cgroup v1 notifies before it kills, and not at all if the whole host is out of memory.
const REREAD: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
/// Minimum time between two reads. cgroup v2 also notifies whenever a container reaches its limit.
const PACE: Duration = Duration::from_millis(500);

/// Waits until the cgroup has had more than `known` kills, and returns their number.
pub(crate) async fn kills_above(group: &str, known: u32) -> io::Result<u32> {
    let path = oom_file(group).ok_or(io::ErrorKind::Unsupported)?;
    let (source, interest) = subscribe(&path)?;
    // SAFETY: the file owns its descriptor, which stays the same until the file is dropped.
    let source = unsafe { AsyncFd::register_with_interest(source, interest) }?;
    let mut reread = REREAD;
    loop {
        // A read consumes the notification.
        let mut file = source.get_ref();
        let _ = (file.rewind(), file.read(&mut [0; 8]));
        let count = oom_count(&fs::read_to_string(&path)?);
        if count > known {
            return Ok(count);
        }
        tokio::time::sleep(PACE).await;
        if let Ok(ready) = timeout(reread.next_delay(), source.ready(interest)).await {
            ready?.clear_ready();
            reread.reset();
        }
    }
}

/// Returns a file that becomes ready when the count in `path` may change.
fn subscribe(path: &Path) -> io::Result<(File, Interest)> {
    let (counter, control) = (
        File::open(path)?,
        path.with_file_name("cgroup.event_control"),
    );
    if !control.exists() {
        return Ok((counter, Interest::PRIORITY));
    }
    let event = OwnedFd::from(EventFd::from_flags(
        EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK,
    )?);
    fs::write(
        control,
        format!("{} {}", event.as_raw_fd(), counter.as_raw_fd()),
    )?;
    Ok((event.into(), Interest::READABLE))
}
