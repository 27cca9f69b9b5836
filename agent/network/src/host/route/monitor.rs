//! Receives rtnetlink change notifications (`ip monitor`).
//!
//! A notification only wakes the subscriber, which then reads the current state. So a receive queue
//! overflow loses nothing: it is reported as one more change.

use std::convert::Infallible;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::{fmt, io};

use futures::channel::mpsc::UnboundedReceiver;
use futures::{FutureExt as _, StreamExt as _};
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{
    NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkSerializable,
};
use rtnetlink::proto::{Connection, new_connection};
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{AsyncSocket as _, SocketAddr};

/// The receive queue size: enough for the notifications when many containers start at once. An
/// overflow is harmless, but the netlink library logs a warning for each one.
const QUEUE_BYTES: usize = 8 << 20;

/// A subscription to rtnetlink multicast groups, in the namespace where it was opened.
pub struct Monitor(Mutex<Subscription>);

struct Subscription {
    connection: Connection<Notification>,
    notifications: UnboundedReceiver<(NetlinkMessage<Notification>, SocketAddr)>,
}

impl Monitor {
    /// Subscribes in the calling thread's namespace. Must be called inside a tokio runtime.
    pub fn open(groups: &[MulticastGroup]) -> io::Result<Self> {
        let (mut connection, _requests, notifications) = new_connection(NETLINK_ROUTE)?;
        let socket = connection.socket_mut().socket_mut();
        // An unbound socket has port ID 0 and misses notifications that the kernel originates.
        socket.bind_auto()?;
        for group in groups {
            socket.add_membership(*group as u32)?;
        }
        // Without CAP_NET_ADMIN the queue keeps its default size.
        let _ = setsockopt(socket, sockopt::RcvBufForce, &QUEUE_BYTES);
        Ok(Self(Mutex::new(Subscription {
            connection,
            notifications,
        })))
    }

    /// Waits for a notification, and discards all that are queued. Cancel-safe.
    pub async fn changed(&self) -> io::Result<()> {
        // Without `unconstrained`, tokio would stop the read after 128 datagrams, and one burst
        // would be reported as many changes.
        tokio::task::unconstrained(poll_fn(|context| self.0.lock().poll_changed(context))).await
    }

    /// Shrinks the receive queue to the kernel's minimum.
    #[cfg(test)]
    pub(super) fn shrink_queue(&self) {
        let mut subscription = self.0.lock();
        let socket = subscription.connection.socket_mut().socket_mut();
        setsockopt(socket, sockopt::RcvBuf, &0).unwrap();
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor").finish_non_exhaustive()
    }
}

impl Subscription {
    fn poll_changed(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.connection.poll_unpin(context).is_ready() {
            return Poll::Ready(Err(io::Error::other(
                "cannot read from the rtnetlink notification socket",
            )));
        }
        let mut changed = Poll::Pending;
        while let Poll::Ready(Some(_)) = self.notifications.poll_next_unpin(context) {
            changed = Poll::Ready(Ok(()));
        }
        changed
    }
}

/// A netlink notification, of which only the type is decoded. With `RouteNetlinkMessage` instead,
/// the library would drop every notification it cannot parse, including sysctl (netconf) changes.
#[derive(Debug)]
struct Notification(u16);

impl NetlinkDeserializable for Notification {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, _payload: &[u8]) -> Result<Self, Infallible> {
        Ok(Self(header.message_type))
    }
}

impl NetlinkSerializable for Notification {
    fn message_type(&self) -> u16 {
        self.0
    }

    fn buffer_len(&self) -> usize {
        0
    }

    fn serialize(&self, _buffer: &mut [u8]) {}
}
