//! The cache of `Authorization` headers, by origin, scope and credentials.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::Url;
use reqwest::header::HeaderValue;
use swarm_proto::v1::RegistryAuth;
use tokio::time::Instant;

use crate::access::fingerprint;
use crate::timing::TOKEN_LIFETIME_MAX;

/// Maximum number of cached headers.
const TOKENS_MAX: usize = 256;

/// An `Authorization` header that is valid for a limited time.
#[derive(Debug)]
pub(super) struct Token {
    pub header: HeaderValue,
    expires: Instant,
}

impl Token {
    pub fn new(header: HeaderValue, lifetime: Duration) -> Self {
        // The margin keeps a token from expiring on its way to the registry.
        let usable = lifetime.min(TOKEN_LIFETIME_MAX) * 9 / 10;
        let expires = Instant::now() + usable;
        Self { header, expires }
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct TokenKey {
    origin: String,
    scope: String,
    /// A hash of the credentials; `None` for an anonymous token.
    credentials: Option<String>,
}

impl TokenKey {
    pub fn new(url: &Url, scope: String, auth: Option<&RegistryAuth>) -> Self {
        Self {
            origin: url.origin().ascii_serialization(),
            scope,
            credentials: auth.map(|auth| fingerprint("", auth)),
        }
    }

    pub fn has_credentials(&self) -> bool {
        self.credentials.is_some()
    }
}

#[derive(Debug, Default)]
pub(super) struct Tokens(Mutex<HashMap<TokenKey, Token>>);

impl Tokens {
    pub fn get(&self, key: &TokenKey) -> Option<HeaderValue> {
        let tokens = self.0.lock();
        let token = tokens.get(key).filter(|it| it.expires > Instant::now())?;
        Some(token.header.clone())
    }

    /// Stores a token, or forgets the one that a server has rejected.
    pub fn set(&self, key: TokenKey, token: Option<Token>) {
        let mut tokens = self.0.lock();
        let now = Instant::now();
        tokens.retain(|known, token| *known != key && token.expires > now);
        if tokens.len() >= TOKENS_MAX {
            tokens.clear();
        }
        tokens.extend(token.map(|token| (key, token)));
    }
}
