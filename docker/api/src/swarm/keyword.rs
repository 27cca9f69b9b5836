//! Parses the enum values in requests.

use swarm_proto::keyword::Keyword;

use crate::common::ConvertError;

/// Parses `word` as an enum value; an empty string selects the default. `what` names the request
/// field in the error.
pub(super) fn parse<T: Keyword + Default>(what: &str, word: &str) -> Result<T, ConvertError> {
    match word {
        "" => Ok(T::default()),
        _ => T::from_word(word).ok_or_else(|| invalid(what, word)),
    }
}

/// Parses `word` as an enum value that has no default, ignoring case. `what` names the request
/// field in the error.
pub(super) fn required<T: Keyword>(what: &str, word: &str) -> Result<T, ConvertError> {
    T::from_word(&word.to_ascii_lowercase()).ok_or_else(|| invalid(what, word))
}

fn invalid(what: &str, word: &str) -> ConvertError {
    ConvertError::Invalid(format!("invalid {what}: {word:?}"))
}
