//! Parses labels, environment variables and the files that list them.

use std::collections::BTreeMap;

/// Parses "key=value" or "key".
pub fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        return Err(format!("invalid argument {text:?}: the key is empty"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses the values of a repeated "key=value" flag. The last value of a key wins.
pub fn key_values(texts: &[String]) -> Result<BTreeMap<String, String>, String> {
    texts.iter().map(|text| key_value(text)).collect()
}

/// Parses an environment variable. A bare name takes its value from the local environment, if set.
pub fn env(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('=') {
        return Err(format!("invalid environment variable: {text}"));
    }
    if text.contains('=') {
        return Ok(text.to_owned());
    }
    Ok(std::env::var(text).map_or_else(|_| text.to_owned(), |value| format!("{text}={value}")))
}

/// Reads the variables of an `--env-file`.
pub fn env_file(path: &str) -> Result<Vec<String>, String> {
    let text = super::text_file::text_file(path)?;
    swarm_text::lines(&text).map(env).collect()
}
