//! Serialises a merged Compose model as YAML or JSON, for `swarm stack config`.

use std::fmt::Write as _;

use super::context::PROJECT_NAME;
use super::yaml::{Node, Value, scalar};

/// Stands for the stack's name, which is unknown until deployment. No valid value contains it.
pub const STACK_PLACEHOLDER: &str = "\0stack\0";

/// The length from which YAML needs a "?" before a key.
const IMPLICIT_KEY_MAX: usize = 1024;

/// Serialises a document, with a trailing newline.
pub fn yaml(node: &Node) -> String {
    let mut text = String::new();
    value(&mut text, node, 0);
    text.trim_start().to_owned() + "\n"
}

/// Converts a document to JSON.
pub fn json(node: &Node) -> serde_json::Value {
    match &node.value {
        Value::Null | Value::Invalid => serde_json::Value::Null,
        Value::Text { text, is_quoted } => {
            let typed = scalar::canonical(text).filter(|_| !is_quoted);
            let typed = typed.and_then(|text| serde_json::from_str(&text).ok());
            typed.unwrap_or_else(|| escaped(text).into())
        }
        Value::List(items) => items.iter().map(json).collect(),
        Value::Map(map) => map
            .iter()
            .map(|(key, item)| (key.to_string(), json(item)))
            .collect(),
    }
}

/// Writes "$" as "$$", so that the value survives interpolation when it is deployed.
fn escaped(text: &str) -> String {
    let text = text.replace('$', "$$");
    text.replace(STACK_PLACEHOLDER, &format!("${{{PROJECT_NAME}}}"))
}

/// Appends the value that follows a map key or a list item's "-".
fn value(text: &mut String, node: &Node, depth: usize) {
    let indent = |text: &mut String| {
        text.push('\n');
        (0..depth).for_each(|_| text.push_str("  "));
    };
    match &node.value {
        Value::Null | Value::Invalid => text.push_str(" null"),
        Value::Text {
            text: given,
            is_quoted,
        } => {
            text.push(' ');
            text.push_str(&format_scalar(&escaped(given), *is_quoted));
        }
        Value::List(items) if items.is_empty() => text.push_str(" []"),
        Value::Map(map) if map.is_empty() => text.push_str(" {}"),
        Value::List(items) => {
            for item in items {
                indent(text);
                text.push('-');
                value(text, item, depth + 1);
            }
        }
        Value::Map(map) => {
            for (key, item) in map {
                indent(text);
                let is_typed = key.eq_ignore_ascii_case("null") || scalar::canonical(key).is_some();
                let key = format_scalar(key, is_typed);
                if key.len() < IMPLICIT_KEY_MAX {
                    text.push_str(&key);
                } else {
                    let _ = write!(text, "? {key}");
                    indent(text);
                }
                text.push(':');
                value(text, item, depth + 1);
            }
        }
    }
}

/// Formats a scalar, quoting it if a YAML parser could otherwise read it as a different value.
fn format_scalar(text: &str, is_quoted: bool) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./@".contains(&byte);
    let digits = text.strip_prefix('-').unwrap_or(text);
    let begins_well = digits.starts_with(|c: char| c.is_ascii_alphanumeric() || "_./".contains(c));
    if !is_quoted && begins_well && text.bytes().all(plain) {
        return text.to_owned();
    }
    // A JSON string is valid YAML once the characters that only JSON allows are escaped.
    let json = serde_json::Value::from(text).to_string();
    let quoted = swarm_text::escape(&json).replace('\u{fffe}', "\\ufffe");
    quoted.replace('\u{ffff}', "\\uffff")
}
