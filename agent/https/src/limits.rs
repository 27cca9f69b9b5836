//! The proxy's limits and timeouts. `docs/reference/limits.md` lists them for users.

use std::time::Duration;

/// Maximum number of client connections. Further ones wait in the listening socket's backlog.
pub const CONNECTIONS_MAX: u32 = 10_000;
/// Maximum number of connections from one IPv4 address or IPv6 /64 network.
pub const CLIENT_CONNECTIONS_MAX: u32 = 2_000;
/// Maximum number of concurrent requests from one such client. Each can take a backend connection.
pub const CLIENT_REQUESTS_MAX: usize = 2_000;
/// Maximum size of a request's target and headers, in bytes.
pub const HEAD_MAX: usize = 64 << 10;
/// Size of the buffers of a connection to a backend in bytes, which bounds the headers of a response.
pub const BACKEND_BUFFER: usize = 128 << 10;
/// Maximum number of headers in an HTTP/1.1 request or response.
pub const HEADERS_MAX: usize = 1000;
/// Maximum length of a request line or an HTTP/2 frame whose target is escaped, in bytes.
pub const ESCAPED_MAX: usize = 16 << 10;
/// Maximum size of a PROXY protocol header, in bytes.
pub const PROXY_HEADER_MAX: usize = 4 << 10;
/// Maximum number of informational responses (103) to one request. Further ones are dropped.
pub const HINTS_MAX: usize = 8;
/// Maximum length of the credentials of basic authentication, in bytes.
pub const CREDENTIALS_MAX: usize = 1024;
/// Maximum number of passwords that are hashed at a time, which leaves CPUs for other requests.
pub const HASHES_MAX: usize = 2;
/// Maximum number of concurrent requests on one HTTP/2 connection.
pub const STREAMS_MAX: u32 = 128;
/// Initial HTTP/2 flow control window of a connection in bytes, which bounds its buffered uploads.
pub const WINDOW: u32 = 512 << 10;
/// The same for one request.
pub const STREAM_WINDOW: u32 = WINDOW / 2;
/// Bytes by which the windows of all connections together can grow.
pub const UPLOAD_POOL: usize = 256 << 20;
/// HTTP/2 flow control window of a gRPC response in bytes, which bounds what a slow client leaves
/// in the proxy.
pub const BACKEND_STREAM_WINDOW: u32 = swarm_proto::windows::NARROW;
/// The same for up to [`WIDE_STREAMS_MAX`] responses of a distant backend.
pub const WIDE_STREAM_WINDOW: u32 = 2 << 20;
/// Maximum number of concurrent requests to one backend that have [`WIDE_STREAM_WINDOW`].
pub const WIDE_STREAMS_MAX: usize = 8;
/// Time to connect from which a backend counts as distant.
pub const DISTANT: Duration = Duration::from_millis(5);

/// Time from a connection's start until the headers of its first request must be complete.
pub const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time from the end of a response until the headers of the next request must be complete. It
/// exceeds the 60 s after which common load balancers close an idle connection themselves.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The same for a trusted proxy. Google's load balancers reuse a connection for 600 s.
pub const PROXY_IDLE_TIMEOUT: Duration = Duration::from_secs(620);
/// Maximum pause in the body of a request, except for gRPC.
pub const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a body that is no longer wanted is read, so that its sender gets to the response.
pub const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum pause in such a body.
pub const DISCARD_PAUSE: Duration = Duration::from_secs(5);
/// Time after which a connection is closed whose peer accepts no data.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a connection is closed on which requests or a WebSocket carry no data.
pub const STREAM_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time that a connection gets to finish its requests when it is closed.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a connection without a request in progress.
pub const IDLE_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle time before a TCP keep-alive probe, and the interval between probes.
pub const KEEPALIVE: Duration = Duration::from_secs(15);
/// Delay after a failed `accept`, so that a lack of descriptors causes no busy loop.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(20);

/// How long a request waits for its service to have a backend. It spans the restart of a single
/// replica.
pub const BACKEND_WAIT: Duration = Duration::from_secs(5);
/// Timeout for connecting while another backend is left to try. Allows one SYN retransmission
/// to another continent.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for connecting to the last backend.
pub const LAST_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before connecting again after every backend has refused. A task without a health check gets
/// requests before it listens.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of times that a request is sent.
pub const SENDS_MAX: u32 = 3;
/// Bytes of a gRPC call that are kept in case the backend refuses it.
pub const REPLAY_MAX: usize = 64 << 10;
/// Time from the last byte of a request until its response must begin, except for gRPC, unless the
/// route sets another.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
/// The same for an authentication service.
pub const AUTH_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time after which a connection to a backend is not reused. It is below the 2 s and 5 s after
/// which common servers close theirs, because a request that crosses the close is lost.
pub const POOL_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle time after which a backend that has not closed a connection is taken to keep it open.
pub const POOL_PROOF: Duration = Duration::from_millis(100);
/// Maximum number of idle connections to one backend.
pub const POOL_MAX: usize = 256;

/// Size at which the access log is rotated, in bytes. One earlier file is kept.
pub const LOG_FILE_MAX: u64 = 16 << 20;
/// Maximum size of the lines that wait for the disk, in bytes. Further lines are dropped.
pub const LOG_QUEUE_MAX: usize = 2 << 20;
/// Time for which lines are collected before they are written.
pub const LOG_DELAY: Duration = Duration::from_millis(50);
/// Maximum length of a logged host name or path, in bytes.
pub const LOG_FIELD_MAX: usize = 512;
