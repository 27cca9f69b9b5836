//! Computes and parses digests.

use std::io::{self, Read, Write};

use ring::digest::{Context, SHA256};

/// A digest that is being computed. Unlike sha2, ring uses vector instructions on processors that
/// have none for SHA-256.
#[derive(Clone)]
pub struct Hasher(Context);

impl Default for Hasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Hasher {
    /// Adds data.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the "sha256:…" digest of the data so far.
    pub fn digest(&self) -> String {
        format!("sha256:{}", hex::encode(self.0.clone().finish()))
    }
}

/// A writer that computes the digest and size of what passes through it.
pub struct Digester<W> {
    inner: W,
    hash: Hasher,
    size: u64,
}

impl<W: Write> Digester<W> {
    /// Wraps `inner`.
    pub fn new(inner: W) -> Self {
        Self {
            inner,
            hash: Hasher::default(),
            size: 0,
        }
    }

    /// Returns the digest and the size in bytes. Does not flush the inner writer.
    pub fn finish(self) -> (String, u64) {
        (self.hash.digest(), self.size)
    }
}

impl<W: Write> Write for Digester<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.inner.write(bytes)?;
        self.hash.update(&bytes[..length]);
        self.size += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Copies `from` to `to`, and returns the digest and size of the data. Fails if the data exceeds
/// `max_bytes`.
pub fn copy(from: impl Read, to: impl Write, max_bytes: u64) -> io::Result<(String, u64)> {
    let mut from = io::BufReader::with_capacity(128 << 10, from.take(max_bytes.saturating_add(1)));
    let mut to = Digester::new(to);
    if io::copy(&mut from, &mut to)? > max_bytes {
        Err(io::Error::other("the archive is too large"))
    } else {
        Ok(to.finish())
    }
}

/// Returns the hex part of a "sha256:…" digest, or `None` if the digest is malformed.
pub fn parse_digest(digest: &str) -> Option<&str> {
    let hex = digest.strip_prefix("sha256:")?;
    let plain = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    (hex.len() == 64 && hex.bytes().all(plain)).then_some(hex)
}

/// Returns the "sha256:…" digest of `bytes`.
pub fn digest_of(bytes: &[u8]) -> String {
    let mut hash = Hasher::default();
    hash.update(bytes);
    hash.digest()
}
