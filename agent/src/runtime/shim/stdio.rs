//! Pipes, sockets and terminals between the agent, its shims and containers.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::unistd::pipe2;

use crate::runtime::tree::remove_tree;

/// The agent's pipes must not stay open.
pub(crate) fn null_stdio() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    for target in 0..3 {
        // SAFETY: replaces standard streams, which nobody owns as descriptors.
        if unsafe { libc::dup2(null.as_raw_fd(), target) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// A pipe for a standard stream. Whoever can see the stream of a process (/proc/PID/fd, so it is his own) may open
/// it by name: also a program that has given up being root.
pub(crate) fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
    nix::sys::stat::fchmod(&write, nix::sys::stat::Mode::from_bits_truncate(0o666))?;
    Ok((read, write))
}

pub(crate) fn set_nonblocking(file: &impl AsFd) -> io::Result<()> {
    use nix::fcntl::{FcntlArg, fcntl};
    let flags = OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?);
    fcntl(file, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}

pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    remove_tree(path)?;
    UnixListener::bind(path)
}

/// The terminal's master side, as an OCI runtime sends it.
pub(crate) fn receive_terminal(listener: &UnixListener) -> io::Result<File> {
    use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
    let (stream, _) = listener.accept()?;
    let mut name = [0; 4096];
    let mut data = [io::IoSliceMut::new(&mut name)];
    let mut space = nix::cmsg_space!([i32; 1]);
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(stream.as_raw_fd(), &mut data, Some(&mut space), flags)?;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control
            && let Some(fd) = fds.first()
        {
            // SAFETY: just received, owned by nobody else.
            return Ok(unsafe { File::from_raw_fd(*fd) });
        }
    }
    Err(io::Error::other("no terminal was sent"))
}

/// Tells a terminal its size.
pub(crate) fn resize(terminal: &impl AsFd, rows: u16, columns: u16) {
    let size = libc::winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: the size lives through the call, which fails if this is no terminal.
    unsafe {
        libc::ioctl(
            terminal.as_fd().as_raw_fd(),
            libc::TIOCSWINSZ,
            &raw const size,
        )
    };
}
