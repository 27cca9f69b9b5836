//! Collects facts (`key = value` lines) and writes them out.

use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::io::Write as _;

/// The directory that the engine mounts for the output. Without it, facts go to stdout.
pub const OUTPUT_DIR: &str = "/.probe";

/// Buffered facts and their output file.
pub struct Facts {
    text: String,
    file: Option<File>,
}

impl Facts {
    /// Opens the output file for appending, so the facts of earlier runs remain.
    pub fn new() -> Self {
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .open(format!("{OUTPUT_DIR}/facts"));
        Self {
            text: String::new(),
            file: file.ok(),
        }
    }

    /// Adds `key = value`. Line breaks and other control characters are escaped.
    pub fn add(&mut self, key: impl AsRef<str>, value: impl ToString) {
        let clean = |text: &str| -> String {
            let escape = |c: char| match c {
                '\\' => "\\\\".to_owned(),
                c if c.is_control() => c.escape_default().to_string(),
                c => c.to_string(),
            };
            text.chars().map(escape).collect()
        };
        let _ = writeln!(
            self.text,
            "{} = {}",
            clean(key.as_ref()),
            clean(&value.to_string())
        );
    }

    /// Flushes the buffered facts.
    pub fn write(&mut self) {
        let _ = match &mut self.file {
            Some(file) => file.write_all(self.text.as_bytes()),
            None => std::io::stdout().write_all(self.text.as_bytes()),
        };
        self.text.clear();
    }
}

/// Returns the symbolic name of an errno value, such as "EPERM".
pub fn errno(number: i32) -> String {
    let name = match number {
        libc::EPERM => "EPERM",
        libc::ENOENT => "ENOENT",
        libc::ESRCH => "ESRCH",
        libc::EINTR => "EINTR",
        libc::EIO => "EIO",
        libc::ENXIO => "ENXIO",
        libc::E2BIG => "E2BIG",
        libc::ENOEXEC => "ENOEXEC",
        libc::EBADF => "EBADF",
        libc::ECHILD => "ECHILD",
        libc::EAGAIN => "EAGAIN",
        libc::ENOMEM => "ENOMEM",
        libc::EACCES => "EACCES",
        libc::EFAULT => "EFAULT",
        libc::EBUSY => "EBUSY",
        libc::EEXIST => "EEXIST",
        libc::ENODEV => "ENODEV",
        libc::ENOTDIR => "ENOTDIR",
        libc::EISDIR => "EISDIR",
        libc::EINVAL => "EINVAL",
        libc::ENOTTY => "ENOTTY",
        libc::ENOSPC => "ENOSPC",
        libc::EROFS => "EROFS",
        libc::ENOSYS => "ENOSYS",
        libc::ENOTSUP => "ENOTSUP",
        libc::EAFNOSUPPORT => "EAFNOSUPPORT",
        libc::EPROTONOSUPPORT => "EPROTONOSUPPORT",
        other => return format!("errno {other}"),
    };
    name.to_owned()
}

/// Returns "ok", or the errno name of the error.
pub fn outcome<T>(result: std::io::Result<T>) -> String {
    match result {
        Ok(_) => "ok".to_owned(),
        Err(error) => errno(error.raw_os_error().unwrap_or(0)),
    }
}

/// Returns "ok", or the name of the current errno if a system call's return `value` is negative.
pub fn returned(value: i64) -> String {
    if value < 0 {
        outcome::<()>(Err(std::io::Error::last_os_error()))
    } else {
        "ok".to_owned()
    }
}

/// Runs `check` in a forked child and returns its result, so that a crash or a change of
/// credentials does not affect this process.
pub fn in_child(check: impl FnOnce() -> String) -> String {
    let mut ends = [0; 2];
    // SAFETY: this program has one thread; the child writes to its pipe and ends.
    unsafe {
        if libc::pipe2(ends.as_mut_ptr(), libc::O_CLOEXEC) != 0 {
            return "no pipe".to_owned();
        }
        let child = libc::fork();
        if child == 0 {
            libc::alarm(10);
            let result = check();
            libc::write(ends[1], result.as_ptr().cast(), result.len());
            libc::_exit(0);
        }
        libc::close(ends[1]);
        let mut result = Vec::new();
        let mut part = [0_u8; 4096];
        loop {
            let count = libc::read(ends[0], part.as_mut_ptr().cast(), part.len());
            match usize::try_from(count) {
                Ok(0) | Err(_) => break,
                Ok(count) => result.extend_from_slice(&part[..count]),
            }
        }
        libc::close(ends[0]);
        let mut status = 0;
        libc::waitpid(child, &mut status, 0);
        if libc::WIFSIGNALED(status) {
            return format!("killed by signal {}", libc::WTERMSIG(status));
        }
        String::from_utf8_lossy(&result).into_owned()
    }
}
