//! Escapes control characters, so that user-supplied text cannot inject terminal escape sequences
//! or fake output lines.
//!
//! Uses JSON escapes (`\n`, `\u001b`) and leaves backslashes unchanged. Escaping is therefore
//! idempotent, and escaping a serialised JSON document does not change its values.

use std::borrow::Cow;
use std::io::{self, Write};

use crate::secrets::mask;

/// Whether a character can move the cursor, start an escape sequence, or reorder the text around
/// it.
#[must_use]
pub fn is_control(c: char) -> bool {
    // C0, DEL and C1; line and paragraph separators; bidi embeddings, overrides and isolates.
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes every control character. The result is a single line without tabs.
#[must_use]
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_where(text, is_control)
}

/// Escapes every control character except line feeds and tabs.
#[must_use]
pub fn escape_keeping_layout(text: &str) -> Cow<'_, str> {
    escape_where(text, |c| is_control(c) && c != '\n' && c != '\t')
}

fn escape_where(text: &str, escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.chars().any(&escaped) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        match c {
            _ if !escaped(c) => out.push(c),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            _ => out.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    Cow::Owned(out)
}

/// A log destination that keeps each record on one line, and masks secrets in it. Expects one
/// `write` per record, as `tracing-subscriber` does.
#[derive(Debug)]
pub struct LogWriter<W>(pub W);

impl<W: Write> Write for LogWriter<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record);
        let masked = mask(text.strip_suffix('\n').unwrap_or(&text));
        let line = escape(&masked);
        self.0.write_all(format!("{line}\n").as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let text = "a\u{1b}[2J\u{7}\r\n\t\0\u{7f}\u{85}\u{9b}\u{2028}\u{202e}\u{2066}z";
        let escaped = r"a\u001b[2J\u0007\r\n\t\u0000\u007f\u0085\u009b\u2028\u202e\u2066z";
        assert_eq!(escape(text), escaped);
        assert_eq!(escape(escaped), escaped);
        assert_eq!(escape_keeping_layout("a\tb\r\n"), "a\tb\\r\n");
    }

    #[test]
    fn ordinary_unicode_is_unchanged() {
        let text = "Grüße 日本語 שלום\u{200f} e\u{301} 👩\u{200d}💻 C:\\dir \"q\"\u{a0}→";
        assert_eq!(escape(text), text);
    }

    #[test]
    fn a_log_record_has_no_password() {
        let mut log = LogWriter(Vec::new());
        log.write_all(b"WARN url=http://me:sesame@h\n").unwrap();
        assert_eq!(log.0, b"WARN url=http://********@h\n");
    }

    #[test]
    fn a_log_record_is_one_line() {
        let mut log = LogWriter(Vec::new());
        log.write_all(b"WARN error=a\nINFO forged\x1b[2J\n")
            .unwrap();
        assert_eq!(log.0, b"WARN error=a\\nINFO forged\\u001b[2J\n");
    }
}
