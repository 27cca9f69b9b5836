//! Admission control for every TCP listener: a small pool for unauthenticated connections, and
//! quotas for authenticated ones.
//!
//! A listener never stops accepting because of unauthenticated peers. When its [`Pool`] overflows,
//! it evicts the longest-stalled connection of the source address with the most connections. This
//! module starts no background tasks.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Time allowed for a TLS handshake. A slow link needs three round trips.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum unauthenticated connections per listener.
const POOL_MAX: usize = 256;
/// Maximum requests on one unauthenticated connection. Joining a swarm takes one request, and
/// loading the dashboard takes fewer than ten.
const REQUESTS_MAX: u32 = 32;
/// Time during which a new connection cannot be evicted. It can be shorter than a round trip,
/// because the client sends its TLS ClientHello without waiting for the server.
const FIRST_MESSAGE_GRACE: Duration = Duration::from_millis(50);
/// Time during which a connection is not evicted after a response. A longer time would make a full
/// pool accept fewer connections per second.
const ROUND_TRIP_GRACE: Duration = Duration::from_millis(200);
/// How many times one connection can be granted [`ROUND_TRIP_GRACE`]. Without a limit, a client
/// could avoid eviction indefinitely by sending requests.
const ROUND_TRIPS_MAX: u32 = 2;
/// Each successful authentication postpones all evictions by this time. During a burst of
/// legitimate clients on a busy host, new ones then wait instead of evicting earlier ones.
const PROGRESS_CREDIT: Duration = Duration::from_millis(20);
/// Maximum total time by which [`PROGRESS_CREDIT`] can postpone evictions.
const PROGRESS_CREDIT_MAX: Duration = Duration::from_secs(1);
/// Minimum time between two warnings about evictions.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed accept (out of file descriptors), since an immediate retry would fail too.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The unauthenticated connections of one listener.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    capacity: usize,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<u64, Entry>,
    per_source: BTreeMap<IpAddr, usize>,
    next_id: u64,
    no_eviction_before: Option<Instant>,
    warned_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    source: IpAddr,
    /// Earliest eviction time; `None` while the server is handling a request of the connection.
    evictable_at: Option<Instant>,
    round_trips: u32,
    requests: u32,
    evicted: CancellationToken,
}

/// Returns the key under which connections from `addr` are counted. IPv6 addresses are grouped by
/// /64, because one host usually controls a whole /64.
fn source_of(addr: IpAddr) -> IpAddr {
    match addr.to_canonical() {
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
        addr => addr,
    }
}

impl State {
    /// Returns the next connection to evict and its earliest eviction time.
    fn victim(&self) -> Option<(&Entry, Instant)> {
        let entries = self.entries.values();
        let candidates = entries.filter_map(|entry| Some((entry, entry.evictable_at?)));
        let (entry, at) = candidates.min_by_key(|(entry, at)| {
            let held = self.per_source.get(&entry.source);
            (std::cmp::Reverse(held), *at)
        })?;
        Some((entry, at.max(self.no_eviction_before.unwrap_or(at))))
    }

    /// Evicts the next candidate connection if its grace period is over; otherwise returns when
    /// that period ends.
    fn evict(&mut self, now: Instant) -> Option<Instant> {
        let (entry, at) = self.victim()?;
        if at > now {
            return Some(at);
        }
        entry.evicted.cancel();
        let source = entry.source;
        if self.warned_at.is_none_or(|at| now - at >= WARNING_INTERVAL) {
            self.warned_at = Some(now);
            tracing::warn!(%source, "too many unauthenticated connections: closing one of the source that has the most");
        }
        None
    }

    fn remove(&mut self, id: u64) -> bool {
        let Some(entry) = self.entries.remove(&id) else {
            return false;
        };
        decrement(&mut self.per_source, &entry.source);
        true
    }
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}

impl Default for Pool {
    fn default() -> Self {
        Self::new(Self::default_capacity())
    }
}

impl Pool {
    /// Returns the default pool size: 256, or a sixteenth of the file descriptor limit if lower.
    #[must_use]
    pub fn default_capacity() -> usize {
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        usize::try_from(files / 16).map_or(POOL_MAX, |share| share.clamp(1, POOL_MAX))
    }

    /// Creates a pool that evicts when it holds more than `capacity` connections.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Shared {
            capacity,
            state: Mutex::default(),
            changed: Notify::new(),
        }))
    }

    /// Evicts connections if the pool is over capacity, then calls the closure `accept` for the
    /// next connection. Cancel safe if the closure's future is.
    pub async fn accept<S, F>(&self, accept: impl Fn() -> F) -> (S, SocketAddr, Ticket)
    where
        F: Future<Output = io::Result<(S, SocketAddr)>>,
    {
        self.make_room().await;
        loop {
            match accept().await {
                Ok((stream, peer)) => return (stream, peer, self.enter(peer.ip())),
                Err(error) => tracing::warn!(%error, "cannot accept a connection"),
            }
            tokio::time::sleep(ACCEPT_BACKOFF).await;
        }
    }

    /// Evicts connections until the pool is within its capacity. Waits until they are closed, which
    /// bounds the number of file descriptors.
    async fn make_room(&self) {
        loop {
            let retry_at = {
                let mut state = self.0.state.lock();
                if state.entries.len() <= self.0.capacity {
                    return;
                }
                state.evict(Instant::now())
            };
            let changed = self.0.changed.notified();
            match retry_at {
                Some(at) => drop(tokio::time::timeout_at(at, changed).await),
                None => changed.await,
            }
        }
    }

    fn enter(&self, addr: IpAddr) -> Ticket {
        let (source, evicted) = (source_of(addr), CancellationToken::new());
        let mut state = self.0.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        *state.per_source.entry(source).or_default() += 1;
        let entry = Entry {
            source,
            evictable_at: Some(Instant::now() + FIRST_MESSAGE_GRACE),
            round_trips: 0,
            requests: 0,
            evicted: evicted.clone(),
        };
        state.entries.insert(id, entry);
        Ticket {
            pool: Arc::clone(&self.0),
            id,
            evicted,
        }
    }
}

/// One connection's slot in a [`Pool`]. When the pool evicts the connection, the ticket's owner
/// must close the connection and drop the ticket.
#[derive(Debug)]
pub struct Ticket {
    pool: Arc<Shared>,
    id: u64,
    evicted: CancellationToken,
}

impl Ticket {
    /// Resolves when the connection must be closed.
    pub fn evicted(&self) -> WaitForCancellationFutureOwned {
        self.evicted.clone().cancelled_owned()
    }

    /// Performs the server side of a TLS handshake. The connection stays in the pool.
    ///
    /// # Errors
    /// Fails if the handshake fails or times out, or with [`io::ErrorKind::ConnectionAborted`] if
    /// the connection is evicted.
    pub async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        config: Arc<ServerConfig>,
        timeout: Duration,
    ) -> io::Result<TlsStream<S>> {
        let handshake = async {
            let hello = LazyConfigAcceptor::new(Default::default(), stream).await?;
            self.renew();
            let stream = hello.into_stream(config).await?;
            self.renew();
            Ok(stream)
        };
        tokio::select! {
            biased;
            () = self.evicted.cancelled() => Err(eviction()),
            done = tokio::time::timeout(timeout, handshake) => done.unwrap_or_else(|_| {
                let text = format!("TLS handshake timed out after {timeout:?}");
                Err(io::Error::new(io::ErrorKind::TimedOut, text))
            }),
        }
    }

    /// Removes the now authenticated connection from the pool. From then on it counts against a
    /// [`Quota`] instead.
    pub fn authenticated(&self) {
        let mut state = self.pool.state.lock();
        if state.remove(self.id) {
            let now = Instant::now();
            let credit = state.no_eviction_before.map_or(now, |at| at.max(now)) + PROGRESS_CREDIT;
            state.no_eviction_before = Some(credit.min(now + PROGRESS_CREDIT_MAX));
            self.pool.changed.notify_one();
        }
    }

    /// Counts a request, and evicts a connection that sends too many without authenticating.
    pub fn count_request(&self) {
        self.update(|entry| {
            entry.requests += 1;
            if entry.requests > REQUESTS_MAX {
                entry.evicted.cancel();
            }
        });
    }

    /// Runs `work`, during which the connection cannot be evicted. Pass only work whose duration
    /// the peer cannot control, or the peer could avoid eviction forever.
    pub async fn protect<T>(&self, work: impl Future<Output = T>) -> T {
        struct Renew<'a>(&'a Ticket);
        impl Drop for Renew<'_> {
            fn drop(&mut self) {
                self.0.renew();
            }
        }
        self.update(|entry| entry.evictable_at = None);
        let _renew = Renew(self);
        work.await
    }

    /// Postpones eviction by one round trip, so that the peer can react to a response.
    fn renew(&self) {
        self.update(|entry| {
            entry.round_trips = entry.round_trips.saturating_add(1);
            let grace = if entry.round_trips <= ROUND_TRIPS_MAX {
                ROUND_TRIP_GRACE
            } else {
                Duration::ZERO
            };
            entry.evictable_at = Some(Instant::now() + grace);
        });
        self.pool.changed.notify_one();
    }

    fn update(&self, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.pool.state.lock().entries.get_mut(&self.id) {
            change(entry);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.pool.state.lock().remove(self.id);
        self.pool.changed.notify_one();
    }
}

/// Returns the I/O error of an evicted connection.
pub(crate) fn eviction() -> io::Error {
    let text = "too many unauthenticated connections";
    io::Error::new(io::ErrorKind::ConnectionAborted, text)
}

/// Returns whether a handshake ended by eviction, which the pool has already logged.
#[must_use]
pub fn is_eviction(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionAborted
}

/// Limits the use of a resource, such as connections or watches, both per client and in total.
#[derive(Clone, Debug)]
pub struct Quota {
    each: usize,
    total: usize,
    held: Arc<Mutex<Held>>,
}

#[derive(Debug, Default)]
struct Held {
    by_principal: BTreeMap<String, usize>,
    total: usize,
}

/// The limit of a [`Quota`] that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuotaExceeded {
    /// The limit per principal.
    #[error("the limit of {0} per client has been reached")]
    Each(usize),
    /// The limit for all principals together.
    #[error("the total limit of {0} for all clients has been reached")]
    Total(usize),
}

impl Quota {
    /// Creates a quota of `each` units per principal and `total` units overall.
    #[must_use]
    pub fn new(each: usize, total: usize) -> Self {
        Self {
            each,
            total,
            held: Arc::default(),
        }
    }

    /// Takes one unit for `principal`, until the permit is dropped.
    ///
    /// # Errors
    /// Fails if either limit is reached.
    pub fn acquire(&self, principal: &str) -> Result<QuotaPermit, QuotaExceeded> {
        let mut held = self.held.lock();
        if held.by_principal.get(principal).copied().unwrap_or(0) >= self.each {
            return Err(QuotaExceeded::Each(self.each));
        }
        if held.total >= self.total {
            return Err(QuotaExceeded::Total(self.total));
        }
        held.total += 1;
        *held.by_principal.entry(principal.to_owned()).or_default() += 1;
        Ok(QuotaPermit {
            held: Arc::clone(&self.held),
            principal: principal.to_owned(),
        })
    }
}

/// One unit of a [`Quota`].
#[derive(Debug)]
pub struct QuotaPermit {
    held: Arc<Mutex<Held>>,
    principal: String,
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let mut held = self.held.lock();
        held.total -= 1;
        decrement(&mut held.by_principal, &self.principal);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn enter<const N: usize>(pool: &Pool, addrs: [&str; N]) -> [Ticket; N] {
        addrs.map(|addr| pool.enter(addr.parse().unwrap()))
    }

    /// Runs eviction for `wait`, then returns the indexes of the evicted tickets.
    async fn evicted_after(pool: &Pool, wait: Duration, tickets: &[Ticket]) -> Vec<usize> {
        let _ = tokio::time::timeout(wait, pool.make_room()).await;
        let evicted = (0..tickets.len()).filter(|at| tickets[*at].evicted.is_cancelled());
        evicted.collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_address_with_the_most_connections_loses_its_oldest() {
        let pool = Pool::new(3);
        let tickets = enter(&pool, ["192.0.2.1", "fd00::1", "fd00::2", "192.0.2.2"]);
        let early = evicted_after(&pool, FIRST_MESSAGE_GRACE / 2, &tickets).await;
        assert!(early.is_empty());
        assert_eq!(evicted_after(&pool, HANDSHAKE_TIMEOUT, &tickets).await, [1]);
        assert!(pool.make_room().now_or_never().is_none(), "still open");
        let [_first, evicted, _third, _fourth] = tickets;
        drop(evicted);
        assert!(pool.make_room().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_is_evicted_before_an_active_one() {
        let pool = Pool::new(2);
        let tickets = enter(&pool, ["192.0.2.1"; 3]);
        tickets[1].renew();
        let evicted = tickets[0].protect(evicted_after(&pool, HANDSHAKE_TIMEOUT, &tickets));
        assert_eq!(evicted.await, [2]);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_evicted_while_clients_keep_authenticating() {
        let pool = Pool::new(1);
        let slow = enter(&pool, ["192.0.2.1"; 2]);
        for ticket in enter(&pool, ["192.0.2.1"; 100]) {
            ticket.authenticated();
        }
        let early = evicted_after(&pool, PROGRESS_CREDIT_MAX / 2, &slow).await;
        assert!(early.is_empty());
        assert_eq!(evicted_after(&pool, PROGRESS_CREDIT_MAX, &slow).await, [0]);
    }

    #[tokio::test]
    async fn only_unauthenticated_requests_are_counted() {
        let [user, anonymous] = enter(&Pool::new(2), ["192.0.2.1"; 2]);
        user.authenticated();
        for _ in 0..=REQUESTS_MAX {
            assert!(!anonymous.evicted.is_cancelled());
            user.count_request();
            anonymous.count_request();
        }
        assert!(anonymous.evicted.is_cancelled() && !user.evicted.is_cancelled());
    }

    #[test]
    fn a_principal_at_its_limit_leaves_room_for_others() {
        let quota = Quota::new(2, 3);
        let held = [quota.acquire("a").unwrap(), quota.acquire("a").unwrap()];
        assert_eq!(quota.acquire("a").unwrap_err(), QuotaExceeded::Each(2));
        let other = quota.acquire("b").unwrap();
        assert_eq!(quota.acquire("c").unwrap_err(), QuotaExceeded::Total(3));
        drop((held, other));
        assert!(quota.held.lock().by_principal.is_empty());
        assert!(quota.acquire("a").is_ok());
    }
}
