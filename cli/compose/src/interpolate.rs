//! Variable interpolation in Compose values: `$X`, `${X:-default}` and similar forms. No I/O.

use std::collections::BTreeSet;
use std::fmt;

/// Maximum nesting depth of default values.
const DEPTH_MAX: usize = 20;
/// Maximum size of a string after interpolation, in bytes.
pub const LENGTH_MAX: usize = 8 << 20;

/// Returns the value of a variable, if it is set.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Debug, PartialEq, Eq)]
pub enum Error {
    /// A malformed expression.
    Syntax(&'static str),
    /// A required variable that is not set, or an exceeded limit.
    Rejected(String),
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax(message) => out.write_str(message),
            Self::Rejected(message) => out.write_str(message),
        }
    }
}

const NO_NAME: Error =
    Error::Syntax("`${` must be followed by a variable name and `}`, e.g. ${TAG:-latest}");
const UNCLOSED: Error = Error::Syntax("`${` needs a closing `}`, e.g. ${TAG:-latest}");

/// Substitutes variables in strings, as Compose does.
pub struct Interpolator<'a> {
    variable: Lookup<'a>,
    /// Variables whose value was used, if only to choose between alternatives.
    pub used: BTreeSet<String>,
    /// Variables whose value is a part of the result.
    pub substituted: BTreeSet<String>,
    /// Variables that are not set and have no default.
    pub unset: BTreeSet<String>,
}

impl<'a> Interpolator<'a> {
    pub fn new(variable: Lookup<'a>) -> Self {
        Self {
            variable,
            used: BTreeSet::new(),
            substituted: BTreeSet::new(),
            unset: BTreeSet::new(),
        }
    }

    /// Interpolates a whole string.
    pub fn interpolate(&mut self, text: &str) -> Result<String, Error> {
        self.nested(text, 0)
    }

    fn nested(&mut self, mut rest: &str, depth: usize) -> Result<String, Error> {
        if depth > DEPTH_MAX {
            let message = format!("variables are nested more than {DEPTH_MAX} levels deep");
            return Err(Error::Rejected(message));
        }
        let mut filled = String::new();
        while let Some((before, after)) = rest.split_once('$') {
            let (value, after) = match (after.strip_prefix('{'), name(after)) {
                (Some(inside), _) => self.braced(inside, depth)?,
                // `$$` is a dollar sign, and so is a `$` that no name follows.
                (None, "") => ("$".to_owned(), after.strip_prefix('$').unwrap_or(after)),
                (None, name) => (self.plain(name), &after[name.len()..]),
            };
            filled.extend([before, &value]);
            if filled.len() > LENGTH_MAX {
                let message = "the value is larger than 8 MB after interpolation";
                return Err(Error::Rejected(message.to_owned()));
            }
            rest = after;
        }
        Ok(filled + rest)
    }

    fn lookup(&mut self, name: &str) -> Option<String> {
        let value = (self.variable)(name)?;
        self.used.insert(name.to_owned());
        Some(value)
    }

    fn plain(&mut self, name: &str) -> String {
        let Some(value) = self.lookup(name) else {
            self.unset.insert(name.to_owned());
            return String::new();
        };
        self.substituted.insert(name.to_owned());
        value
    }

    /// Expands the expression that follows `${`. Also returns the text after its closing brace.
    fn braced<'t>(&mut self, text: &'t str, depth: usize) -> Result<(String, &'t str), Error> {
        let name = name(text);
        let rest = &text[name.len()..];
        if name.is_empty() {
            return Err(NO_NAME);
        }
        if let Some(after) = rest.strip_prefix('}') {
            return Ok((self.plain(name), after));
        }
        // With a colon, an empty value counts as unset.
        let after_colon = rest.strip_prefix(':');
        let (operator, rest) = match after_colon.unwrap_or(rest).split_at_checked(1) {
            Some((operator @ ("-" | "+" | "?"), rest)) => (operator, rest),
            _ => return Err(NO_NAME),
        };
        let end = closing_brace(rest).ok_or(UNCLOSED)?;
        let operand = &rest[..end];
        let value = self.lookup(name);
        let value = value.filter(|value| after_colon.is_none() || !value.is_empty());
        let value = match (operator, value) {
            ("+", Some(_)) | ("-", None) => self.nested(operand, depth + 1)?,
            ("?", None) => {
                return Err(Error::Rejected(
                    match self.nested(operand, depth + 1)?.as_str() {
                        "" => format!("the variable {name} must be set"),
                        why => format!("the variable {name} must be set: {why}"),
                    },
                ));
            }
            (_, Some(value)) => {
                self.substituted.insert(name.to_owned());
                value
            }
            (_, None) => String::new(),
        };
        Ok((value, &rest[end + 1..]))
    }
}

/// Returns the offset of the `}` that ends an operand. Braces inside the operand nest; if they do
/// not balance, the operand ends at the last `}` of the line.
fn closing_brace(text: &str) -> Option<usize> {
    let (mut open, mut last) = (0_usize, None);
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => open += 1,
            b'}' if open == 0 => return Some(at),
            b'}' => (open, last) = (open - 1, Some(at)),
            b'\n' if last.is_some() => break,
            _ => {}
        }
    }
    last
}

/// Returns the variable name at the start of `text`; empty if there is none.
pub fn name(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let name = &text[..end.unwrap_or(text.len())];
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        ""
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn filled(text: &str) -> Result<String, String> {
        let variable = |name: &str| match name {
            "A" => Some("a".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        let filled = Interpolator::new(&variable).interpolate(text);
        filled.map_err(|error| error.to_string())
    }

    #[test]
    fn every_form_has_its_value() {
        for (text, value) in [
            ("$A-${A}", "a-a"),
            ("$$A $$", "$A $"),
            ("${NONE}${EMPTY}", ""),
            ("${EMPTY:-d} ${EMPTY-d} ${NONE-d} ${A:-d}", "d  d a"),
            ("${A:+b} ${EMPTY:+b} ${EMPTY+b} ${NONE+b}", "b  b "),
            ("${A:?e} ${EMPTY?e}", "a "),
            ("${NONE:-${EMPTY:-${A}x}y}", "axy"),
            ("${A:-${NONE:?never asked for}}", "a"),
            ("a}b", "a}b"),
            ("${A:-{{.Node.Hostname}}}", "a"),
            ("${NONE:-{{.Node.Hostname}}}", "{{.Node.Hostname}}"),
            ("${A:-{\"k\": 1}} ${NONE:-x{y}", "a x{y"),
            ("^a$ $5 $(id) $", "^a$ $5 $(id) $"),
        ] {
            assert_eq!(filled(text).as_deref(), Ok(value), "{text}");
        }
    }

    #[test]
    fn invalid_expressions_give_exact_messages() {
        for (text, message) in [
            ("${NONE:?say it}", "the variable NONE must be set: say it"),
            ("${EMPTY:?}", "the variable EMPTY must be set"),
            (
                "${A",
                "`${` must be followed by a variable name and `}`, e.g. ${TAG:-latest}",
            ),
            ("${A:-b", "`${` needs a closing `}`, e.g. ${TAG:-latest}"),
            (
                "${}",
                "`${` must be followed by a variable name and `}`, e.g. ${TAG:-latest}",
            ),
        ] {
            assert_eq!(filled(text), Err(message.to_owned()), "{text}");
        }
        assert!(filled(&"${A:-".repeat(100_000)).is_err());
    }

    proptest! {
        #[test]
        fn interpolation_never_panics(text in "[$A{}:?+é-]{0,30}") {
            let _ = filled(&text);
        }
    }
}
