//! The cookie that keeps a client on one task. Every node derives the same names and values.

use std::net::IpAddr;

use http::HeaderMap;
use http::header::{COOKIE, HeaderValue, SET_COOKIE};
use sha2::{Digest as _, Sha256};

/// Stands for a task in a cookie.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Token(u64);

impl Token {
    pub fn of(task: IpAddr) -> Self {
        Self(digest(&task.to_string()))
    }
}

fn digest(text: &str) -> u64 {
    let digest = Sha256::digest(text);
    digest
        .iter()
        .take(8)
        .fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// The cookie of one service, which all its routes on a host name share.
pub struct Cookie {
    /// Its name, and "=".
    prefix: String,
}

impl Cookie {
    pub fn of(service: &str) -> Self {
        let prefix = format!("swarm_{:08x}=", digest(service) >> 32);
        Self { prefix }
    }

    pub fn read(&self, request: &HeaderMap) -> Option<Token> {
        let lines = request.get_all(COOKIE).iter();
        let mut pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let value = pairs.find_map(|it| it.trim_ascii().strip_prefix(self.prefix.as_bytes()))?;
        u64::from_str_radix(str::from_utf8(value).ok()?, 16)
            .ok()
            .map(Token)
    }

    /// The cookie grants nothing, so pages of other sites may send it too.
    pub fn write(&self, Token(token): Token, response: &mut HeaderMap) {
        let prefix = &self.prefix;
        let line = format!("{prefix}{token:016x}; Path=/; Secure; HttpOnly; SameSite=None");
        if let Ok(line) = HeaderValue::try_from(line) {
            response.append(SET_COOKIE, line);
        }
    }
}
