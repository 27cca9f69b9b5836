//! Parses environment files: `.env` and the files named by `env_file`. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::interpolate::Interpolator;
use crate::flag_values;

/// Maximum total size of the values in one file after interpolation, in bytes.
const VALUES_BYTES_MAX: usize = 16 << 20;

/// Variables in file order. A line without "=" has no value.
pub type Variables = Vec<(String, Option<String>)>;
/// A line number and an error message.
type ParseError = (usize, String);

/// Parses `KEY=value` lines, with Compose's rules for quotes, comments and interpolation.
pub fn read(text: &str, outer: &dyn Fn(&str) -> Option<String>) -> Result<Variables, ParseError> {
    let mut variables = Variables::new();
    let mut known = BTreeMap::new();
    let mut rest = text;
    let (mut line, mut bytes) = (1, 0);
    while !rest.is_empty() {
        let (variable, after) = one(rest, &known, outer).map_err(|message| (line, message))?;
        if let Some((name, Some(value))) = &variable {
            bytes += value.len();
            if bytes > VALUES_BYTES_MAX {
                let message = "the values total more than 16 MB after interpolation";
                return Err((line, message.to_owned()));
            }
            known.insert(name.clone(), value.clone());
        }
        variables.extend(variable);
        line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
        if variables.len() > 10_000 {
            return Err((
                line,
                "the file defines more than 10000 variables".to_owned(),
            ));
        }
    }
    Ok(variables)
}

/// Parses `KEY=value` lines without quoting or interpolation (`format: raw`).
pub fn raw(text: &str) -> Variables {
    let pair = |line: &str| match line.split_once('=') {
        Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
        None => (line.to_owned(), None),
    };
    flag_values::lines(text).map(pair).collect()
}

type ParsedLine<'t> = (Option<(String, Option<String>)>, &'t str);

/// Parses the variable on the first line, if any. Also returns the remaining text.
fn one<'t>(
    text: &'t str,
    before: &BTreeMap<String, String>,
    outer: &dyn Fn(&str) -> Option<String>,
) -> Result<ParsedLine<'t>, String> {
    let (line, after) = text.split_once('\n').unwrap_or((text, ""));
    let start = line.trim();
    if start.is_empty() || start.starts_with('#') {
        return Ok((None, after));
    }
    let start = line.trim_start();
    let start = start.strip_prefix("export ").unwrap_or(start);
    let end = start.find(['=', ':']).unwrap_or(start.len());
    let key = start[..end].trim();
    if key.is_empty() || key.contains(|c: char| c.is_whitespace() || "'\"#$".contains(c)) {
        return Err("a line must be KEY=value, e.g. TZ=UTC".to_owned());
    }
    if end == start.len() {
        return Ok((Some((key.to_owned(), None)), after));
    }
    // A quoted value may span several lines.
    let value = &text[line.len() - start.len() + end + 1..];
    let value = value.trim_start_matches([' ', '\t']);
    let variable = |name: &str| outer(name).or_else(|| before.get(name).cloned());
    let mut interpolator = Interpolator {
        variable: &variable,
        unset: BTreeSet::new(),
    };
    let (value, after) = match value.chars().next() {
        Some('\'') => {
            let (value, after) = quoted(&value[1..], '\'')?;
            (value.to_owned(), after)
        }
        Some('"') => {
            let (value, after) = quoted(&value[1..], '"')?;
            (interpolator.interpolate(&unescaped(value))?, after)
        }
        _ => {
            let (value, after) = value.split_once('\n').unwrap_or((value, ""));
            let end = if value.starts_with('#') {
                Some(0)
            } else {
                value.find(" #")
            };
            let value = value[..end.unwrap_or(value.len())].trim();
            (interpolator.interpolate(value)?, after)
        }
    };
    Ok((Some((key.to_owned(), Some(value))), after))
}

/// Returns the text up to the closing quote, and the lines that follow it.
fn quoted(text: &str, quote: char) -> Result<(&str, &str), String> {
    let mut is_escaped = false;
    for (at, next) in text.char_indices() {
        if next == quote && !is_escaped {
            let after = &text[at + 1..];
            let (comment, after) = after.split_once('\n').unwrap_or((after, ""));
            return match comment.trim() {
                "" => Ok((&text[..at], after)),
                comment if comment.starts_with('#') => Ok((&text[..at], after)),
                _ => Err(format!("unexpected text after the closing {quote}")),
            };
        }
        is_escaped = next == '\\' && !is_escaped && quote == '"';
    }
    Err(format!(
        "unterminated quoted value: missing the closing {quote}"
    ))
}

fn unescaped(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        if next != '\\' {
            plain.push(next);
            continue;
        }
        match chars.next() {
            Some('n') => plain.push('\n'),
            Some('r') => plain.push('\r'),
            Some('t') => plain.push('\t'),
            // Write `\$` as `$$`, so that the interpolator treats it as a literal dollar sign.
            Some('$') => plain.push_str("$$"),
            Some(other @ ('"' | '\\')) => plain.push(other),
            Some(other) => plain.extend(['\\', other]),
            None => plain.push('\\'),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn outer(name: &str) -> Option<String> {
        (name == "HOST").then(|| "h1".to_owned())
    }

    #[test]
    fn all_values_of_a_file_share_one_budget() {
        let text = format!("A={}\n{}", "x".repeat(1 << 20), "B=$A\n".repeat(100));
        let (line, message) = read(&text, &outer).unwrap_err();
        assert_eq!(line, 17);
        assert!(message.contains("more than 16 MB"), "{message}");
    }

    #[test]
    fn values_are_read_as_compose_does() {
        let text = "# comment\n\nA=1\n export B = two words # comment\nC='$A #'\nD=\"x\\n$A \\$A ${HOST}\" # c\r\n\
                    E=\"two\nlines\"\nF=$A$B\nG\nH=a#b\nI=\nJ: yaml\nK=pa$5\n";
        let read = read(text, &outer).unwrap();
        let read: Vec<_> = (read.iter())
            .map(|(key, value)| (key.as_str(), value.as_deref()))
            .collect();
        assert_eq!(
            read,
            [
                ("A", Some("1")),
                ("B", Some("two words")),
                ("C", Some("$A #")),
                ("D", Some("x\n1 $A h1")),
                ("E", Some("two\nlines")),
                ("F", Some("1two words")),
                ("G", None),
                ("H", Some("a#b")),
                ("I", Some("")),
                ("J", Some("yaml")),
                ("K", Some("pa$5")),
            ]
        );
        assert_eq!(
            raw("#c\nA='1' # x\nB\n"),
            [
                ("A".to_owned(), Some("'1' # x".to_owned())),
                ("B".to_owned(), None)
            ]
        );
    }

    #[test]
    fn bad_lines_are_named() {
        for (text, line, what) in [
            ("A=1\nno key=2", 2, "a line must be KEY=value, e.g. TZ=UTC"),
            ("\n=x", 2, "a line must be KEY=value, e.g. TZ=UTC"),
            (
                "A='x\ny",
                1,
                "unterminated quoted value: missing the closing '",
            ),
            ("A=\"x\" y", 1, "unexpected text after the closing \""),
        ] {
            assert_eq!(read(text, &outer), Err((line, what.to_owned())));
        }
    }

    proptest! {
        #[test]
        fn reading_never_panics(text in "[A=:'\"\\\\$ {}#\n\ré]{0,40}") {
            let _ = read(&text, &outer);
            let _ = raw(&text);
        }
    }
}
