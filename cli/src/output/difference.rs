//! Compares the JSON that `inspect` prints for two objects, and names fields as that JSON does. No I/O.
//!
//! Users get the changes of a service's spec from [`swarm_proto::difference`], because its JSON lacks
//! settings. Scripts rely on the names and forms here.

use std::time::Duration;

use serde_json::{Map, Value};

use super::human::{show_duration, show_size};
use crate::tasks::shown_image;

/// Maximum length of an "old → new" text in a summary, in characters.
const SUMMARY_MAX: usize = 80;
/// Fields that hold durations in nanoseconds.
const TIMES: [&str; 13] = [
    "After",
    "Delay",
    "DownDelay",
    "Every",
    "HeartbeatPeriod",
    "Interval",
    "Monitor",
    "NodeCertExpiry",
    "StartInterval",
    "StartPeriod",
    "StopGracePeriod",
    "Timeout",
    "Window",
];
/// Objects whose fields are clear without the object's name.
const WRAPPERS: [&str; 6] = [
    "ContainerSpec",
    "Mode",
    "Replicated",
    "Spec",
    "Task",
    "TaskTemplate",
];

/// A field that differs between two objects.
#[derive(Debug)]
pub struct FieldChange {
    /// The field's name, with those of the objects around it: "RestartPolicy.Delay".
    pub field: String,
    pub old: Value,
    pub new: Value,
    /// "old → new", or a list's removed and added items.
    change: String,
}

impl FieldChange {
    /// Returns the field's name and its change.
    pub fn line(&self) -> String {
        format!("{} {}", self.field, self.change)
    }

    /// Returns the field's name and, unless it is long, its change. Scripts rely on this form.
    pub fn summary(&self) -> String {
        if self.change.chars().count() <= SUMMARY_MAX {
            self.line()
        } else {
            self.field.clone()
        }
    }
}

/// Lists the fields that differ between two objects.
pub fn differences(old: &Value, new: &Value) -> Vec<FieldChange> {
    let mut found = Vec::new();
    compare(old, new, &mut Vec::new(), &mut found);
    found
}

fn compare<'a>(
    old: &'a Value,
    new: &'a Value,
    path: &mut Vec<&'a str>,
    found: &mut Vec<FieldChange>,
) {
    if old == new {
        return;
    }
    // An absent object has no fields, so each field of the other version is listed.
    if [old, new]
        .iter()
        .all(|value| value.is_object() || value.is_null())
    {
        let keys = |value: &'a Value| value.as_object().into_iter().flat_map(Map::keys);
        for key in keys(old).chain(keys(new).filter(|key| old.get(key).is_none())) {
            path.push(key);
            compare(&old[key], &new[key], path, found);
            path.pop();
        }
        return;
    }
    let Some((name, parents)) = path.split_last() else {
        return;
    };
    let Some(change) = change(name, old, new) else {
        return;
    };
    let parents = parents.iter().filter(|parent| !WRAPPERS.contains(parent));
    found.push(FieldChange {
        field: Vec::from_iter(parents.chain([name]).copied()).join("."),
        old: old.clone(),
        new: new.clone(),
        change,
    });
}

/// Formats "old → new", or a list's removed and added items. `None` if the field only went from
/// absent to empty or back.
fn change(name: &str, old: &Value, new: &Value) -> Option<String> {
    // Zero is a value of its own for these; for the others it means "not set".
    let is_unset = |value: &Value| {
        is_empty(value) || (*value == 0 && name != "Replicas" && !TIMES.contains(&name))
    };
    if is_unset(old) && is_unset(new) {
        return None;
    }
    let items = |list: &Value, lacks: &Value, sign: char| -> Vec<String> {
        let is_missing =
            |item: &&Value| !lacks.as_array().is_some_and(|other| other.contains(item));
        let missing = list.as_array().into_iter().flatten().filter(is_missing);
        missing
            .map(|item| format!("{sign}{}", text(name, item)))
            .collect()
    };
    let parts = [items(old, new, '-'), items(new, old, '+')].concat();
    if !parts.is_empty() {
        return Some(parts.join(" "));
    }
    let (before, after) = (text(name, old), text(name, new));
    // Short forms can be equal, such as those of an image with a new digest.
    Some(if before == after {
        format!("{old} → {new}")
    } else {
        format!("{before} → {after}")
    })
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    }
}

fn text(name: &str, value: &Value) -> String {
    match (value, value.as_i64()) {
        (Value::Null, _) => "none".to_owned(),
        (Value::String(image), _) if name == "Image" => shown_image(image, false),
        (Value::String(text), _) if !text.is_empty() => text.clone(),
        (_, Some(nanos @ 0..)) if TIMES.contains(&name) => {
            show_duration(Duration::from_nanos(nanos.unsigned_abs()))
        }
        (_, Some(bytes @ 1..)) if name.ends_with("Bytes") => show_size(bytes),
        (_, Some(nanos)) if name == "NanoCPUs" => format!("{} CPUs", nanos as f64 / 1e9),
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lines(old: &Value, new: &Value) -> Vec<String> {
        let mut lines: Vec<String> = differences(old, new)
            .iter()
            .map(FieldChange::line)
            .collect();
        lines.sort();
        lines
    }

    #[test]
    fn a_new_object_is_listed_with_its_values() {
        let old = json!({"Spec": {"Limits": {"MemoryBytes": 1024}}});
        let new = json!({"Spec": {
            "Autoscale": {"Min": 2, "Max": 10, "Target": {"Requests": 0}, "DownDelay": null},
            "Limits": {"MemoryBytes": 2048},
            "OnSilence": {"Action": "stop", "After": 10_000_000_000_u64},
            "Ports": [{"TargetPort": 80}],
        }});
        let expected = [
            "Autoscale.Max none → 10",
            "Autoscale.Min none → 2",
            "Limits.MemoryBytes 1KiB → 2KiB",
            "OnSilence.Action none → stop",
            "OnSilence.After none → 10s",
            r#"Ports +{"TargetPort":80}"#,
        ];
        assert_eq!(lines(&old, &new), expected);
    }

    #[test]
    fn a_new_order_is_a_change() {
        let (old, new) = (json!({"Args": ["a", "b"]}), json!({"Args": ["b", "a"]}));
        assert_eq!(lines(&old, &new), [r#"Args ["a","b"] → ["b","a"]"#]);
    }
}
