//! Connection draining: ends the inbound TCP connections of a task without losing a request.
//!
//! 1. Before the stop signal, wait until no connection is in use, for at most the grace period.
//!    That includes the connections that the task forwards to servers behind it.
//! 2. A keep-alive client never closes its connection, and the application cannot close it safely
//!    either: a request sent while the FIN is in flight is lost. So after the grace period, hold
//!    back responses in the kernel. Each active client then waits for a response and sends nothing.
//!    When the application closes the connection, the kernel adds the FIN to the delayed segment,
//!    and the client receives its response and the end of the connection together.
//! 3. After the container has exited, keep the sandbox until the kernel has flushed its sockets.
//!
//! For a service's last backend, [`last`] replaces the first two steps.

mod last;

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_sys::owner::Owner;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep, timeout};

use crate::host::family::Family;
use crate::host::netns::run_in;
use crate::host::nft::{Batch, Hook, Nft, TYPE_PORT, Value, count_forwarded};
use crate::host::sockets::{Connections, watch_closed_sockets};
use crate::timing::{
    CLIENT_PAUSE, CONNECTION_IDLE_TIMEOUT, DRAIN_REPORT_AFTER, FLUSH_TIMEOUT,
    FORWARDED_IDLE_TIMEOUT, IDLE_POLL_INTERVAL, QUIESCE_TIMEOUT, RESPONSE_HOLD, SOCKET_POLL,
};

const TABLE: &str = "swarm-drain";
/// Name of the nftables chain and port set in [`TABLE`] that delay a draining task's responses.
const HELD: &str = "held";
/// Round trips that are added to [`FLUSH_TIMEOUT`], for slow start and a retransmission.
const FLUSH_ROUND_TRIPS: u32 = 5;

/// The listening ports of the sandboxes that are being drained. They are saved here because the
/// listening sockets disappear when the container exits.
#[derive(Debug, Default)]
pub struct Drains(Mutex<HashMap<Owner, BTreeSet<u16>>>);

impl Drains {
    /// Waits until the connections in `netns` are idle. If some are still busy after `grace`,
    /// delays their responses so that they can be closed without losing a request.
    pub async fn drain(
        &self,
        owner: &Owner,
        netns: &Path,
        grace: Duration,
        on_wait: &(dyn Fn(usize) + Sync),
    ) -> io::Result<()> {
        let netns = Namespace::open(netns)?;
        let connections = netns.run(Connections::list).await?;
        let ports = connections.listening_ports();
        self.0.lock().insert(owner.clone(), ports.clone());
        let mut is_forwarding = netns.is_forwarding().await;
        if !is_forwarding
            && connections
                .in_use(&ports, CONNECTION_IDLE_TIMEOUT)
                .is_empty()
        {
            return Ok(());
        }
        let unused = async {
            // Poll, because a namespace's conntrack events may be disabled.
            while is_forwarding {
                sleep(IDLE_POLL_INTERVAL).await;
                is_forwarding = netns.is_forwarding().await;
            }
            until_unused(&netns, &ports, &|_| true, on_wait).await
        };
        match timeout(grace, unused).await {
            Ok(unused) => unused,
            Err(_) => hold_responses(&netns, &ports).await,
        }
    }

    /// Waits at most [`FLUSH_TIMEOUT`] and [`FLUSH_ROUND_TRIPS`] for a drained sandbox's sockets to
    /// deliver their last data. Returns at once if the sandbox was not drained.
    pub async fn flush(&self, owner: &Owner, netns: &Path) -> io::Result<()> {
        let Some(ports) = self.0.lock().remove(owner) else {
            return Ok(());
        };
        let flushing = |connections: Connections| connections.are_flushing(&ports);
        let netns = Namespace::open(netns)?;
        let round_trip = netns
            .run(Connections::list)
            .await?
            .longest_round_trip(&ports);
        let limit = FLUSH_TIMEOUT + round_trip * FLUSH_ROUND_TRIPS;
        netns.wait(limit, flushing).await
    }
}

/// The network namespace of a sandbox.
struct Namespace(Arc<File>);

impl Namespace {
    fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(Arc::new(File::open(path)?)))
    }

    async fn run<T: Send + 'static>(
        &self,
        inside: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = Arc::clone(&self.0);
        let done = tokio::task::spawn_blocking(move || run_in(Some(file.as_fd()), inside));
        done.await.map_err(io::Error::other)?
    }

    /// Whether the namespace forwards a connection that may be in use. Ignores errors, so that they
    /// cannot keep the task's own connections from being drained.
    async fn is_forwarding(&self) -> bool {
        let count = self.run(|| count_forwarded(FORWARDED_IDLE_TIMEOUT)).await;
        count.is_ok_and(|count| count > 0)
    }

    /// Polls the sockets while `pending` returns true, for at most `limit`. Polling is needed
    /// because the kernel sends no event when a socket's queues change.
    async fn wait(&self, limit: Duration, pending: impl Fn(Connections) -> bool) -> io::Result<()> {
        let poll = async {
            while pending(self.run(Connections::list).await?) {
                sleep(SOCKET_POLL).await;
            }
            Ok(())
        };
        timeout(limit, poll).await.unwrap_or(Ok(()))
    }
}

async fn until_unused(
    netns: &Namespace,
    ports: &BTreeSet<u16>,
    is_awaited: &(dyn Fn(SocketAddr) -> bool + Sync),
    on_wait: &(dyn Fn(usize) + Sync),
) -> io::Result<()> {
    let ended = netns.run(watch_closed_sockets).await?;
    // SAFETY: the socket owns its descriptor, which stays the same until the socket is dropped.
    let ended = unsafe { AsyncFd::register_with_interest(ended, Interest::READABLE) }?;
    let begin = Instant::now();
    let mut reported = false;
    loop {
        // List the connections only after subscribing to close events, so that no event is missed.
        let connections = netns.run(Connections::list).await?;
        let in_use = connections
            .with_peers(is_awaited)
            .in_use(ports, CONNECTION_IDLE_TIMEOUT);
        let Some(&until) = in_use.iter().min() else {
            return Ok(());
        };
        if !reported && begin.elapsed() >= DRAIN_REPORT_AFTER {
            reported = true;
            on_wait(in_use.len());
        }
        let explain = DRAIN_REPORT_AFTER.saturating_sub(begin.elapsed());
        tokio::select! {
            ready = ended.readable() => {
                let mut ready = ready?;
                let _ = ready.try_io(|socket| socket.get_ref().discard(&mut [0; 4096]));
            }
            () = sleep(explain), if !reported => {}
            // The kernel has no event for a connection becoming idle, so poll.
            () = sleep(until.max(IDLE_POLL_INTERVAL)) => {}
        }
    }
}

/// Delays the responses sent from `ports`. Returns once every active client is waiting for a
/// response, or after [`QUIESCE_TIMEOUT`] and a round trip. The delay then lasts for another
/// [`RESPONSE_HOLD`].
async fn hold_responses(netns: &Namespace, ports: &BTreeSet<u16>) -> io::Result<()> {
    let round_trip = netns
        .run(Connections::list)
        .await?
        .longest_round_trip(ports);
    let hold = |time: Duration| {
        let [v4, v6] = Family::BOTH.map(|family| hold_rules(family, ports, time));
        netns.run(move || {
            let nft = Nft::open()?;
            // The kernel may have no IPv6.
            let _ = nft.commit(v6);
            nft.commit(v4)
        })
    };
    hold(RESPONSE_HOLD + round_trip).await?;
    let active = |connections: Connections| connections.expect_requests(ports, CLIENT_PAUSE);
    netns.wait(QUIESCE_TIMEOUT + round_trip, active).await?;
    hold(RESPONSE_HOLD).await
}

/// Returns rules that delay responses from `ports`: they drop the last segment of each write unless
/// it carries a FIN, and TCP keeps that segment queued and retries. The ports expire from the
/// nftables set by themselves, so responses resume soon even if the agent crashes.
fn hold_rules(family: Family, ports: &BTreeSet<u16>, time: Duration) -> Batch {
    let mut batch = Batch::of(family, TABLE);
    batch.replace_table();
    batch.add_expiring_set(HELD, (TYPE_PORT, 2), time);
    let element = |port: &u16| (port.to_be_bytes().to_vec(), Value::None);
    batch.add_elements(HELD, &ports.iter().map(element).collect::<Vec<_>>());
    let before_conntrack = Hook {
        kind: "filter",
        hook: libc::NF_INET_LOCAL_OUT as u32,
        priority: -300,
    };
    batch.add_chain(HELD, Some(before_conntrack));
    batch.add_rule(HELD, |rule| {
        rule.leaves_by("lo", false)
            .is_pushed()
            .is_not_closing()
            .load_source_port()
            .is_in(HELD)
            .drop();
    });
    batch
}
