//! Parses environment files: `.env` and the files named by `env_file`. No I/O.

use std::collections::BTreeMap;

use swarm_flag_values::{self as flag_values, Decoded};

use super::context::{Context, Location};
use super::interpolate::{self, Interpolator, Lookup};

/// Maximum total size of the values in one file after interpolation, in bytes.
const VALUES_BYTES_MAX: usize = 16 << 20;
/// Maximum number of variables in one file.
const VARIABLES_MAX: usize = 10_000;

#[derive(Debug, PartialEq, Eq)]
pub struct Variable {
    pub name: String,
    /// `None` for a line without "=", which takes its value from the environment.
    pub value: Option<String>,
    pub line: usize,
}

/// A line number and an error message.
pub type ParseError = (usize, String);

/// Returns the text of a file. Warns about invalid text outside comments, and about CR line ends.
pub fn checked(context: &Context<'_>, source: u32, decoded: Decoded) -> String {
    if let Some(line) = decoded.damaged_line() {
        let message = "the invalid characters in this line are replaced with U+FFFD, as in \
                       Compose: save the file as UTF-8";
        context.warn(Location::new(source, line), "", message);
    }
    let text = decoded.text.trim_end();
    if text.contains('\r') && !text.contains('\n') {
        let message = "the whole file is one line, as in Docker, because its lines end in CR: save \
                       it with LF or CRLF";
        context.warn(Location::new(source, 1), "", message);
    }
    decoded.text
}

/// Parses a file with Compose's rules for quotes, comments and interpolation. A reference takes
/// its value from `outer`, from an earlier line or from `earlier`, in that order.
///
/// A file that only `docker stack deploy` accepts is read with [`docker`], and `warn` is called
/// with the line that Compose rejects.
pub fn read(
    text: &str,
    outer: Lookup<'_>,
    earlier: Lookup<'_>,
    warn: impl FnOnce(usize, String),
) -> Result<Vec<Variable>, ParseError> {
    let (variables, error) = parse(text, outer, earlier);
    let unusual = variables.iter().find(|one| !is_compose_name(&one.name));
    let rejected = match (unusual, &error) {
        (Some(variable), _) => Some((variable.line, "the name has a special character")),
        (None, Some((line, interpolate::Error::Syntax(why)))) => Some((*line, *why)),
        _ => None,
    };
    if let Some((line, why)) = rejected
        && let Some(literal) = docker(text)
    {
        let message = format!(
            "Compose rejects this line ({why}), so all lines are taken literally, as \
             `docker stack deploy` takes an env_file"
        );
        warn(line, message);
        return Ok(literal);
    }
    error.map_or(Ok(variables), |(line, why)| Err((line, why.to_string())))
}

/// Parses `KEY=value` lines without quoting or interpolation (`format: raw`).
pub fn raw(text: &str) -> Vec<Variable> {
    let variable = |(line, text): (usize, &str)| {
        let pair = text.split_once('=');
        Variable {
            name: pair.map_or(text, |(name, _)| name).to_owned(),
            value: pair.map(|(_, value)| value.to_owned()),
            line,
        }
    };
    flag_values::numbered_lines(text).map(variable).collect()
}

/// Parses a file as `docker stack deploy` does. Returns `None` if Docker rejects it.
pub fn docker(text: &str) -> Option<Vec<Variable>> {
    let is_valid = |one: &Variable| !one.name.is_empty() && !one.name.contains([' ', '\t']);
    Some(raw(text)).filter(|all| all.len() <= VARIABLES_MAX && all.iter().all(is_valid))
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

/// Returns the variables up to the first error, and that error with its line.
fn parse(
    text: &str,
    outer: Lookup<'_>,
    earlier: Lookup<'_>,
) -> (Vec<Variable>, Option<(usize, interpolate::Error)>) {
    let mut variables = Vec::new();
    let mut known = BTreeMap::new();
    let (mut rest, mut line, mut bytes) = (text, 1, 0);
    let lines_between = |from: &str, to: &str| from[..from.len() - to.len()].matches('\n').count();
    loop {
        let start = skip_comments(rest);
        line += lines_between(rest, start);
        if start.is_empty() {
            return (variables, None);
        }
        let lookup = |name: &str| {
            let own = || known.get(name).cloned();
            outer(name).or_else(own).or_else(|| earlier(name))
        };
        let (name, value, after) = match statement(start, &lookup) {
            Ok(statement) => statement,
            Err(error) => return (variables, Some((line, error))),
        };
        bytes += value.as_ref().map_or(0, String::len);
        let excess = if bytes > VALUES_BYTES_MAX {
            Some("the values total more than 16 MB after interpolation".to_owned())
        } else {
            (variables.len() >= VARIABLES_MAX)
                .then(|| format!("the file defines more than {VARIABLES_MAX} variables"))
        };
        if let Some(message) = excess {
            let error = interpolate::Error::Rejected(message);
            return (variables, Some((line, error)));
        }
        known.extend(value.clone().map(|value| (name, value)));
        let name = name.to_owned();
        variables.push(Variable { name, value, line });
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
    lookup: Lookup<'_>,
) -> Result<(&'t str, Option<String>, &'t str), interpolate::Error> {
    let text = match text.strip_prefix("export") {
        Some(after) if after.starts_with(is_blank) => after.trim_start_matches(is_blank),
        _ => text,
    };
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim_end();
    if name.is_empty() || name.contains(|c: char| c.is_whitespace() || "'\"#$".contains(c)) {
        let message = "a line must be KEY=value, e.g. TZ=UTC";
        return Err(interpolate::Error::Syntax(message));
    }
    let Some(rest) = rest.strip_prefix(['=', ':']) else {
        return Ok((name, None, rest));
    };
    let rest = rest.trim_start_matches(is_blank);
    let mut interpolator = Interpolator::new(lookup);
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
        super::read(text, &outer, &|_| None, |_, _| {})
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
    fn a_file_that_only_docker_accepts_is_taken_literally() {
        for (line, name, value) in [
            ("B=\"open", "B", "\"open"),
            ("B=pa${ss", "B", "pa${ss"),
            ("B=\"a\"!b", "B", "\"a\"!b"),
            ("a/b@c=1", "a/b@c", "1"),
        ] {
            let mut warned = None;
            let text = format!("A='1'\n{line}\n");
            let read = super::read(&text, &outer, &|_| None, |line, _| warned = Some(line));
            assert_eq!(
                pairs(&read.unwrap()),
                [("A", Some("'1'")), (name, Some(value))]
            );
            assert_eq!(warned, Some(2));
        }
        assert!(read("A=${NONE:?}").is_err());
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
            pairs(&raw("#c\nA='1' # x\nB\n")),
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
