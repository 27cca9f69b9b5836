//! Dashboard authentication: single-use login links and the sessions that they start. Pure except
//! for random numbers.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

/// How long an unused login link stays valid.
const LINK_LIFE: Duration = Duration::from_secs(10 * 60);
/// How long a session lasts (a working day) before a new login link is needed.
const SESSION_LIFE: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of login links, and separately of sessions. At the limit, the oldest is evicted.
const SECRETS_MAX: usize = 1000;

/// Maps the SHA-256 digest of each secret to its creation time. Storing only digests keeps secrets
/// out of this process's memory and prevents timing attacks on the comparison.
type Secrets = HashMap<[u8; 32], Instant>;

/// The valid login links and sessions.
#[derive(Debug, Default)]
pub struct Auth {
    links: Secrets,
    sessions: Secrets,
}

fn digest(secret: &str) -> [u8; 32] {
    Sha256::digest(secret.as_bytes()).into()
}

/// Returns an identifier for a session that does not reveal its secret.
pub fn session_id(secret: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(secret))
}

fn add(secrets: &mut Secrets, now: Instant, life: Duration) -> String {
    secrets.retain(|_, since| now.duration_since(*since) < life);
    if secrets.len() >= SECRETS_MAX {
        let oldest = secrets.iter().min_by_key(|(_, since)| **since);
        if let Some(oldest) = oldest.map(|(digest, _)| *digest) {
            secrets.remove(&oldest);
        }
    }
    let secret = BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    secrets.insert(digest(&secret), now);
    secret
}

impl Auth {
    /// Creates the secret for a new login link.
    pub fn create_link(&mut self, now: Instant) -> String {
        add(&mut self.links, now, LINK_LIFE)
    }

    /// Exchanges a login link's secret for a new session's secret. Returns `None` if the link is
    /// unknown, has expired or was already used.
    pub fn redeem(&mut self, secret: &str, now: Instant) -> Option<String> {
        let since = self.links.remove(&digest(secret))?;
        let valid = now.duration_since(since) < LINK_LIFE;
        valid.then(|| add(&mut self.sessions, now, SESSION_LIFE))
    }

    /// Returns whether `secret` belongs to an unexpired session.
    pub fn is_valid_session(&self, secret: &str, now: Instant) -> bool {
        let since = self.sessions.get(&digest(secret));
        since.is_some_and(|since| now.duration_since(*since) < SESSION_LIFE)
    }

    /// Revokes all links and sessions.
    pub fn revoke_all(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_once_and_expires() {
        let (mut auth, now) = (Auth::default(), Instant::now());
        let link = auth.create_link(now);
        let session = auth.redeem(&link, now).unwrap();
        assert_eq!(auth.redeem(&link, now), None, "once");
        assert!(auth.is_valid_session(&session, now) && !auth.is_valid_session(&link, now));
        assert!(!auth.is_valid_session(&session, now + SESSION_LIFE));
        let late = auth.create_link(now);
        assert_eq!(auth.redeem(&late, now + LINK_LIFE), None);
        assert_eq!(auth.redeem("", now), None);
        auth.revoke_all();
        assert!(!auth.is_valid_session(&session, now));
    }

    #[test]
    fn the_oldest_link_is_evicted_at_the_limit() {
        let (mut auth, now) = (Auth::default(), Instant::now());
        let first = auth.create_link(now);
        for more in 1..=SECRETS_MAX as u64 {
            auth.create_link(now + Duration::from_millis(more));
        }
        assert_eq!(auth.links.len(), SECRETS_MAX);
        assert_eq!(auth.redeem(&first, now), None);
    }
}
