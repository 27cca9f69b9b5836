//! Decides whether and when a failed request is repeated. Has no clock and does no I/O.

use std::time::Duration;

use swarm_proto::backoff::Backoff;

use super::error::RegistryError;
use crate::timing::{BRIEF_PAUSES_MAX, RETRY_PAUSE_MAX};

/// Maximum number of consecutive failures after which a request is repeated.
const RETRIES: u32 = 4;

/// How long the caller can wait for a registry that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Patience {
    /// The caller has a local image to use instead.
    None,
    /// `None` while other nodes could supply the image, and `Outage` once the registry has responded.
    Later,
    /// A user is waiting, or there is another endpoint to try.
    Brief,
    /// The caller has no alternative.
    Full,
    /// Like `Full`, also while the registry refuses connections. A task's failure could stop an update.
    Outage,
}

/// The pauses between the attempts of one request.
#[derive(Debug)]
pub(crate) struct Retries {
    backoff: Backoff,
    patience: Patience,
    waited: Duration,
}

impl Retries {
    /// Creates a schedule whose pauses begin at `first` and double.
    pub fn new(first: Duration, patience: Patience) -> Self {
        Self {
            backoff: Backoff::new(first, Duration::MAX),
            patience,
            waited: Duration::ZERO,
        }
    }

    /// Restarts the schedule, because an attempt has made progress.
    pub fn reset(&mut self) {
        self.backoff.reset();
        self.waited = Duration::ZERO;
    }

    /// Returns the pause before the next attempt, or `None` to give up. Never shortens the pause
    /// that the registry asks for: if that is too long, gives up at once.
    pub fn after(&mut self, error: &RegistryError) -> Option<Duration> {
        let asked = match error {
            RegistryError::Busy { retry_after, .. } => retry_after.unwrap_or_default(),
            RegistryError::Unreachable(_) => Duration::ZERO,
            _ => return None,
        };
        let pause = asked.max(self.backoff.next_delay());
        self.waited = self.waited.saturating_add(pause);
        let is_acceptable = match self.patience {
            Patience::None | Patience::Later => false,
            Patience::Brief => self.waited <= BRIEF_PAUSES_MAX,
            Patience::Full | Patience::Outage => pause <= RETRY_PAUSE_MAX,
        };
        (is_acceptable && self.backoff.failures() <= RETRIES).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses(patience: Patience, retry_after: Option<u64>) -> Vec<u64> {
        let error = RegistryError::Busy {
            reason: String::new(),
            retry_after: retry_after.map(Duration::from_secs),
        };
        let mut retries = Retries::new(Duration::from_secs(2), patience);
        std::iter::from_fn(|| Some(retries.after(&error)?.as_secs())).collect()
    }

    #[test]
    fn pauses_grow_and_are_never_shorter_than_the_registry_asks() {
        assert_eq!(pauses(Patience::Full, None), [2, 4, 8, 16]);
        assert_eq!(pauses(Patience::Full, Some(5)), [5, 5, 8, 16]);
        assert_eq!(pauses(Patience::Brief, Some(3)), [3]);
    }

    #[test]
    fn a_pause_that_is_too_long_ends_the_attempts() {
        assert!(pauses(Patience::Full, Some(u64::MAX)).is_empty());
        assert!(pauses(Patience::Brief, Some(30)).is_empty());
        assert!(pauses(Patience::None, None).is_empty());
    }
}
