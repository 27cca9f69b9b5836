//! Proofs that a manager has made a statement, which a node stores and later presents to a manager.

use ring::hmac;

fn key(secret: &[u8], purpose: &str) -> hmac::Key {
    let derived = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, secret),
        purpose.as_bytes(),
    );
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}

/// Returns the proof of `statement`. It is valid only for the same `secret` and `purpose`.
#[must_use]
pub fn sign(secret: &[u8], purpose: &str, statement: &[u8]) -> Vec<u8> {
    hmac::sign(&key(secret, purpose), statement)
        .as_ref()
        .to_vec()
}

/// Whether [`sign`] has returned `proof` for these arguments.
#[must_use]
pub fn verify(secret: &[u8], purpose: &str, statement: &[u8], proof: &[u8]) -> bool {
    hmac::verify(&key(secret, purpose), statement, proof).is_ok()
}
