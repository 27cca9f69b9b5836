//! Parses environment files: `.env` and the files named by `env_file`. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use swarm_flag_values::{self as flag_values, Decoded};

use super::interpolate::{self, Interpolator, Lookup};
use super::unset::Unset;

/// Maximum total size of the values in one file after interpolation, in bytes.
const VALUES_BYTES_MAX: usize = 16 << 20;
/// Maximum number of variables in one file.
const VARIABLES_MAX: usize = 10_000;
const NOT_A_PAIR: &str = "a line must be KEY=value, e.g. TZ=UTC";

#[derive(Debug, PartialEq, Eq)]
pub struct Variable {
    pub name: String,
    /// `None` for a line without "=", which takes its value from the environment.
    pub value: Option<String>,
    pub line: usize,
    /// A variable that the value refers to, and that has neither a value nor a default.
    pub unset: Option<Unset>,
    /// The variables whose values are parts of this one.
    pub substituted: BTreeSet<String>,
}

/// A line number and an error message.
pub type ParseError = (usize, String);

/// Returns the text of a file. Fails on invalid text outside comments, and on CR line ends.
pub fn text(decoded: Decoded) -> Result<String, ParseError> {
    if let Some(line) = decoded.damaged_line() {
        let message = "this line is not valid UTF-8: save the file as UTF-8";
        return Err((line, message.to_owned()));
    }
    let text = decoded.text.trim_end();
    if text.contains('\r') && !text.contains('\n') {
        let message = "the whole file is one line, because its lines end in CR: save it with LF \
                       or CRLF";
        return Err((1, message.to_owned()));
    }
    Ok(decoded.text)
}

/// Parses `KEY=value` lines without quoting or interpolation, as `format: raw` and
/// `docker stack deploy` do.
pub fn raw(text: &str) -> Result<Vec<Variable>, ParseError> {
    let variable = |(index, (line, text)): (usize, (usize, &str))| {
        let pair = text.split_once('=');
        let name = pair.map_or(text, |(name, _)| name);
        if name.is_empty() || name.contains([' ', '\t']) {
            return Err((line, NOT_A_PAIR.to_owned()));
        }
        if index >= VARIABLES_MAX {
            return Err((line, too_many()));
        }
        Ok(Variable {
            name: name.to_owned(),
            value: pair.map(|(_, value)| value.to_owned()),
            line,
            unset: None,
            substituted: BTreeSet::new(),
        })
    };
    flag_values::numbered_lines(text)
        .enumerate()
        .map(variable)
        .collect()
}

fn too_many() -> String {
    format!("the file defines more than {VARIABLES_MAX} variables")
}

fn is_compose_name(name: &str) -> bool {
    name.chars()
        .all(|c| c.is_alphanumeric() || "_.-[]".contains(c))
}

fn is_blank(c: char) -> bool {
    matches!(
        c,
        ' ' | '\t' | '\r' | '\u{b}' | '\u{c}' | '\u{85}' | '\u{a0}'
    )
}

/// Parses a file with Compose's rules for quotes, comments and interpolation. A reference takes
/// its value from `outer`, from an earlier line or from `earlier`, in that order.
pub fn read(
    text: &str,
    outer: Lookup<'_>,
    earlier: Lookup<'_>,
) -> Result<Vec<Variable>, ParseError> {
    let mut variables = Vec::new();
    let mut known = BTreeMap::new();
    let (mut rest, mut line, mut bytes) = (text, 1, 0);
    let lines_between = |from: &str, to: &str| from[..from.len() - to.len()].matches('\n').count();
    loop {
        let start = skip_comments(rest);
        line += lines_between(rest, start);
        if start.is_empty() {
            return Ok(variables);
        }
        let lookup = |name: &str| {
            let own = || known.get(name).cloned();
            outer(name).or_else(own).or_else(|| earlier(name))
        };
        let mut interpolator = Interpolator::new(&lookup);
        let (name, value, after) =
            statement(start, &mut interpolator).map_err(|error| (line, error.to_string()))?;
        let Interpolator {
            unset, substituted, ..
        } = interpolator;
        let written = start[..start.len() - after.len()].trim_end();
        let unset = unset.first().map(|unset| Unset::new(name, written, unset));
        bytes += value.as_ref().map_or(0, String::len);
        if bytes > VALUES_BYTES_MAX {
            let message = "the values total more than 16 MB after interpolation";
            return Err((line, message.to_owned()));
        }
        if variables.len() >= VARIABLES_MAX {
            return Err((line, too_many()));
        }
        known.extend(value.clone().map(|value| (name, value)));
        let name = name.to_owned();
        variables.push(Variable {
            name,
            value,
            line,
            unset,
            substituted,
        });
        line += lines_between(start, after);
        rest = after;
    }
}

fn skip_comments(mut text: &str) -> &str {
    loop {
        text = text.trim_start();
        if !text.starts_with('#') {
            return text;
        }
        text = text.split_once('\n').map_or("", |(_, after)| after);
    }
}

/// Parses the variable at the start of `text`. Returns its name, its value and the remaining text.
fn statement<'t>(
    text: &'t str,
    interpolator: &mut Interpolator<'_>,
) -> Result<(&'t str, Option<String>, &'t str), interpolate::Error> {
    let text = match text.strip_prefix("export") {
        Some(after) if after.starts_with(is_blank) => after.trim_start_matches(is_blank),
        _ => text,
    };
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim_end();
    if name.is_empty() || !is_compose_name(name) {
        return Err(interpolate::Error::Syntax(NOT_A_PAIR));
    }
    let Some(rest) = rest.strip_prefix(['=', ':']) else {
        return Ok((name, None, rest));
    };
    let rest = rest.trim_start_matches(is_blank);
    let (value, after) = if let Some(inside) = rest.strip_prefix('\'') {
        quoted(inside, '\'')?
    } else if let Some(inside) = rest.strip_prefix('"') {
        let (value, after) = quoted(inside, '"')?;
        (interpolator.interpolate(&unescaped(&value))?, after)
    } else {
        let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
        let value = line.split_once(" #").map_or(line, |(value, _)| value);
        (interpolator.interpolate(value.trim_end())?, after)
    };
    Ok((name, Some(value), after))
}

/// Returns the text up to the closing quote, which may be on a later line, and the text after it.
/// Removes the backslash of an escaped quote, and keeps all other backslashes.
fn quoted(text: &str, quote: char) -> Result<(String, &str), interpolate::Error> {
    let mut value = String::new();
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match next {
            _ if next == quote => return Ok((value, chars.as_str())),
            '\\' => match chars.next() {
                Some(escaped) if escaped == quote => value.push(quote),
                other => value.extend(std::iter::once('\\').chain(other)),
            },
            _ => value.push(next),
        }
    }
    Err(interpolate::Error::Syntax(match quote {
        '"' => "unterminated quoted value: missing the closing \"",
        _ => "unterminated quoted value: missing the closing '",
    }))
}

/// Expands the escape sequences of a double-quoted value.
fn unescaped(mut rest: &str) -> String {
    let mut plain = String::with_capacity(rest.len());
    while let Some((before, after)) = rest.split_once('\\') {
        plain.push_str(before);
        let (escape, after) = after.split_at_checked(1).unwrap_or(("", after));
        rest = after;
        match escape {
            "a" => plain.push('\u{7}'),
            "b" => plain.push('\u{8}'),
            "f" => plain.push('\u{c}'),
            "n" => plain.push('\n'),
            "r" => plain.push('\r'),
            "t" => plain.push('\t'),
            "v" => plain.push('\u{b}'),
            // The interpolator turns `$$` into a literal dollar sign.
            "$" => plain.push_str("$$"),
            "\"" | "\\" => plain.push_str(escape),
            // `\0` and three octal digits is a character. Otherwise Compose drops the zero.
            "0" => match after.get(..3).and_then(octal) {
                Some(character) => {
                    plain.push(character);
                    rest = &after[3..];
                }
                None => plain.push('\\'),
            },
            _ => plain.extend(["\\", escape]),
        }
    }
    plain + rest
}

fn octal(digits: &str) -> Option<char> {
    let byte = u8::from_str_radix(digits, 8).ok();
    byte.filter(|_| !digits.starts_with('+')).map(char::from)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn outer(name: &str) -> Option<String> {
        (name == "HOST").then(|| "h1".to_owned())
    }

    fn read(text: &str) -> Result<Vec<Variable>, ParseError> {
        super::read(text, &outer, &|_| None)
    }

    fn pairs(variables: &[Variable]) -> Vec<(&str, Option<&str>)> {
        let all = variables.iter();
        all.map(|one| (one.name.as_str(), one.value.as_deref()))
            .collect()
    }

    #[test]
    fn unusual_values_are_read_as_compose_does() {
        for (text, value) in [
            ("A=#k9xTq", "#k9xTq"),
            ("A= #336699 # colour", "#336699"),
            (r"A='it\'s \n'", r"it's \n"),
            (r#"A="\0101\a\x41""#, "A\u{7}\\x41"),
            ("export\tA=\"x\"# comment", "x"),
        ] {
            assert_eq!(pairs(&read(text).unwrap()), [("A", Some(value))], "{text}");
        }
    }

    #[test]
    fn a_line_that_compose_rejects_is_an_error() {
        for line in [
            "B=\"open",
            "B=pa${ss",
            "B=\"a\"!b",
            "a/b@c=1",
            "=======",
            ">>>>>>>",
            "B=${NONE:?}",
        ] {
            let error = read(&format!("A='1'\n{line}\n")).unwrap_err();
            assert_eq!(error.0, 2, "{line}");
        }
        assert_eq!(raw("A=1\nrotated in January").unwrap_err().0, 2);
    }

    #[test]
    fn all_values_of_a_file_share_one_budget() {
        let text = format!("A={}\n{}", "x".repeat(1 << 20), "B=$A\n".repeat(100));
        let (line, message) = read(&text).unwrap_err();
        assert_eq!(line, 17);
        assert!(message.contains("more than 16 MB"), "{message}");
    }

    #[test]
    fn values_are_read_as_compose_does() {
        let text = "# comment\n\nA=1\n export B = two words # comment\nC='$A #'\nD=\"x\\n$A \\$A ${HOST}\" # c\r\n\
                    E=\"two\nlines\"\nF=$A$B\nG\nH=a#b\nI=\nJ: yaml\nK=pa$5\n";
        assert_eq!(
            pairs(&read(text).unwrap()),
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
            pairs(&raw("#c\nA='1' # x\nB\n").unwrap()),
            [("A", Some("'1' # x")), ("B", None)]
        );
    }

    #[test]
    fn bad_lines_are_named() {
        for (text, line, what) in [
            ("A=1\nno key=2", 2, "a line must be KEY=value, e.g. TZ=UTC"),
            ("\n=x", 2, "a line must be KEY=value, e.g. TZ=UTC"),
            (
                "A='x\ny z",
                1,
                "unterminated quoted value: missing the closing '",
            ),
            (
                "export A=\"x\" y z",
                1,
                "a line must be KEY=value, e.g. TZ=UTC",
            ),
        ] {
            assert_eq!(read(text), Err((line, what.to_owned())));
        }
    }

    proptest! {
        #[test]
        fn reading_never_panics(text in "[A0=:'\"\\\\$ {}#\n\ré]{0,40}") {
            let _ = read(&text);
            let _ = raw(&text);
        }
    }
}
