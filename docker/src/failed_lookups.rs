//! Remembers the images that this API has just failed to resolve.
//!
//! A Docker client first asks for an image's digest, and then sends the service. If the look-up has
//! failed, it sends the bare tag, exactly as for `--no-resolve-image`. Only this record tells the
//! two apart.

use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::image::ImageRef;
use swarm_proto::recent::Recent;
use tokio::time::Instant;

/// Time within which a client sends the service whose image it has looked up.
const VALIDITY: Duration = Duration::from_secs(60);

/// The names that have failed, oldest first.
#[derive(Debug, Default)]
pub(crate) struct FailedLookups(Mutex<Recent<(String, Instant), { 256 << 10 }>>);

impl FailedLookups {
    /// Records the result of a look-up.
    pub(crate) fn record(&self, image: &str, has_failed: bool) {
        let Some(name) = whole_name(image) else {
            return;
        };
        let mut failures = self.0.lock();
        failures.retain(|(other, at)| *other != name && at.elapsed() < VALIDITY);
        if has_failed {
            let bytes = name.len();
            failures.push((name, Instant::now()), bytes);
        }
    }

    /// Whether the last look-up of the image was recent, and has failed.
    pub(crate) fn contains(&self, image: &str) -> bool {
        let name = whole_name(image);
        let failures = self.0.lock();
        let mut recent = failures.iter().filter(|(_, at)| at.elapsed() < VALIDITY);
        recent.any(|(other, _)| Some(other) == name.as_ref())
    }
}

fn whole_name(image: &str) -> Option<String> {
    Some(ImageRef::parse(image).ok()?.whole())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_counts_until_it_expires_or_a_look_up_succeeds() {
        let failures = FailedLookups::default();
        failures.record("shop", true);
        failures.record("blog:1", true);
        assert!(failures.contains("shop:latest") && !failures.contains("shop:1"));
        failures.record("shop:latest", false);
        assert!(!failures.contains("shop") && failures.contains("blog:1"));
        tokio::time::advance(VALIDITY).await;
        assert!(!failures.contains("blog:1"));
    }
}
