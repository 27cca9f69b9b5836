//! The messages that bring a browser's copy of the view up to date. Pure.

use std::collections::BTreeMap;

use serde_json::Value;

/// JSON text of each object, keyed by section (such as "nodes") and ID. An object is resent to
/// browsers when its text changes.
pub type Model = BTreeMap<(&'static str, String), String>;

/// Encodes the full model as one message.
#[must_use]
pub fn whole(model: &Model) -> String {
    message(model.iter().map(|(key, value)| (key, Some(value))), true)
}

/// Encodes the changes between two models as a message. Returns `None` if they are equal.
#[must_use]
pub fn difference(before: &Model, after: &Model) -> Option<String> {
    let changed = after
        .iter()
        .filter(|(key, value)| before.get(*key) != Some(*value));
    let gone = before.keys().filter(|key| !after.contains_key(*key));
    let changes: Vec<_> = changed
        .map(|(key, value)| (key, Some(value)))
        .chain(gone.map(|key| (key, None)))
        .collect();
    (!changes.is_empty()).then(|| message(changes.into_iter(), false))
}

/// Encodes a message such as `{"whole":true,"tasks":{"id":{…},"gone":null}}`.
fn message<'a>(
    changes: impl Iterator<Item = (&'a (&'static str, String), Option<&'a String>)>,
    is_whole: bool,
) -> String {
    let mut sections: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for ((section, id), value) in changes {
        let value = value.map_or("null", String::as_str);
        sections
            .entry(section)
            .or_default()
            .push(format!("{}:{value}", Value::from(id.as_str())));
    }
    let sections = sections.into_iter();
    let sections =
        sections.map(|(section, items)| format!("\"{section}\":{{{}}}", items.join(",")));
    let parts: Vec<String> = std::iter::once(format!("\"whole\":{is_whole}"))
        .chain(sections)
        .collect();
    format!("{{{}}}", parts.join(","))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(items: &[(&'static str, &str, &str)]) -> Model {
        let items = items
            .iter()
            .map(|(section, id, value)| ((*section, (*id).to_owned()), (*value).to_owned()));
        items.collect()
    }

    #[test]
    fn only_changes_are_sent() {
        let before = of(&[
            ("nodes", "a", "1"),
            ("tasks", "t", "1"),
            ("tasks", "u", "1"),
        ]);
        let after = of(&[
            ("nodes", "a", "1"),
            ("tasks", "t", "2"),
            ("tasks", "v", "1"),
        ]);
        let changes: Value = serde_json::from_str(&difference(&before, &after).unwrap()).unwrap();
        assert_eq!(
            changes,
            json!({"whole": false, "tasks": {"t": 2, "v": 1, "u": null}})
        );
        assert_eq!(difference(&after, &after), None);
        let all: Value = serde_json::from_str(&whole(&before)).unwrap();
        assert_eq!(
            all,
            json!({"whole": true, "nodes": {"a": 1}, "tasks": {"t": 1, "u": 1}})
        );
    }
}
