//! Adds "did you mean …?" to an error about an object that the command line names and that does not
//! exist. It runs only after a command has failed, so it costs a successful one nothing.

use std::collections::BTreeSet;

use crate::arguments::Invocation;
use crate::engine::Target;
use crate::failure::Failure;
use crate::{names, spelling};

/// The phrases, in lower case, with which swarmd and the CLI report a missing object.
const MISSING: [&str; 8] = [
    "not found",
    "no such",
    "nothing found",
    "does not exist",
    "no certificate",
    "no service or task",
    "there was no",
    "has no deployment",
];
/// Maximum number of names in a suggestion.
const SUGGESTIONS_MAX: usize = 3;

/// Returns the lines of the failure's message, each with its suggestion if there is one.
pub async fn annotated(failure: &Failure, invocation: &Invocation, target: &Target) -> Vec<String> {
    let mut lines = failure.lines();
    for (id, values) in invocation.arguments() {
        let kinds = names::kinds(&invocation.command, id);
        let is_concerned = |line: &String| {
            let mut given = values.iter().flat_map(|value| parts(value));
            is_about_missing_object(line) && given.any(|name| mentions(line, name))
        };
        if kinds.is_empty() || !lines.iter().any(is_concerned) {
            continue;
        }
        let known = names::existing(kinds, target).await;
        for line in &mut lines {
            let mut suggestions = values.iter().map(|value| suggest(line, value, &known));
            if let Some(suggestion) = suggestions.find_map(|found| found) {
                line.push_str(&suggestion);
            }
        }
    }
    lines
}

fn is_about_missing_object(line: &str) -> bool {
    let line = line.to_lowercase();
    MISSING.iter().any(|phrase| line.contains(phrase)) && !line.contains("did you mean")
}

/// Returns a value and the names that it may contain, as in "web=3", "web:/etc" or "source=key,uid=1".
fn parts(value: &str) -> impl Iterator<Item = &str> + Clone {
    let parts = std::iter::once(value).chain(value.split(['=', ':', ',']));
    parts.filter(|part| !part.is_empty())
}

/// Returns whether `name` is a whole word of the line.
fn mentions(line: &str, name: &str) -> bool {
    let is_in_name = |c: char| c.is_alphanumeric() || "_-./".contains(c);
    line.match_indices(name).any(|(at, _)| {
        !line[..at].ends_with(is_in_name) && !line[at + name.len()..].starts_with(is_in_name)
    })
}

/// Returns the text to append to an error line, if it is about a misspelt name in `value`.
fn suggest(line: &str, value: &str, known: &BTreeSet<String>) -> Option<String> {
    // If the object exists, the error is about something else, such as a path in a container.
    if !is_about_missing_object(line) || parts(value).any(|name| known.contains(name)) {
        return None;
    }
    let mut similar = (parts(value).filter(|name| mentions(line, name)))
        .map(|name| spelling::similar(name, known.iter().map(String::as_str)))
        .find(|similar| !similar.is_empty())?;
    similar.truncate(SUGGESTIONS_MAX);
    Some(match similar.split_last()? {
        (only, []) => format!("; did you mean {only}?"),
        (last, others) => format!("; did you mean {} or {last}?", others.join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_name_of_the_command_line_gets_a_suggestion() {
        let known = ["a_db", "b_db", "web"].map(str::to_owned).into();
        for (line, value, expected) in [
            ("service wbe not found", "wbe=3", "; did you mean web?"),
            ("No such container: wbe", "wbe:/etc", "; did you mean web?"),
            ("no such service: db", "db", "; did you mean a_db or b_db?"),
            (
                "no service or task is named \"wbe\"",
                "wbe:80",
                "; did you mean web?",
            ),
            (
                "there was no service wbe at that time",
                "wbe",
                "; did you mean web?",
            ),
            ("service redis not found", "redis", ""),
            ("service wbe2 not found", "wbe", ""),
            ("service wbe is ambiguous", "wbe", ""),
            ("no such file: wbe", "web:wbe", ""),
            ("wbe not found; did you mean web?", "wbe", ""),
        ] {
            let found = suggest(line, value, &known).unwrap_or_default();
            assert_eq!(found, expected, "{line}");
        }
    }
}
