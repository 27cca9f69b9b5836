//! The JSON form of a log entry. No I/O.

use serde_json::{Value, json};

/// Describes one entry. A line that was too long for one entry continues in the next, and all its
/// entries but the last are marked as partial.
pub fn entry(time: &str, stderr: bool, data: &[u8]) -> Value {
    let line = data.strip_suffix(b"\n");
    let text = line.map_or(data, |line| line.strip_suffix(b"\r").unwrap_or(line));
    json!({
        "Time": time,
        "Stream": if stderr { "stderr" } else { "stdout" },
        "Message": String::from_utf8_lossy(text),
        "Partial": line.is_none(),
    })
}

/// Splits off the first word of an entry, in which the Docker API sends its timestamp or details.
pub fn first_word(entry: &[u8]) -> (String, &[u8]) {
    let mut parts = entry.splitn(2, |byte| *byte == b' ');
    let word = String::from_utf8_lossy(parts.next().unwrap_or_default());
    (word.into_owned(), parts.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_no_line_ending_and_is_valid_unicode() {
        let (time, data) = first_word(b"12:00 a b\xff\r\n");
        assert_eq!(
            entry(&time, true, data),
            json!({"Time": "12:00", "Stream": "stderr", "Message": "a b\u{fffd}", "Partial": false})
        );
        assert_eq!(entry("", false, b"prompt")["Partial"], true);
    }
}
