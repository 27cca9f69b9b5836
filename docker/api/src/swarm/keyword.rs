//! Parses the enum values in requests.

use swarm_proto::keyword::Keyword;

use crate::common::ConvertError;

/// Parses the request field `what`. An empty string selects the default value.
pub(super) fn parse<T: Keyword + Default>(what: &str, word: &str) -> Result<T, ConvertError> {
    match word {
        "" => Ok(T::default()),
        _ => T::from_word(word).ok_or_else(|| invalid(what, word)),
    }
}

/// Parses the request field `what`, which has no default and is case-insensitive.
pub(super) fn required<T: Keyword>(what: &str, word: &str) -> Result<T, ConvertError> {
    T::from_word(&word.to_ascii_lowercase()).ok_or_else(|| invalid(what, word))
}

fn invalid(what: &str, word: &str) -> ConvertError {
    ConvertError::Invalid(format!("invalid {what}: {word:?}"))
}
