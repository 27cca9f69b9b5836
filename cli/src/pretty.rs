//! Formats the output of `inspect --pretty` as tab-separated labels and values. No I/O.

use std::collections::BTreeMap;

use crate::output::Text;

/// A builder for `--pretty` output.
#[derive(Debug, Default)]
pub struct Pretty(Text);

impl Pretty {
    /// Creates an empty builder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends `Label:<TAB>value`.
    pub fn put(&mut self, label: &str, value: &str) {
        self.field(&format!("{label}:"), label.len() < 7, value);
    }

    /// Appends a section heading.
    pub fn head(&mut self, label: &str) {
        self.line(&format!("{label}:"));
    }

    /// Appends an indented field. A leading tab in `label` indents it one level further.
    pub fn indented(&mut self, label: &str, value: &str) {
        let is_short = label.trim_start().len() < 6;
        let label = match label.strip_prefix('\t') {
            Some(label) => format!("  {label}:"),
            None => format!(" {label}:"),
        };
        self.field(&label, is_short, value);
    }

    fn field(&mut self, label: &str, is_short: bool, value: &str) {
        if is_short {
            self.tabbed(&[label, "", value])
        } else {
            self.tabbed(&[label, value])
        }
    }

    /// Appends an indented field, unless its value is empty.
    pub fn indented_some(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.indented(label, value);
        }
    }

    /// Appends a section of labels, unless there are none.
    pub fn labels(&mut self, label: &str, labels: &BTreeMap<String, String>) {
        if labels.is_empty() {
            return;
        }
        self.head(label);
        for (key, value) in labels {
            self.line(&format!(" - {key}={value}"));
        }
    }

    /// Appends one line.
    pub fn line(&mut self, line: &str) {
        self.0.line(line);
    }

    /// Appends one line of fields separated by tabs.
    pub fn tabbed(&mut self, fields: &[&str]) {
        self.0.tabbed(fields);
    }

    /// Returns the finished text.
    pub fn done(self) -> Text {
        self.0
    }
}
