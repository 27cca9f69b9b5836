//! The timeouts and intervals of image operations, with the trade-off behind each value.

use std::time::Duration;

/// Timeout for connecting to a registry.
pub(crate) const REGISTRY_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Read timeout for a registry. If longer, a task keeps waiting for a dead transfer.
pub(crate) const REGISTRY_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which an unused image is removed. If longer, the disk fills; if shorter, a returning
/// task has to pull its image again.
pub(crate) const UNUSED_IMAGE_TTL: Duration = Duration::from_secs(3600);
/// Delay before retrying a garbage collection that was skipped because an image was being pulled or
/// read.
pub(crate) const GC_RETRY: Duration = Duration::from_secs(60);
