//! The timeouts and intervals of image operations, with the trade-off behind each value.

use std::time::Duration;

/// Timeout for connecting to a registry.
pub(crate) const REGISTRY_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Read timeout for a registry connection. A higher value makes a task wait longer on a stalled
/// download.
pub(crate) const REGISTRY_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which an unused image is removed. A higher value uses more disk space; a lower one
/// makes a task that is rescheduled to this node more likely to pull its image again.
pub(crate) const UNUSED_IMAGE_TTL: Duration = Duration::from_secs(3600);
/// Delay before retrying a garbage collection that was skipped because an image was being pulled or
/// read.
pub(crate) const GC_RETRY: Duration = Duration::from_secs(60);
/// First pause before a failed registry request is repeated; doubles with each failure. A higher
/// value outlasts a longer outage, and reports a lasting one later.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Longest `Retry-After` that a pull waits for. A longer one fails the pull at once.
pub(crate) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Longest total pause for one request while a user waits or another endpoint could be tried.
pub(crate) const BRIEF_PAUSES_MAX: Duration = Duration::from_secs(5);
/// Timeout for resolving an image that the node already has. A lower value starts a task sooner
/// when the registry hangs, but runs an outdated image when it is only slow.
pub(crate) const FALLBACK_TIMEOUT: Duration = Duration::from_secs(15);
/// Lifetime of a token whose server states none, as in the distribution specification.
pub(crate) const TOKEN_LIFETIME: Duration = Duration::from_secs(60);
/// Longest time that a token is reused, and so that a revoked password keeps working.
pub(crate) const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(900);
/// How long another node's request for a blob waits for this node's pull of the image to begin.
pub(crate) const PEER_PULL_START: Duration = Duration::from_secs(2);
/// How long it then waits for that pull to end, before the other node asks the registry itself.
pub(crate) const PEER_PULL_TIMEOUT: Duration = Duration::from_secs(600);
/// Refused connections that a task's pull waits out. The task repeats its pull, and the sum delays both
/// the error for a wrong host name and the attempt on another node.
pub(crate) const REFUSALS_MAX: u32 = 2;
