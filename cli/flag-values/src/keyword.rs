//! Parses flags whose value is one of several keywords.

use swarm_proto::keyword::Keyword;

/// Parses a keyword of `T`. `what` names the value in the error, which lists the valid keywords.
pub fn keyword<T: Keyword>(what: &str, text: &str) -> Result<T, String> {
    one_of(what, text, T::WORDS)
}

/// Like [`keyword`], with an explicit list of keywords.
pub fn one_of<T: Copy>(what: &str, text: &str, words: &[(&str, T)]) -> Result<T, String> {
    if let Some((_, value)) = words.iter().find(|(word, _)| *word == text) {
        return Ok(*value);
    }
    Err(format!(
        "invalid {what} {text:?}: must be {}",
        choices(words)
    ))
}

/// Lists keywords for an error message: `"a", "b" or "c"`.
pub(super) fn choices<T>(words: &[(&str, T)]) -> String {
    let quoted: Vec<String> = words.iter().map(|(word, _)| format!("{word:?}")).collect();
    match quoted.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} or {last}", rest.join(", ")),
        _ => quoted.concat(),
    }
}
