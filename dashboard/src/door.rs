//! Who gets in: a link that logs in once, and the session that it begins. Pure but for the random numbers.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

/// Somebody has to open the link meanwhile.
const LINK_LIFE: Duration = Duration::from_secs(10 * 60);
/// A working day; then it takes another link.
const SESSION_LIFE: Duration = Duration::from_secs(12 * 3600);
/// Links and sessions at once; the oldest goes.
const MOST: usize = 1000;

/// What is kept of a secret: nobody learns it from this process's memory or from how long a comparison takes.
type Known = HashMap<[u8; 32], Instant>;

/// The secrets that open the page.
#[derive(Debug, Default)]
pub struct Door {
    links: Known,
    sessions: Known,
}

fn digest(secret: &str) -> [u8; 32] {
    Sha256::digest(secret.as_bytes()).into()
}

/// A name for a session that does not reveal its secret.
pub fn name_of(secret: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(secret))
}

fn add(known: &mut Known, now: Instant, life: Duration) -> String {
    known.retain(|_, since| now.duration_since(*since) < life);
    if known.len() >= MOST {
        let oldest = known.iter().min_by_key(|(_, since)| **since);
        if let Some(oldest) = oldest.map(|(digest, _)| *digest) {
            known.remove(&oldest);
        }
    }
    let secret = BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    known.insert(digest(&secret), now);
    secret
}

impl Door {
    /// A secret for one link.
    pub fn link(&mut self, now: Instant) -> String {
        add(&mut self.links, now, LINK_LIFE)
    }

    /// Takes the secret of a link, and gives that of a session; `None` if it was used, is too old, or never was one.
    pub fn enter(&mut self, secret: &str, now: Instant) -> Option<String> {
        let since = self.links.remove(&digest(secret))?;
        let valid = now.duration_since(since) < LINK_LIFE;
        valid.then(|| add(&mut self.sessions, now, SESSION_LIFE))
    }

    /// Whether this is the secret of a session.
    pub fn knows(&self, secret: &str, now: Instant) -> bool {
        let since = self.sessions.get(&digest(secret));
        since.is_some_and(|since| now.duration_since(*since) < SESSION_LIFE)
    }

    /// Nobody is in any more, and no link leads in.
    pub fn shut(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_opens_once_and_not_for_ever() {
        let (mut door, now) = (Door::default(), Instant::now());
        let link = door.link(now);
        let session = door.enter(&link, now).unwrap();
        assert_eq!(door.enter(&link, now), None, "once");
        assert!(door.knows(&session, now) && !door.knows(&link, now));
        assert!(!door.knows(&session, now + SESSION_LIFE));
        let late = door.link(now);
        assert_eq!(door.enter(&late, now + LINK_LIFE), None);
        assert_eq!(door.enter("", now), None);
        door.shut();
        assert!(!door.knows(&session, now));
    }

    #[test]
    fn there_are_never_too_many() {
        let (mut door, now) = (Door::default(), Instant::now());
        let first = door.link(now);
        for more in 1..=MOST as u64 {
            door.link(now + Duration::from_millis(more));
        }
        assert_eq!(door.links.len(), MOST);
        assert_eq!(door.enter(&first, now), None);
    }
}
