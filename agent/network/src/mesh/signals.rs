//! Sends and receives the [`Signal`]s of the encrypted mesh, over UDP.

use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::tunnel::{LINK, Signal, Signals};

/// The UDP port inside the mesh's namespace.
pub const PORT: u16 = 792;
/// Maximum size of a message in bytes, and maximum number of queued messages. Others are dropped.
const MESSAGE_MAX: usize = 256;
const QUEUE_MAX: usize = 4096;

/// The messages that wait for the next sync of the tunnel.
#[derive(Debug, Default)]
pub struct Inbox {
    queue: Mutex<Signals>,
    /// Notified when that sync should not wait for its interval.
    pub urgent: Notify,
}

impl Inbox {
    pub fn take(&self) -> Signals {
        std::mem::take(&mut *self.queue.lock())
    }

    /// Answers pings and queues the other messages, until the socket fails.
    pub async fn receive(&self, socket: Option<&UdpSocket>) -> io::Result<()> {
        let Some(socket) = socket else {
            return std::future::pending().await;
        };
        let reader = tokio::net::UdpSocket::from_std(socket.try_clone()?)?;
        let mut buffer = [0; MESSAGE_MAX];
        loop {
            let (length, SocketAddr::V4(from)) = reader.recv_from(&mut buffer).await? else {
                continue;
            };
            match serde_json::from_slice(&buffer[..length]) {
                Ok(Signal::Ping) => send(socket, *from.ip(), Signal::Pong),
                Ok(signal) => self.push(*from.ip(), signal),
                Err(_) => {}
            }
        }
    }

    fn push(&self, from: Ipv4Addr, signal: Signal) {
        let mut queue = self.queue.lock();
        if queue.len() < QUEUE_MAX {
            queue.push((from, signal));
        }
        if signal != Signal::Pong {
            self.urgent.notify_one();
        }
    }
}

/// Ties the socket to the direct device, so that it ignores the routes of detours. Must be repeated
/// when that device is replaced.
pub fn keep_direct(socket: &UdpSocket) -> io::Result<()> {
    setsockopt(socket, sockopt::BindToDevice, &OsString::from(LINK)).map_err(io::Error::from)
}

/// Sends a message. One that cannot be sent counts as lost.
pub fn send(socket: &UdpSocket, to: Ipv4Addr, signal: Signal) {
    if let Ok(message) = serde_json::to_vec(&signal) {
        let _ = socket.send_to(&message, (to, PORT));
    }
}
