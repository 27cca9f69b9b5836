//! Probes stdin, stdout and stderr: their file types and whether they can be reopened.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use crate::facts::{Facts, in_child, outcome};

/// Records each stream's type, owner, mode and flags, and whether this user and another user can
/// reopen it through `/dev`.
pub fn collect(facts: &mut Facts) {
    for (number, name) in ["stdin", "stdout", "stderr"].iter().enumerate() {
        let path = format!("/proc/self/fd/{number}");
        let key = |what: &str| format!("stream/{name}/{what}");
        let Ok(meta) = fs::metadata(&path) else {
            facts.add(key("kind"), "closed");
            continue;
        };
        let kind = meta.file_type();
        let kind = if kind.is_fifo() {
            "pipe".to_owned()
        } else if kind.is_socket() {
            "socket".to_owned()
        } else if kind.is_char_device() {
            let rdev = meta.rdev();
            // Omit a pty's number, which varies between runs.
            match libc::major(rdev) {
                136..=143 => "terminal".to_owned(),
                major => format!("device {major}:{}", libc::minor(rdev)),
            }
        } else {
            "file".to_owned()
        };
        facts.add(key("kind"), kind);
        facts.add(key("owner"), format!("{}:{}", meta.uid(), meta.gid()));
        facts.add(key("mode"), format!("{:o}", meta.mode() & 0o7777));
        let fd = i32::try_from(number).unwrap_or(0);
        // SAFETY: no pointers; both calls accept a closed descriptor.
        let (flags, tty) = unsafe { (libc::fcntl(fd, libc::F_GETFL), libc::isatty(fd) == 1) };
        let way = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => "read",
            libc::O_WRONLY => "write",
            _ => "read and write",
        };
        let more = if flags & libc::O_NONBLOCK != 0 {
            ", not blocking"
        } else {
            ""
        };
        let append = if flags & libc::O_APPEND != 0 {
            ", append"
        } else {
            ""
        };
        facts.add(key("open for"), format!("{way}{more}{append}"));
        facts.add(key("terminal"), tty);
        let again = || {
            // Reopen through the symlink in /dev, as web servers do for their logs.
            let mut options = OpenOptions::new();
            let options = if number == 0 {
                options.read(true)
            } else {
                options.append(true)
            };
            outcome(options.open(format!("/dev/{name}")))
        };
        facts.add(key("opened again"), in_child(again));
        facts.add(
            key("opened again as 4321"),
            in_child(|| {
                // SAFETY: calls without pointers, runs in a forked child.
                unsafe {
                    if libc::setgid(4321) != 0 || libc::setuid(4321) != 0 {
                        return "cannot change identity".to_owned();
                    }
                }
                again()
            }),
        );
    }
    facts.add(
        "stream//dev/tty",
        in_child(|| outcome(OpenOptions::new().read(true).write(true).open("/dev/tty"))),
    );
}
