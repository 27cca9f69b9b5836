//! Adds "did you mean …?" to an error about an object that the command line names and that does not
//! exist. It runs only after a command has failed, so it costs a successful one nothing.

use std::collections::BTreeSet;

use swarm_proto::v1::Cause;
use swarm_text::spelling;
use tonic::Code;

use crate::arguments::Invocation;
use crate::engine::Target;
use crate::failure::Failure;
use crate::names::{self, Kind};

/// Maximum number of names in a suggestion.
const SUGGESTIONS_MAX: usize = 3;

/// Returns the lines of the failure's message, each with its suggestion if there is one.
pub async fn annotated(failure: &Failure, invocation: &Invocation, target: &Target) -> Vec<String> {
    let mut lines = failure.lines();
    let marked = lines.iter_mut().zip(missing_by_line(failure));
    let mut missing: Vec<_> = marked.filter_map(|(line, is)| is.then_some(line)).collect();
    for (kinds, values) in named_objects(invocation) {
        let is_concerned = |line: &&mut String| {
            let mut given = values.iter().flat_map(|value| parts(value));
            !has_suggestion(line) && given.any(|name| mentions(line, name))
        };
        if !missing.iter().any(is_concerned) {
            continue;
        }
        let known = names::existing(kinds, target).await;
        for line in &mut missing {
            let mut suggestions = values.iter().map(|value| suggest(line, value, &known));
            if let Some(suggestion) = suggestions.find_map(|found| found) {
                line.push_str(&suggestion);
            }
        }
        if kinds == [Kind::Container] {
            let known = names::existing(&[Kind::Task, Kind::Service], target).await;
            for line in &mut missing {
                let is_meant = |name: &&str| known.contains(*name) && mentions(line, name);
                if !has_suggestion(line) && values.iter().any(is_meant) {
                    let command = &invocation.command;
                    line.push_str(&format!(
                        " (`swarm {command}` takes a container of this node, not a task or service: see `swarm ps --all-nodes`)"
                    ));
                }
            }
        }
    }
    lines
}

/// Returns the values of each argument that names objects, with the kinds of those objects.
fn named_objects(invocation: &Invocation) -> Vec<(&'static [Kind], Vec<&str>)> {
    let command = invocation.command.as_str();
    let selected = invocation
        .arguments()
        .find_map(|(id, values)| match (id, &values[..]) {
            ("what", [word, _]) | ("kind", [word]) => names::selected_by(command, word),
            _ => None,
        });
    let named = invocation.arguments().filter_map(|(id, mut values)| {
        let kinds = Some(names::kinds(command, id)).filter(|kinds| !kinds.is_empty())?;
        // The first of two words is the kind, even if it is misspelt.
        if id == "what" && values.len() == 2 {
            values.remove(0);
        }
        Some((selected.unwrap_or(kinds), values))
    });
    named.collect()
}

/// Returns for each line of the failure whether it reports a missing object.
fn missing_by_line(failure: &Failure) -> Vec<bool> {
    let is_missing = |it: &Failure| {
        it.is_missing() || it.has_code(Code::NotFound) || it.cause() == Cause::ObjectNotFound
    };
    match failure {
        Failure::Several(all) => all
            .iter()
            .filter_map(|it| it.text().map(|_| is_missing(it)))
            .collect(),
        Failure::WithCode(failure, _) => vec![is_missing(failure)],
        _ => vec![is_missing(failure)],
    }
}

/// Whether the line has a suggestion already, as those of `why` do.
fn has_suggestion(line: &str) -> bool {
    line.ends_with('?')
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
    if has_suggestion(line) || parts(value).any(|name| known.contains(name)) {
        return None;
    }
    let mut similar = parts(value)
        .filter(|name| mentions(line, name))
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
            ("no such file: wbe", "web:wbe", ""),
            ("wbe not found; did you mean web?", "wbe", ""),
        ] {
            let found = suggest(line, value, &known).unwrap_or_default();
            assert_eq!(found, expected, "{line}");
        }
    }

    #[test]
    fn the_type_of_an_error_says_whether_an_object_is_missing() {
        let failure = Failure::Several(vec![
            tonic::Status::invalid_argument("service wbe is ambiguous").into(),
            Failure::Exit(1),
            tonic::Status::not_found("wbe is unknown").into(),
            "invalid label \"not found\" of wbe".into(),
            Failure::Missing("wbe".to_owned()),
        ]);
        assert_eq!(missing_by_line(&failure), [false, true, false, true]);
    }

    #[test]
    fn a_kind_is_no_name_and_limits_the_suggestions() {
        for line in ["swarm why node h9", "swarm show node h9 --at 1h"] {
            let cli = crate::arguments::parse(line.split(' ').map(Into::into)).unwrap();
            let expected = [(&[Kind::Node][..], vec!["h9"])];
            assert_eq!(named_objects(&cli.invocation), expected, "{line}");
        }
    }
}
