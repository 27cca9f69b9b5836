//! Pipes, sockets and terminals between the agent, its shims and containers.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::unistd::pipe2;
use swarm_sys::tree::remove_tree;

/// Redirects the standard streams to /dev/null, which closes the pipes to the agent.
pub(crate) fn null_stdio() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    for target in 0..3 {
        // SAFETY: replaces standard streams, which no `OwnedFd` owns.
        if unsafe { libc::dup2(null.as_raw_fd(), target) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Creates a pipe for a standard stream. It has mode 0666, so that a program can reopen it through
/// /proc/PID/fd after dropping root.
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

/// Receives the terminal's master descriptor from the OCI runtime.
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
            // SAFETY: the descriptor was just received and has no other owner.
            return Ok(unsafe { File::from_raw_fd(*fd) });
        }
    }
    Err(io::Error::other(
        "the OCI runtime did not send a terminal descriptor",
    ))
}

/// Sets the window size of a terminal.
pub(crate) fn resize(terminal: &impl AsFd, rows: u16, columns: u16) {
    let size = libc::winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: `size` lives through the call, which fails if the descriptor is not a terminal.
    unsafe {
        libc::ioctl(
            terminal.as_fd().as_raw_fd(),
            libc::TIOCSWINSZ,
            &raw const size,
        )
    };
}
