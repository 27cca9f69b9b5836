//! `inspect --pretty`: a label, tabs, a value. Pure.

use std::collections::BTreeMap;

use crate::output::Text;

/// Text that grows line by line.
#[derive(Debug, Default)]
pub struct Pretty(Text);

impl Pretty {
    /// Empty.
    pub fn new() -> Self {
        Self::default()
    }

    /// `Label:<TAB>value`
    pub fn put(&mut self, label: &str, value: &str) {
        self.field(&format!("{label}:"), label.len() < 7, value);
    }

    /// A label that lines below belong to.
    pub fn head(&mut self, label: &str) {
        self.line(&format!("{label}:"));
    }

    /// A line below a head.
    pub fn indented(&mut self, label: &str, value: &str) {
        let is_short = label.trim_start().len() < 6;
        let label = match label.strip_prefix('\t') {
            Some(label) => format!("  {label}:"),
            None => format!(" {label}:"),
        };
        self.field(&label, is_short, value);
    }

    fn field(&mut self, label: &str, is_short: bool, value: &str) {
        match is_short {
            true => self.tabbed(&[label, "", value]),
            false => self.tabbed(&[label, value]),
        }
    }

    /// A line below a head, unless it has no value.
    pub fn indented_some(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.indented(label, value);
        }
    }

    /// Labels, unless there are none.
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

    /// The whole.
    pub fn done(self) -> Text {
        self.0
    }
}
