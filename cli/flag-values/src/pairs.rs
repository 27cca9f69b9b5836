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
    let value = super::environment::variable(text)?;
    Ok(value.map_or_else(|| text.to_owned(), |value| format!("{text}={value}")))
}

/// Reads the variables of an `--env-file`.
pub fn env_file(path: &str) -> Result<Vec<String>, String> {
    let text = super::text_file::secret_file(path)?;
    let mut previous = "";
    let variable = |(number, line)| {
        if continues_base64(std::mem::replace(&mut previous, line), line) {
            return Err(format!(
                "line {number} of {path} continues the value before it, but a value cannot span lines: encode it with `base64 -w 0`"
            ));
        }
        // The lines of a key would become the names of variables, which are not secret.
        if line.trim_end().ends_with("PRIVATE KEY-----") && !line.contains("-----END ") {
            return Err(format!(
                "line {number} of {path} begins a private key, but a value cannot span lines: use a secret"
            ));
        }
        let name = line
            .split_once('=')
            .map_or(line.trim_end(), |(name, _)| name);
        if name.contains(char::is_whitespace) {
            return Err(format!(
                "line {number} of {path} has white space in the variable's name: write NAME=value, without `export`, or begin a comment with #"
            ));
        }
        let line = if line.contains('=') { line } else { name };
        env(line).map_err(|why| format!("line {number} of {path}: {why}"))
    };
    swarm_text::numbered_lines(&text).map(variable).collect()
}

/// Whether `line` is the rest of a value that `base64` or `openssl base64` has wrapped.
fn continues_base64(previous: &str, line: &str) -> bool {
    let is_base64 = |text: &str| {
        text.chars()
            .all(|it| it.is_ascii_alphanumeric() || "+/".contains(it))
    };
    let start = previous
        .split_once('=')
        .map_or("", |(_, value)| value.trim_end());
    let rest = line.trim_end().trim_end_matches('=');
    let is_like_name = !rest.contains(char::is_lowercase) || !rest.contains(char::is_uppercase);
    let is_hex = start.chars().all(|it| it.is_ascii_hexdigit());
    matches!(start.len(), 64 | 76)
        && !is_hex
        && is_base64(start)
        && is_base64(rest)
        && !is_like_name
}
