//! Stops the container at its [deadline](crate::fence).
//!
//! This runs on a thread of its own, because the event loop can block on the log's disk.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::ptr::null_mut;
use std::time::Duration;

use nix::sys::time::TimeSpec;
use swarm_proto::defaults::STOP_GRACE;
use swarm_sys::process::Process;

use crate::shim::error::{ShimError, cannot};
use crate::shim::record::{ShimConfig, names};
use crate::{cgroup, fence};

/// The shortest sleep that a short notice asks for.
const NOTICE_MIN: Duration = Duration::from_millis(100);
/// The thread does little more than sleep.
const STACK_SIZE: usize = 256 << 10;

pub(super) struct Guard {
    file: File,
    run_dir: PathBuf,
    cgroup: String,
    stop_signal: i32,
    grace: Duration,
}

impl Guard {
    /// Returns `None` if the container has no deadline. Fails if that has passed.
    pub fn of(config: &ShimConfig) -> Result<Option<Self>, ShimError> {
        let failed = cannot("read the deadline of --on-silence stop");
        let file = match File::open(fence::path(&config.run_dir)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(failed)?,
        };
        if fence::read(&file).map_err(failed)?[0] <= fence::now() {
            return Err(ShimError::Fenced);
        }
        Ok(Some(Self {
            file,
            run_dir: config.run_dir.clone(),
            cgroup: config.cgroup.clone(),
            stop_signal: config.stop_signal,
            grace: config.stop_grace.unwrap_or(STOP_GRACE),
        }))
    }

    /// Begins to watch the deadline. The shim must not fork afterwards, except for its late unmount.
    pub fn arm(self, init: Process) -> io::Result<()> {
        let marker = self.run_dir.join(names::FENCE_ARMED);
        let thread = std::thread::Builder::new().stack_size(STACK_SIZE);
        thread.spawn(move || self.run(init))?;
        File::create(marker).map(drop)
    }

    fn run(self, init: Process) {
        let deadline = loop {
            let [deadline, notice] = fence::read(&self.file).unwrap_or_default();
            let now = fence::now();
            if deadline <= now {
                break deadline;
            }
            sleep_until(deadline.min(now + notice.max(NOTICE_MIN)));
        };
        // Nothing that fails here may keep the container running.
        let _ = File::create(self.run_dir.join(names::FENCE_TRIPPED));
        if let Ok(Some(process)) = init.open() {
            let _ = process.signal(self.stop_signal);
        }
        // After a suspension of the host, the grace period may be over already.
        sleep_until(deadline.saturating_add(self.grace));
        let _ = init.kill();
        let _ = cgroup::kill(&self.cgroup);
    }
}

fn sleep_until(time: Duration) {
    let (clock, time) = (libc::CLOCK_BOOTTIME, TimeSpec::from(time));
    // SAFETY: `time` is valid, and an absolute sleep writes no remainder.
    let sleep =
        || unsafe { libc::clock_nanosleep(clock, libc::TIMER_ABSTIME, time.as_ref(), null_mut()) };
    while sleep() == libc::EINTR {}
}
