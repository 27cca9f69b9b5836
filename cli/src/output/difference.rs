//! Describes, in readable form, how two objects in the Docker API's JSON format differ. No I/O.

use std::time::Duration;

use serde_json::Value;

use super::human::show_duration;
use crate::tasks::shown_image;

/// Maximum length of an "old → new" text, in characters. For a longer one, only the name of the
/// changed field is shown.
const CHANGE_MAX: usize = 80;
/// Fields that hold durations in nanoseconds.
const TIMES: [&str; 8] = [
    "Delay",
    "Interval",
    "Monitor",
    "StartInterval",
    "StartPeriod",
    "StopGracePeriod",
    "Timeout",
    "Window",
];

/// Appends each differing field to `found`, with its old and new values if they are short.
pub fn differences(old: &Value, new: &Value, name: &str, found: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(before), Value::Object(after)) => {
            let keys = before
                .keys()
                .chain(after.keys().filter(|key| !before.contains_key(*key)));
            for key in keys {
                let at = |map: &serde_json::Map<String, Value>| map.get(key).cloned();
                let (old, new) = (at(before), at(after));
                differences(
                    &old.unwrap_or_default(),
                    &new.unwrap_or_default(),
                    key,
                    found,
                );
            }
        }
        _ if old == new => {}
        _ => {
            let change =
                change(name, old, new).filter(|change| change.chars().count() <= CHANGE_MAX);
            let change =
                change.map_or_else(|| name.to_owned(), |change| format!("{name} {change}"));
            if !found.contains(&change) {
                found.push(change);
            }
        }
    }
}

/// Formats "old → new", or a list's removed and added items. `None` if the values cannot be shown.
fn change(name: &str, old: &Value, new: &Value) -> Option<String> {
    let text = |value: &Value| match value {
        Value::String(image) if name == "Image" => Some(shown_image(image, false)),
        Value::String(text) => Some(text.clone()),
        Value::Bool(on) => Some(on.to_string()),
        Value::Null => Some("none".to_owned()),
        Value::Number(time) if TIMES.contains(&name) => {
            Some(show_duration(Duration::from_nanos(time.as_u64()?)))
        }
        Value::Number(number) if !name.ends_with("Bytes") => Some(number.to_string()),
        _ => None,
    };
    let list = |value: &Value| match value {
        Value::Array(list) => list.iter().map(text).collect(),
        Value::Null => Some(Vec::new()),
        _ => None,
    };
    if let (Some(old), Some(new)) = (text(old), text(new)) {
        // Images are shown without their digest, so the texts can be equal although the values
        // differ.
        return (old != new).then(|| format!("{old} → {new}"));
    }
    let (old, new): (Vec<String>, Vec<String>) = (list(old)?, list(new)?);
    let lost = old.iter().filter(|item| !new.contains(item));
    let gained = new.iter().filter(|item| !old.contains(item));
    let parts: Vec<String> = (lost.map(|item| format!("-{item}")))
        .chain(gained.map(|item| format!("+{item}")))
        .collect();
    Some(parts.join(" ")).filter(|change| !change.is_empty())
}
