//! Join tokens: `SWMTKN-1-<root CA digest>-<secret>`, with 50 and 25 base-36 characters.
//!
//! The digest lets a joining node verify the cluster's root CA before it sends the secret.

use std::fmt;
use std::str::FromStr;

use subtle::ConstantTimeEq as _;
use swarm_proto::id;
use swarm_proto::v1::{JoinTokens, NodeRole};

use crate::ca::RootDigest;

const PREFIX: &str = "SWMTKN-1-";
/// Length of the root digest in a token, in characters.
const DIGEST_LEN: usize = 50;

/// A well-formed join token.
#[derive(Clone)]
pub struct JoinToken {
    text: String,
}

/// An error in parsing a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The prefix or the version is wrong.
    #[error("invalid join token: it must start with \"SWMTKN-1-\"")]
    Prefix,
    /// The token does not have two parts of the right length.
    #[error(
        "invalid join token: expected 50 characters, a dash and 25 characters after \"SWMTKN-1-\"; check that the token was copied in full"
    )]
    Shape,
    /// A character that is not a lower-case letter or a digit.
    #[error(
        "invalid join token: it has a character that is not a lower-case letter or a digit; copy it again without spaces and quotes"
    )]
    Character,
}

impl JoinToken {
    /// Generates a token with a random secret for the cluster of `root`.
    #[must_use]
    pub fn generate(root: &RootDigest) -> Self {
        Self {
            text: format!("{PREFIX}{}-{}", root.base36(), id::encode(rand::random())),
        }
    }

    /// Returns the full token, including its secret.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether the token belongs to the cluster of `root`.
    #[must_use]
    pub fn matches_root(&self, root: &RootDigest) -> bool {
        self.digest() == root.base36()
    }

    /// Returns the root digest in the token, in base 36.
    #[must_use]
    pub fn digest(&self) -> &str {
        &self.text[PREFIX.len()..PREFIX.len() + DIGEST_LEN]
    }
}

/// Compares two tokens in constant time. An empty token matches nothing.
#[must_use]
pub fn same_token(a: &str, b: &str) -> bool {
    !a.is_empty() && bool::from(a.as_bytes().ct_eq(b.as_bytes()))
}

/// Returns the role that the token grants, or `None` if it is not a token of this cluster.
#[must_use]
pub fn role_of(token: &str, tokens: &JoinTokens) -> Option<NodeRole> {
    // Always compare with both tokens, so that timing reveals nothing.
    let worker = same_token(token, &tokens.worker);
    let manager = same_token(token, &tokens.manager);
    match (worker, manager) {
        (true, _) => Some(NodeRole::Worker),
        (_, true) => Some(NodeRole::Manager),
        _ => None,
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let rest = text.strip_prefix(PREFIX).ok_or(TokenError::Prefix)?;
        let (digest, secret) = rest.split_once('-').ok_or(TokenError::Shape)?;
        if digest
            .chars()
            .chain(secret.chars())
            .any(|c| !c.is_ascii_digit() && !c.is_ascii_lowercase())
        {
            return Err(TokenError::Character);
        }
        if digest.len() != DIGEST_LEN || secret.len() != id::ID_LEN {
            return Err(TokenError::Shape);
        }
        Ok(Self {
            text: text.to_owned(),
        })
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-…", self.digest())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn digest() -> RootDigest {
        RootDigest::of_der(b"some certificate")
    }

    #[test]
    fn a_token_is_read_back_as_it_was_made() {
        let token = JoinToken::generate(&digest());
        assert_eq!(token.as_str().len(), 9 + 50 + 1 + 25);
        let read: JoinToken = token.as_str().parse().unwrap();
        assert_eq!(read.as_str(), token.as_str());
        assert!(read.matches_root(&digest()));
        assert!(!read.matches_root(&RootDigest::of_der(b"another")));
    }

    #[test]
    fn each_kind_of_invalid_token_has_its_own_error() {
        let good = JoinToken::generate(&digest()).as_str().to_owned();
        assert_eq!("x".parse::<JoinToken>().unwrap_err(), TokenError::Prefix);
        assert_eq!(
            good[..80].parse::<JoinToken>().unwrap_err(),
            TokenError::Shape
        );
        assert_eq!(
            good.replacen(|c: char| c.is_ascii_lowercase(), "Ä", 1)
                .parse::<JoinToken>()
                .unwrap_err(),
            TokenError::Character
        );
    }

    #[test]
    fn a_token_s_secret_is_not_in_its_debug_form() {
        let token = JoinToken::generate(&digest());
        let secret = token.as_str().rsplit('-').next().unwrap().to_owned();
        assert!(!format!("{token:?}").contains(&secret));
    }

    #[test]
    fn an_empty_token_equals_nothing() {
        assert!(!same_token("", ""));
        assert!(!same_token("a", "b"));
        assert!(same_token("a", "a"));
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in ".{0,120}") {
            let _ = text.parse::<JoinToken>();
            let _ = format!("SWMTKN-1-{text}").parse::<JoinToken>();
        }
    }
}
