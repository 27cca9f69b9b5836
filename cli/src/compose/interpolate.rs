//! Variable interpolation in Compose values: `$X`, `${X:-default}` and similar forms. No I/O.

use std::collections::BTreeSet;

/// Maximum nesting depth of default values.
const DEPTH_MAX: usize = 20;
/// Maximum size of a string after interpolation, in bytes.
const LENGTH_MAX: usize = 8 << 20;

/// Substitutes variables in strings, and records the variables that are not set.
pub struct Interpolator<'a> {
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// Variables that were referenced but are not set.
    pub unset: BTreeSet<String>,
}

impl Interpolator<'_> {
    /// Interpolates a whole string.
    pub fn interpolate(&mut self, text: &str) -> Result<String, String> {
        let mut rest = text;
        self.part(&mut rest, 0, true)
    }

    /// Interpolates to the end of the string or, inside braces (`depth > 0`), to the closing brace.
    fn part(&mut self, rest: &mut &str, depth: usize, is_used: bool) -> Result<String, String> {
        if depth > DEPTH_MAX {
            return Err(format!(
                "variables are nested more than {DEPTH_MAX} levels deep"
            ));
        }
        let mut filled = String::new();
        loop {
            let next = rest.find(|c| c == '$' || (depth > 0 && c == '}'));
            let Some(at) = next else {
                if depth > 0 {
                    return Err("`${` needs a closing `}`, e.g. ${TAG:-latest}".to_owned());
                }
                filled.push_str(rest);
                *rest = "";
                return Ok(filled);
            };
            filled.push_str(&rest[..at]);
            let is_end = rest[at..].starts_with('}');
            *rest = &rest[at + 1..];
            if is_end {
                return Ok(filled);
            }
            filled.push_str(&self.variable(rest, depth, is_used)?);
            if filled.len() > LENGTH_MAX {
                return Err("the value is larger than 8 MB after interpolation".to_owned());
            }
        }
    }

    /// Expands the expression that follows a dollar sign.
    fn variable(&mut self, rest: &mut &str, depth: usize, is_used: bool) -> Result<String, String> {
        if let Some(after) = rest.strip_prefix('$') {
            *rest = after;
            return Ok("$".to_owned());
        }
        if let Some(after) = rest.strip_prefix('{') {
            *rest = after;
            return self.braced(rest, depth, is_used);
        }
        let name = name(rest);
        if !name.is_empty() {
            *rest = &rest[name.len()..];
            return Ok(self.plain(name, is_used));
        }
        // No variable follows, so the dollar sign is literal, as in Compose.
        Ok("$".to_owned())
    }

    fn plain(&mut self, name: &str, is_used: bool) -> String {
        let value = (self.variable)(name);
        if value.is_none() && is_used {
            self.unset.insert(name.to_owned());
        }
        value.unwrap_or_default()
    }

    fn braced(&mut self, rest: &mut &str, depth: usize, is_used: bool) -> Result<String, String> {
        let name = name(rest);
        let invalid =
            || "`${` must be followed by a variable name and `}`, e.g. ${TAG:-latest}".to_owned();
        if name.is_empty() {
            return Err(invalid());
        }
        *rest = &rest[name.len()..];
        if let Some(after) = rest.strip_prefix('}') {
            *rest = after;
            return Ok(self.plain(name, is_used));
        }
        // With a colon, an empty value counts as unset.
        let after_colon = rest.strip_prefix(':');
        let operator = after_colon.unwrap_or(rest).chars().next();
        let Some(operator @ ('-' | '+' | '?')) = operator else {
            return Err(invalid());
        };
        *rest = &after_colon.unwrap_or(rest)[1..];
        let value =
            (self.variable)(name).filter(|value| after_colon.is_none() || !value.is_empty());
        let wants_other = value.is_some() == (operator == '+');
        let other = self.part(rest, depth + 1, is_used && wants_other)?;
        match (operator, value) {
            ('+', None) => Ok(String::new()),
            ('+', Some(_)) | ('-', None) => Ok(other),
            ('?', None) if is_used => Err(match other.as_str() {
                "" => format!("the variable {name} must be set"),
                why => format!("the variable {name} must be set: {why}"),
            }),
            (_, value) => Ok(value.unwrap_or_default()),
        }
    }
}

/// Returns the variable name at the start of `text`; empty if there is none.
fn name(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let name = &text[..end.unwrap_or(text.len())];
    match name.starts_with(|c: char| c.is_ascii_digit()) {
        true => "",
        false => name,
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
        let mut interpolator = Interpolator {
            variable: &variable,
            unset: BTreeSet::new(),
        };
        interpolator.interpolate(text)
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
