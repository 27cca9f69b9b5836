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
