//! The HTTP/2 receive windows of swarm's own gRPC connections, in bytes.
//!
//! Every receiver sets [`CONNECTION`] and one of the stream windows. A reader that pauses then
//! stops its own sender, and nothing else. The HTTPS proxy cannot promise that much memory to its
//! anonymous clients, and lends them windows of up to [`BULK`] from a fixed pool.

/// The window of a connection: the largest that HTTP/2 allows.
///
/// Streams that nobody reads thus cannot use it up. Also, `h2` charges each unread DATA frame what
/// it lacks of 256 bytes, and closes the connection (`too_many_data_frames`) when the sum exceeds
/// half of this window. Neither hyper nor tonic has another way to set that budget.
pub const CONNECTION: u32 = (1 << 31) - 1;

/// The window of a stream that may carry bulk data over a long path.
///
/// By default, Linux keeps at most 4 MiB of a TCP connection in flight, and `h2` returns credit
/// only after a third of a window has been read. With this size, TCP is the limit at any distance.
pub const BULK: u32 = 8 << 20;

/// The window of a stream on a Unix socket. It keeps the 2 MiB window of an OpenSSH channel full.
pub const LOCAL: u32 = 3 << 20;

/// The window of a stream of which one connection may have thousands, such as the logs of a task.
pub const NARROW: u32 = 64 << 10;

// A window full of empty gRPC messages, each a frame of 5 bytes, fits into `h2`'s budget.
const _: () = assert!(BULK / 5 * (256 - 5) < CONNECTION / 2);
