//! Text that is safe to print to a terminal. No I/O.

use std::fmt;
use std::ops::Deref;

use swarm_text::{escape, escape_keeping_layout};

/// Output in which control characters from untrusted data are escaped. [`super::print`] accepts
/// only this type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Text(String);

impl Text {
    /// Creates empty text.
    pub fn new() -> Self {
        Self::default()
    }

    /// Wraps multi-line text, such as a constant, JSON, YAML or file contents, keeping its line
    /// feeds and tabs. For user-supplied fields use [`Text::line`], which escapes those too.
    pub fn document(text: &str) -> Self {
        Self(escape_keeping_layout(text).into_owned())
    }

    /// Moves the cursor to the upper left corner and clears the screen.
    pub fn clear_screen() -> Self {
        Self("\u{1b}[H\u{1b}[J".to_owned())
    }

    /// Replaces the line `up` lines above the cursor, and moves the cursor back.
    pub fn overwrite(up: usize, line: &str) -> Self {
        let line = escape(line);
        Self(format!("\u{1b}[{up}A\u{1b}[2K\r{line}\u{1b}[{up}B\r"))
    }

    /// Appends exactly one line.
    pub fn line(&mut self, line: &str) {
        self.tabbed(&[line]);
    }

    /// Appends one line of fields separated by tabs.
    pub fn tabbed(&mut self, fields: &[&str]) {
        let fields: Vec<_> = fields.iter().map(|field| escape(field)).collect();
        self.0.push_str(&fields.join("\t"));
        self.0.push('\n');
    }

    /// Appends other text.
    pub fn append(&mut self, other: &Self) {
        self.0.push_str(other);
    }

    /// Joins texts with an empty line between them.
    pub fn paragraphs(texts: impl IntoIterator<Item = Self>) -> Self {
        let texts: Vec<String> = texts.into_iter().map(|text| text.0).collect();
        Self(texts.join("\n"))
    }
}

/// Each item becomes exactly one line.
impl<S: AsRef<str>> FromIterator<S> for Text {
    fn from_iter<I: IntoIterator<Item = S>>(lines: I) -> Self {
        let mut text = Self::new();
        for line in lines {
            text.line(line.as_ref());
        }
        text
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

#[cfg(test)]
impl<S: AsRef<str>> PartialEq<S> for Text {
    fn eq(&self, other: &S) -> bool {
        self.0 == other.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_field_adds_no_line_and_no_column() {
        let mut text = Text::from_iter(["a\nb"]);
        text.tabbed(&["c\td", "\u{1b}[2J"]);
        assert_eq!(text, "a\\nb\nc\\td\t\\u001b[2J\n");
    }

    #[test]
    fn json_keeps_its_values() {
        let value = json!({"k\u{9b}": "\\\u{7f}\n\u{1b}\u{202e}é"});
        for json in [format!("{value}"), format!("{value:#}")] {
            let text = Text::document(&json);
            assert!(!text.contains(['\u{7f}', '\u{9b}', '\u{202e}']), "{text}");
            assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), value);
        }
    }
}
