//! Words JSON syntax errors as dockerd does. Pure.

/// Returns Docker's message for a request body that `serde_json` could not parse.
pub fn message(body: &[u8], error: &serde_json::Error) -> String {
    if error.is_eof() {
        return "invalid JSON: unexpected EOF".to_owned();
    }
    let text = error.to_string();
    let mut lines = body.split(|byte| *byte == b'\n');
    let line = lines.nth(error.line().saturating_sub(1));
    let found = line.and_then(|line| line.get(error.column().checked_sub(1)?));
    let reason = text.split(" at line ").next().unwrap_or_default();
    let place = match (reason, found) {
        ("trailing characters", _) => return "unexpected content after JSON".to_owned(),
        ("key must be a string", _) | ("trailing comma", Some(b'}')) => {
            "looking for beginning of object key string"
        }
        ("expected value" | "trailing comma", _) => "looking for beginning of value",
        ("expected `:`", _) => "after object key",
        ("expected `,` or `}`", _) => "after object key:value pair",
        ("expected `,` or `]`", _) => "after array element",
        _ => "",
    };
    match found.filter(|_| !place.is_empty()) {
        Some(byte) => format!(
            "invalid JSON: invalid character {:?} {place}",
            char::from(*byte)
        ),
        None => format!("invalid JSON: {text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_errors_have_dockers_words() {
        for (body, expected) in [
            (
                "{invalid",
                "character 'i' looking for beginning of object key string",
            ),
            (
                "{\n\"a\":x}",
                "character 'x' looking for beginning of value",
            ),
            ("{\"a\" 1}", "character '1' after object key"),
            ("[1 2]", "character '2' after array element"),
            ("{} more", "unexpected content after JSON"),
            ("{", "unexpected EOF"),
            ("1.x", "invalid number at line 1 column 3"),
        ] {
            let error = serde_json::from_str::<serde_json::Value>(body).unwrap_err();
            let message = message(body.as_bytes(), &error);
            assert!(message.ends_with(expected), "{body}: {message}");
        }
    }
}
