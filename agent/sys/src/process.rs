//! Finds and signals processes that are not our children.
//!
//! PIDs are reused, so waiting and signalling go through a [`Handle`], a pidfd that always refers
//! to the same process.

use std::collections::BTreeSet;
use std::num::NonZeroI32;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

/// A PID and start time, which identify a process despite PID reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The process ID.
    pub pid: i32,
    /// Start time, in clock ticks since boot.
    pub start: u64,
}

impl Process {
    /// Looks up the process with this PID. Returns `None` if it does not exist or is a zombie.
    pub fn find(pid: i32) -> Option<Self> {
        Stat::read(pid).map(|stat| stat.process)
    }

    /// Whether this process is still running.
    pub fn is_alive(&self) -> bool {
        Self::find(self.pid) == Some(*self)
    }

    /// Opens a pidfd. Returns `None` if the process has exited.
    pub fn open(&self) -> io::Result<Option<Handle>> {
        let Some(handle) = Handle::open(self.pid)? else {
            return Ok(None);
        };
        // Check after opening: the PID may have been reused.
        Ok(self.is_alive().then_some(handle))
    }

    /// Sends SIGKILL. Does nothing if the process has exited.
    pub fn kill(&self) -> io::Result<()> {
        match self.open()? {
            Some(handle) => handle.signal(libc::SIGKILL),
            None => Ok(()),
        }
    }
}

/// Fields of `/proc/PID/stat` for a live process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    /// The process itself.
    pub process: Process,
    /// The PID of its parent.
    pub parent: i32,
    /// Its session ID.
    pub session: i32,
}

impl Stat {
    /// Reads `/proc/PID/stat`. Returns `None` if the process does not exist or is a zombie.
    pub fn read(pid: i32) -> Option<Self> {
        Self::parse(pid, &fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(pid: i32, stat: &str) -> Option<Self> {
        // The command name in parentheses may contain any character, so count fields after it.
        let (_, rest) = stat.rsplit_once(") ")?;
        let fields: Vec<&str> = rest.split(' ').collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        if matches!(*fields.first()?, "Z" | "X") {
            return None;
        }
        Some(Self {
            parent: i32::try_from(number(1)?).ok()?,
            session: i32::try_from(number(3)?).ok()?,
            process: Process {
                pid,
                start: number(19)?,
            },
        })
    }
}

/// Sends SIGKILL to `leader`, the members of its session and all their descendants, considering
/// only the PIDs in `candidates`. Repeats until no new process appears.
pub fn kill_family(
    leader: Process,
    candidates: impl Fn() -> io::Result<BTreeSet<i32>>,
) -> io::Result<()> {
    let mut killed = BTreeSet::new();
    loop {
        if Stat::read(leader.pid).is_some_and(|stat| stat.process != leader) {
            // Another process now has the leader's PID. The kernel reuses a session ID only after
            // all members have exited, so there is nothing left to kill.
            return Ok(());
        }
        let all: Vec<Stat> = candidates()?.into_iter().filter_map(Stat::read).collect();
        let family = family(leader.pid, &all);
        let new = all.iter().filter(|stat| family.contains(&stat.process.pid));
        let new: Vec<Process> = new
            .map(|stat| stat.process)
            .filter(|process| !killed.contains(&(process.pid, process.start)))
            .collect();
        if new.is_empty() {
            return Ok(());
        }
        for process in new {
            process.kill()?;
            killed.insert((process.pid, process.start));
        }
    }
}

/// Returns the PIDs of the leader, the members of its session and all their descendants.
fn family(leader: i32, all: &[Stat]) -> BTreeSet<i32> {
    let mut family = BTreeSet::from([leader]);
    loop {
        let before = family.len();
        let more = all
            .iter()
            .filter(|stat| family.contains(&stat.parent) || family.contains(&stat.session));
        let more: Vec<i32> = more.map(|stat| stat.process.pid).collect();
        family.extend(more);
        if family.len() == before {
            return family;
        }
    }
}

/// Returns all PIDs of this host.
pub fn all_pids() -> io::Result<BTreeSet<i32>> {
    let entries = fs::read_dir("/proc")?.flatten();
    Ok(entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect())
}

/// A pidfd, which keeps referring to its process when the PID is reused.
#[derive(Debug)]
pub struct Handle(OwnedFd);

impl Handle {
    /// Opens the process that currently has this PID, if any.
    pub fn open(pid: i32) -> io::Result<Option<Self>> {
        let Some(pid) = Some(pid).filter(|pid| *pid > 0).and_then(Pid::from_raw) else {
            return Ok(None);
        };
        match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(fd) => Ok(Some(Self(fd))),
            Err(Errno::SRCH) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub fn signal(&self, signal: i32) -> io::Result<()> {
        let signal = NonZeroI32::new(signal).ok_or(io::ErrorKind::InvalidInput)?;
        // SAFETY: the signal is sent only to other processes, so it does not matter whether our
        // libc reserves its number.
        let signal = unsafe { Signal::from_raw_nonzero_unchecked(signal) };
        match pidfd_send_signal(&self.0, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// The descriptor becomes readable when the process exits.
impl AsFd for Handle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for Handle {
    fn as_raw_fd(&self) -> i32 {
        self.0.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_name_does_not_shift_stat_fields() {
        let rest = "S 3 5 6 0 -1 4194560 10 0 0 0 1 2 90 90 20 0 1 0 77 8 9";
        let stat = Stat::parse(7, &format!("7 (a) Z (b) {rest}")).unwrap();
        let process = Process { pid: 7, start: 77 };
        let expected = Stat {
            process,
            parent: 3,
            session: 6,
        };
        assert_eq!(stat, expected);
        assert_eq!(Stat::parse(7, &format!("7 (x) Z{}", &rest[1..])), None);
    }

    #[test]
    fn a_family_is_a_session_and_its_descendants() {
        let stat = |pid, parent, session| Stat {
            process: Process { pid, start: 1 },
            parent,
            session,
        };
        let all = [
            stat(10, 1, 10),
            // A child with its own session, and a process in that session.
            stat(11, 10, 11),
            stat(12, 11, 11),
            // Its parent has ended.
            stat(13, 1, 10),
            stat(14, 1, 1),
        ];
        assert_eq!(family(10, &all), BTreeSet::from([10, 11, 12, 13]));
    }

    #[test]
    fn a_reused_pid_is_not_killed() {
        let mut other = std::process::Command::new("sleep")
            .arg("1000")
            .spawn()
            .unwrap();
        let now = Process::find(i32::try_from(other.id()).unwrap()).unwrap();
        let before = Process {
            start: now.start - 1,
            ..now
        };
        before.kill().unwrap();
        assert!(now.is_alive() && before.open().unwrap().is_none());
        now.kill().unwrap();
        other.wait().unwrap();
        // Ended and reaped: no error.
        now.kill().unwrap();
    }
}
