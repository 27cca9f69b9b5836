//! The data plane's timeouts and intervals, with the trade-off behind each value.
//!
//! The defaults of configurable durations are in `swarm_proto::defaults`.

use std::time::Duration;

// Connection draining.

/// How long a client may keep using an address from a DNS response: the TTL plus a margin.
pub(crate) const DNS_CACHE_TIME: Duration = Duration::from_millis(1200);
/// How long a drain runs before the task reports that it is waiting for connections to close.
pub(crate) const DRAIN_REPORT_AFTER: Duration = Duration::from_millis(500);
/// Idle time after which a connection with no pending response no longer delays a drain, because
/// clients keep such connections in pools. A longer timeout slows every update. A shorter one cuts
/// off sessions that pause between requests.
pub(crate) const CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a service's last backend waits for a moment at which no request is in progress.
pub(crate) const LAST_DRAIN_TIMEOUT: Duration = Duration::from_millis(700);
/// How long at a time it refuses new requests from a route, so that the last ones can finish. The
/// proxies hold a request for 5 s.
pub(crate) const LAST_REQUESTS: Duration = Duration::from_secs(3);
/// Idle time after which a drain stops waiting for a connection that the task forwards. It is long
/// because the kernel cannot tell whether such a connection has a request in progress.
pub(crate) const FORWARDED_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between checks of whether a draining task's connections have become idle.
pub(crate) const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After the grace period, connection draining delays a task's responses. This is the maximum wait
/// for all active clients to block on one. If longer, one slow request delays other clients more.
pub(crate) const QUIESCE_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle time after which connection draining assumes that a client will send no further request.
/// With a longer time, other clients wait longer for their delayed responses.
pub(crate) const CLIENT_PAUSE: Duration = Duration::from_millis(500);
/// How long a stopping task's responses are delayed while it gets its stop signal and closes its
/// connections. It exceeds [`QUIESCE_TIMEOUT`]. TCP retransmits a blocked segment after 0.2, 0.6,
/// 1.4 and 3 s. Above 1.4 s, clients whose connection stays open would wait 3 s instead of 1.4 s.
pub(crate) const RESPONSE_HOLD: Duration = Duration::from_millis(1200);
/// How long clients get to receive the data left in an exited container's sockets. With a longer
/// timeout, a client that does not read delays the replacement task more.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a drain polls the state of a sandbox's sockets.
pub(crate) const SOCKET_POLL: Duration = Duration::from_millis(10);

// Watching and repairing the host's network configuration.

/// Debounce time for changes to the host's links, addresses and rules, which come in bursts. A
/// longer time would prolong the outage after a firewall reload has removed our rules.
pub(crate) const CHANGES_DEBOUNCE: Duration = Duration::from_millis(100);
/// Maximum pause after a repair of the host's network. Below this limit, the pause is four times as
/// long as the repair took.
pub(crate) const CHANGES_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum backoff after passes that failed to repair the host's network.
pub(crate) const REPAIR_RETRY_MAX: Duration = Duration::from_secs(5);
/// Interval of periodic reconcile passes, for settings that change without a notification.
pub(crate) const RECONCILE_INTERVAL: Duration = Duration::from_secs(60);

// Network checks and WireGuard tunnels between nodes.

/// Interval between probe rounds. `mesh/path.rs` defines when a path counts as broken.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum timeout for a probe's reply: more than a round trip around the world.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(800);
/// Interval between the probes of a node that receives traffic. It adds to the failover time.
pub(crate) const BUSY_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum interval between probes after one got no reply. Ten of these make a node unreachable, so
/// a shorter interval would let a brief stall of the path cause a failover.
pub(crate) const PROBE_RETRY: Duration = Duration::from_millis(40);
/// Like [`PROBE_RETRY`], for a node that has never replied. It may not know of this node yet.
pub(crate) const FIRST_CONTACT_RETRY: Duration = Duration::from_millis(300);
/// How long the frequent probes continue after the last traffic.
pub(crate) const TRAFFIC_LINGER: Duration = Duration::from_secs(5);
/// Initial delay before failed endpoints are announced to the other nodes again; doubles each time.
pub(crate) const ANNOUNCE_RETRY: Duration = Duration::from_millis(50);
/// Maximum delay between announcements of failed endpoints. A node that has restarted can send
/// requests to them for this long.
pub(crate) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time for which a failed endpoint is announced.
pub(crate) const ANNOUNCE_DURATION_MIN: Duration = Duration::from_secs(10);
/// The delays before each check of the connections, after a path to another node has returned. The
/// first lets the node remove its reject rules. The next ones make up for lost packets. The last
/// ones find the connections that were closed in the outage, and whose FIN TCP gives up afterwards,
/// when a retransmission timeout of up to 120 s ends.
pub(crate) const RETURN_DELAYS: [Duration; 8] = [
    Duration::from_millis(100),
    Duration::from_millis(700),
    Duration::from_millis(1400),
    Duration::from_secs(4),
    Duration::from_secs(8),
    Duration::from_secs(16),
    Duration::from_secs(32),
    Duration::from_secs(64),
];
/// How long a replaced task on a down node must stay silent before its connections are reset. A
/// busy task thus has as long for its response as the default grace period of a stop would give it.
pub(crate) const HUNG_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two tests of whether such tasks hang.
pub(crate) const HUNG_CHECK_PAUSE: Duration = Duration::from_secs(3);
/// Minimum pause between two checks of the connections. TCP answers one prompt in 500 ms.
pub(crate) const CONNECTION_CHECK_PAUSE: Duration = Duration::from_millis(600);
/// Connect timeout of `swarm net check`. Allows for one SYN retransmission, after a second. Two
/// round trips are added.
pub(crate) const TRIAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Minimum interval between comparisons of the kernel state with the endpoint tables. With a longer
/// interval, faults are reported later.
pub(crate) const AUDIT_INTERVAL: Duration = Duration::from_secs(3);
/// How long a repaired fault is still reported, so that an operator can see what happened.
pub(crate) const REPAIR_REPORT_TIME: Duration = Duration::from_secs(600);
/// How long to wait for a WireGuard handshake before trying the peer's next address. Up to 50 %
/// jitter is added.
pub(crate) const HANDSHAKE_RETRY: Duration = Duration::from_secs(1);
/// Time before a tunnel is reconnected if its handshake has completed but its probes get no reply.
pub(crate) const STALLED_TUNNEL_RETRY: Duration = Duration::from_secs(5);
/// How long a new container waits for WireGuard handshakes with new peers. With a longer timeout,
/// an unreachable node delays container starts on the other nodes more.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval for polling the handshake state, because WireGuard sends no notification.
pub(crate) const HANDSHAKE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Keep-alive interval that preserves NAT mappings, as the WireGuard authors recommend.
pub(crate) const TUNNEL_KEEPALIVE: Duration = Duration::from_secs(25);
/// Interval at which the userspace WireGuard helper checks its timers. The shortest of them, the
/// handshake retransmission, is 5 s.
pub(crate) const TUNNEL_TIMER_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a response from the userspace WireGuard helper, after which it is replaced.
pub(crate) const TUNNEL_HELPER_TIMEOUT: Duration = Duration::from_secs(3);

// Detours through relays.

/// Minimum interval between the requests for a relay, and between the pings on the direct path. It
/// is below [`PROBE_INTERVAL`], so that each periodic sync sends one.
pub(crate) const DETOUR_RETRY: Duration = Duration::from_millis(800);
/// Interval between the requests for a peer that has a detour or has long been lost.
pub(crate) const DETOUR_REFRESH: Duration = Duration::from_secs(4);
/// Time for a handshake through a relay, and then for the first probe, before another is tried.
pub(crate) const DETOUR_GRACE: Duration = Duration::from_secs(2);
/// Like [`HANDSHAKE_TIMEOUT`], from when a relay has reached the peer. Allows for a lost handshake.
pub(crate) const DETOUR_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a detour that does not work is kept. It exceeds [`DETOUR_REFRESH`].
pub(crate) const DETOUR_LINGER: Duration = Duration::from_secs(10);
/// Longest gap between the replies of a working direct path. Allows for one lost ping.
pub(crate) const PONG_GAP: Duration = Duration::from_millis(2800);
/// Pause after a sync that a message has caused. It limits the work that other nodes can cause.
pub(crate) const SIGNAL_PAUSE: Duration = Duration::from_millis(20);
/// How long a restarted `swarmd` keeps its tunnels for a relay table that has not arrived.
pub(crate) const RELAY_TABLE_TIMEOUT: Duration = Duration::from_secs(10);

// Helper processes.

/// Initial delay before restarting a helper that keeps crashing; doubles each time.
pub(crate) const HELPER_RESTART_DELAY: Duration = Duration::from_millis(20);
/// Maximum delay before restarting a helper.
pub(crate) const HELPER_RESTART_DELAY_MAX: Duration = Duration::from_secs(2);

// The proxies for IPv6 clients of published ports, and for routes.

/// Timeout for a message on the proxy's control socket, after which the proxy is replaced.
pub(crate) const PROXY_CONTROL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a connection to a backend. Allows for four SYN retransmissions.
pub(crate) const PROXY_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time before the first TCP keep-alive probe, and the interval between probes.
pub(crate) const PROXY_KEEPALIVE: Duration = Duration::from_secs(30);
/// Idle time after which a UDP session ends: conntrack's default timeout for a UDP stream.
pub(crate) const PROXY_UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay after a failed `accept`, so that a lack of memory or descriptors causes no busy loop.
pub(crate) const PROXY_ACCEPT_RETRY: Duration = Duration::from_millis(20);

/// Interval between attempts to open the ports of routes while another program has one.
pub(crate) const HTTPS_RETRY: Duration = Duration::from_secs(2);
/// Interval between the liveness checks of the HTTPS proxy.
pub(crate) const HTTPS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time for the HTTPS proxy's last requests, before the node's networks are removed.
pub(crate) const HTTPS_END_TIMEOUT: Duration = Duration::from_secs(5);

// The embedded DNS server.

/// Timeout for a response from the DNS server process.
pub(crate) const DNS_PROCESS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the old DNS server of a node without tasks, and the sockets of a replaced server, are
/// kept for sandboxes that have not been listed yet.
pub(crate) const DNS_ADOPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a TCP connection without a query is closed.
pub(crate) const DNS_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a query is also sent to the next upstream server. With a shorter delay, every query
/// to a slow but working server would be duplicated.
pub(crate) const DNS_NEXT_SERVER: Duration = Duration::from_millis(800);
/// Timeout for an upstream DNS server's response. Resolvers in containers use the same timeout.
pub(crate) const DNS_UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before an upstream DNS query is retransmitted; doubles for the second retransmission.
pub(crate) const DNS_RESEND: Duration = Duration::from_millis(1200);
/// Interval for probing whether an unresponsive upstream server has recovered.
pub(crate) const DNS_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying to open a socket when file descriptors are exhausted.
pub(crate) const DNS_SOCKET_RETRY: Duration = Duration::from_millis(20);
