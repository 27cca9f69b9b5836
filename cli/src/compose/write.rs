//! Serialises a merged Compose model as YAML, for `swarm stack config`.

use std::fmt::Write as _;

use super::yaml::{Node, Value};

/// Serialises a document, with a trailing newline.
pub fn yaml(node: &Node) -> String {
    let mut text = String::new();
    value(&mut text, node, 0);
    text.trim_start().to_owned() + "\n"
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
            text.push_str(&scalar(given, *is_quoted));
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
                let _ = write!(text, "{}:", scalar(key, false));
                value(text, item, depth + 1);
            }
        }
    }
}

/// Formats a scalar, quoting it if a YAML parser could otherwise read it as a different value.
fn scalar(text: &str, is_quoted: bool) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./@".contains(&byte);
    let begins_well = text.starts_with(|c: char| c.is_ascii_alphanumeric() || "_./".contains(c));
    match !is_quoted && begins_well && text.bytes().all(plain) {
        true => text.to_owned(),
        // Quote as JSON, which is also valid YAML. Write "$" as "$$", so that the value survives
        // variable interpolation when this output is deployed.
        false => serde_json::Value::from(text.replace('$', "$$")).to_string(),
    }
}
