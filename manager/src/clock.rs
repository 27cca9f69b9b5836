//! Wall-clock time, represented as a [`Duration`] since the Unix epoch.
//!
//! Decision functions take `now` as an argument. If the clock jumps back, elapsed times are zero,
//! never negative.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Maximum clock skew between managers. A stored timestamp further in the future than this is
/// attributed to a wrong clock, so the manager does not wait until that time.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);

/// A source of the time since the Unix epoch.
pub type Clock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Returns the system clock.
#[must_use]
pub fn system_clock() -> Clock {
    Arc::new(|| {
        SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
    })
}
