//! Removes secret values from the events that releases up to 0.6.0 have stored. Pure.
//!
//! Those releases quoted the value of a variable or an option unless it looked like a credential.

use swarm_proto::difference::REPLACES_TASKS;
use swarm_proto::v1::{Happening, ObjectKind};

/// The separator of the changes in an event. A quoted value may contain it too.
const SEPARATOR: &str = ", ";
const VERBS: [&str; 3] = [" added", " removed", " changed"];
/// The beginnings of the parts of an event that describe no setting.
const REMARKS: [&str; 6] = [
    REPLACES_TASKS,
    "forced restart",
    "restart for the new data of ",
    "update ",
    "rollback ",
    "run ",
];

/// Rewrites the detail of an event as if it had never had the values.
pub(super) fn remove(event: &mut Happening) {
    if event.kind() == ObjectKind::Service {
        let (listed, omitted) = split_omitted(&event.detail);
        event.detail = without_setting_values(listed) + omitted;
    }
    if event.detail.contains("option ") {
        event.detail = without_option_values(&event.detail);
    }
}

/// Splits a detail before the " and 3 more" that ends a long list of changes.
fn split_omitted(detail: &str) -> (&str, &str) {
    let listed = detail.rsplit_once(" and ").filter(|(_, rest)| {
        rest.split_once(" more").is_some_and(|(count, mark)| {
            count.parse::<usize>().is_ok()
                && (mark.is_empty() || mark.strip_prefix(SEPARATOR) == Some(REPLACES_TASKS))
        })
    });
    detail.split_at(listed.map_or(detail.len(), |(listed, _)| listed.len()))
}

/// Turns "env PIN 1 → 2" into "env PIN changed", and "env PIN=1 added" into "env PIN added".
fn without_setting_values(detail: &str) -> String {
    let mut parts = Vec::new();
    let mut pieces = detail.split(SEPARATOR).peekable();
    while let Some(piece) = pieces.next() {
        let Some((label, rest)) = split_secret_setting(piece) else {
            parts.push(piece.to_owned());
            continue;
        };
        if VERBS.contains(&rest) {
            parts.push(piece.to_owned());
        } else if rest.starts_with('=') {
            let verb_of = |piece: &str| VERBS.into_iter().find(|verb| piece.ends_with(verb));
            let verb = verb_of(rest).or_else(|| pieces.find_map(verb_of));
            parts.push(format!("{label}{}", verb.unwrap_or(" changed")));
        } else {
            if !rest.contains(" → ") {
                pieces.find(|piece| piece.contains(" → "));
            }
            while pieces.next_if(|piece| !begins_part(piece)).is_some() {}
            parts.push(format!("{label} changed"));
        }
    }
    parts.join(SEPARATOR)
}

/// Splits the change of a variable or a log option after its name.
fn split_secret_setting(piece: &str) -> Option<(&str, &str)> {
    let in_hook = piece
        .strip_prefix("hook ")
        .and_then(|it| it.split_once(' '));
    let setting = in_hook.map_or(piece, |(_, setting)| setting);
    let name = ["env ", "log option "]
        .into_iter()
        .find_map(|kind| setting.strip_prefix(kind))?;
    let end = piece.len() - name.len() + name.find([' ', '='])?;
    Some(piece.split_at(end))
}

/// Whether a piece is the next part of an event, and not the rest of a value.
fn begins_part(piece: &str) -> bool {
    piece.contains(" → ")
        || split_secret_setting(piece).is_some()
        || VERBS.iter().any(|verb| piece.ends_with(verb))
        || REMARKS.iter().any(|remark| piece.starts_with(remark))
}

/// Turns `option o is "a", not "b"` into `option o has another value`.
fn without_option_values(detail: &str) -> String {
    let mut kept = String::new();
    let mut rest = detail;
    while let Some((before, after)) = rest.split_once("option ") {
        kept.extend([before, "option "]);
        rest = after;
        let Some((key, values)) = after.split_once(" is ") else {
            continue;
        };
        let stored = values
            .strip_prefix("unset")
            .or_else(|| after_quoted(values));
        let wanted = stored.and_then(|it| it.strip_prefix(", not "));
        if !key.contains(' ')
            && let Some(after) = wanted.and_then(after_quoted)
        {
            kept.extend([key, " has another value"]);
            rest = after;
        }
    }
    kept + rest
}

/// Returns what follows the string literal at the start of `text`.
fn after_quoted(text: &str) -> Option<&str> {
    let mut characters = text.strip_prefix('"')?.chars();
    loop {
        match characters.next()? {
            '"' => return Some(characters.as_str()),
            '\\' => _ = characters.next(),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_events_lose_their_values_and_nothing_else() {
        for (stored, shown) in [
            (
                "image a → b, env SMTP_PIN 1234 → 5678, replicas 3 → 5, replaces tasks",
                "image a → b, env SMTP_PIN changed, replicas 3 → 5, replaces tasks",
            ),
            (
                "env A=1, 2 added, env B=\"\" removed, env C changed, update started",
                "env A added, env B removed, env C changed, update started",
            ),
            (
                "env A 1, 2 → 3, 4, hook 1 env B=5, 6 added, log option tag a → b, c",
                "env A changed, hook 1 env B added, log option tag changed",
            ),
            (
                r#"other settings (option o is "pin=\"1", not "pin=2"; option type is unset, not "nfs"): no"#,
                "other settings (option o has another value; option type has another value): no",
            ),
            (
                "env A=1 added and 7 more, replaces tasks",
                "env A added and 7 more, replaces tasks",
            ),
            ("option o is unset", "option o is unset"),
            ("label env=a added, ", "label env=a added, "),
        ] {
            for detail in [stored, shown] {
                let mut event = Happening {
                    kind: ObjectKind::Service.into(),
                    detail: detail.to_owned(),
                    ..Happening::default()
                };
                remove(&mut event);
                assert_eq!(event.detail, shown);
            }
        }
    }
}
