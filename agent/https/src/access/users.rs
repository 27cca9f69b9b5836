//! Checks the credentials of basic authentication (RFC 7617).

use std::collections::{BTreeMap, HashMap};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use super::apr1;
use crate::limits::CREDENTIALS_MAX;

/// The users of one secret.
pub struct Users {
    hashes: BTreeMap<String, String>,
    /// A fast digest of each user's last correct password. A browser sends it with every request.
    verified: Mutex<HashMap<String, [u8; 32]>>,
}

impl Users {
    pub fn new(hashes: &BTreeMap<String, String>) -> Self {
        Self {
            hashes: hashes.clone(),
            verified: Mutex::default(),
        }
    }

    pub fn has(&self, hashes: &BTreeMap<String, String>) -> bool {
        self.hashes == *hashes
    }

    /// Returns the name of the request's user, if its password is right. Hashing waits for `turn`.
    pub async fn log_in(
        &self,
        headers: &HeaderMap,
        turn: impl Future<Output = Option<impl Send + 'static>>,
    ) -> Option<String> {
        let (name, password) = credentials(headers)?;
        // An unknown name takes as long as a wrong password.
        let own = self.hashes.get(&name);
        let hash = own.or(self.hashes.values().next())?.clone();
        let digest = Sha256::new_with_prefix(&hash).chain_update(&password);
        let digest: [u8; 32] = digest.finalize().into();
        let is_verified = || {
            let known = self.verified.lock().get(&name).copied();
            known.is_some_and(|it| it.ct_eq(&digest).into())
        };
        if is_verified() {
            return Some(name);
        }
        let permit = turn.await?;
        // The first requests of a page arrive together.
        if is_verified() {
            return Some(name);
        }
        let hashed = tokio::task::spawn_blocking(move || (matches(&password, &hash), permit));
        let (is_right, _permit) = hashed.await.ok()?;
        (is_right && own.is_some()).then(|| {
            self.verified.lock().insert(name.clone(), digest);
            name
        })
    }
}

fn matches(password: &[u8], hash: &str) -> bool {
    match apr1::hash_like(password, hash) {
        Some(found) => found.as_bytes().ct_eq(hash.as_bytes()).into(),
        None => bcrypt::verify(password, hash).unwrap_or(false),
    }
}

fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = STANDARD.decode(encoded.trim_start()).ok()?;
    if !scheme.eq_ignore_ascii_case("basic") || decoded.len() > CREDENTIALS_MAX {
        return None;
    }
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    let name = String::from_utf8(parts.next()?.to_vec()).ok()?;
    Some((name, parts.next()?.to_vec()))
}
