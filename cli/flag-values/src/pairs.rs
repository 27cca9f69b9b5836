//! Parses labels, environment variables and the files that list them. Errors quote no value,
//! because it may be a password.

use std::collections::BTreeMap;

/// Parses "key=value" or "key".
pub fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        return Err("invalid argument: the key is empty; expected key=value".to_owned());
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
        return Err(
            "invalid environment variable: the name is empty; expected NAME=value".to_owned(),
        );
    }
    if text.contains('=') {
        return Ok(text.to_owned());
    }
    Ok(std::env::var(text).map_or_else(|_| text.to_owned(), |value| format!("{text}={value}")))
}

/// Reads the variables of an `--env-file`.
pub fn env_file(path: &str) -> Result<Vec<String>, String> {
    let text = super::text_file::secret_file(path)?;
    let variable = |(number, line): (usize, &str)| {
        // The lines of a key would become the names of variables, which are not secret.
        if line.trim_end().ends_with("PRIVATE KEY-----") && !line.contains("-----END ") {
            return Err(format!(
                "line {number} of {path} begins a private key, but a value cannot span lines: use a secret"
            ));
        }
        env(line).map_err(|why| format!("line {number} of {path}: {why}"))
    };
    swarm_text::numbered_lines(&text).map(variable).collect()
}
