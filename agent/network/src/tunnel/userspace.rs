//! Userspace WireGuard (`swarmd tunnel`, based on boringtun) for kernels without WireGuard.
//!
//! This file starts, configures and stops the helper process, which outlives `swarmd` and exits
//! when its TUN interface is removed. The submodules are the helper. Its cost is mostly per packet,
//! so it exchanges frames of up to 64 KiB with the kernel, and only encrypts packet by packet:
//!
//! ```text
//! tun → segment  → peers (encrypt) → outbox → udp
//! tun ← coalesce ← peers (decrypt) ←───────── udp
//! ```
//!
//! Only `event_loop`, `control`, `tun` and `udp` do I/O.

mod coalesce;
mod control;
mod event_loop;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod offload;
mod outbox;
mod packet;
mod peers;
mod segment;
#[cfg(test)]
mod tests;
mod tun;
mod udp;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};

pub use self::event_loop::{VERSION, main};
use super::device::{Change, State};
use crate::helper;
use crate::host::netns::{Netns, run_in};
use crate::timing::TUNNEL_HELPER_TIMEOUT;

/// Creates the TUN interface in `netns` and starts the helper in the namespace `outside`. Its
/// stdin is the TUN device, and its stdout is the control socket.
pub fn start(
    name: &str,
    exe: &Path,
    socket: &Path,
    outside: Option<BorrowedFd<'_>>,
    netns: &Netns,
) -> io::Result<()> {
    let link = run_in(Some(netns.fd()), || tun::open_queue(name.as_bytes()))?;
    let _ = fs::remove_file(socket);
    let listener = OwnedFd::from(UnixListener::bind(socket)?);
    let mut command = Command::new(exe);
    // The socket argument only identifies the process in `ps`.
    command
        .arg("tunnel")
        .arg(socket)
        .stdin(link)
        .stdout(listener)
        .stderr(Stdio::null());
    run_in(outside, || helper::spawn(command, Vec::new())).map(drop)
}

/// Removes the TUN interface, and waits until the helper has exited and so released its UDP port.
pub fn stop(name: &str, socket: &Path, netns: &Netns) -> io::Result<()> {
    let process = helper::peer(&UnixStream::connect(socket)?);
    netns.route.remove_link(name)?;
    if let Some(process) = process {
        process.signal(libc::SIGKILL)?;
        helper::exits_within(&process, TUNNEL_HELPER_TIMEOUT);
    }
    Ok(())
}

/// Applies a change to the helper's device and returns the new state. Kills an unresponsive helper.
pub fn exchange(socket: &Path, change: &Change) -> io::Result<State> {
    let mut stream = UnixStream::connect(socket)?;
    let process = helper::peer(&stream);
    let mut request_state = || -> io::Result<Result<State, String>> {
        stream.set_write_timeout(Some(TUNNEL_HELPER_TIMEOUT))?;
        stream.set_read_timeout(Some(TUNNEL_HELPER_TIMEOUT))?;
        stream.write_all(&serde_json::to_vec(change)?)?;
        stream.shutdown(Shutdown::Write)?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        Ok(serde_json::from_slice(&response)?)
    };
    let response = request_state().inspect_err(|_| helper::kill(process.as_ref()));
    response?.map_err(io::Error::other)
}
