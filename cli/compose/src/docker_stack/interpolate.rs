//! Variable interpolation as in `docker stack deploy`: defaults are literal and end at the first
//! `}`, and a name without braces can have a default too, as in `$TAG-latest`.

use crate::interpolate::{LENGTH_MAX, Lookup, name};

/// Interpolates a string. Returns `None` if Docker rejects it.
pub fn interpolate(text: &str, variable: Lookup<'_>) -> Option<String> {
    let (mut filled, mut rest) = (String::new(), text);
    // Docker forgets an error when a later expression is valid.
    let mut is_valid = true;
    while let Some((before, after)) = rest.split_once('$') {
        filled.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            filled.push('$');
            rest = after;
            continue;
        }
        let found = match after.strip_prefix('{') {
            Some(inside) => match split_expression(inside) {
                // No `}` follows. Giving up here keeps the scan linear.
                Some((_, "")) => return None,
                found => found.and_then(|(found, after)| Some((found, after.strip_prefix('}')?))),
            },
            None => split_expression(after),
        };
        let value = found.and_then(|(expression, _)| evaluate(expression, variable));
        is_valid = value.is_some();
        filled.push_str(&value.unwrap_or_default());
        rest = found.map_or(after, |(_, after)| after);
        if filled.len() > LENGTH_MAX {
            return None;
        }
    }
    is_valid.then(|| filled + rest)
}

/// Splits off a name and, if an operator follows it, everything up to the next `}`.
fn split_expression(text: &str) -> Option<(&str, &str)> {
    let name = name(text);
    let after = &text[name.len()..];
    let operator = after.strip_prefix(':').unwrap_or(after);
    let end = if operator.starts_with(['-', '?']) {
        text.find('}').unwrap_or(text.len())
    } else {
        name.len()
    };
    (!name.is_empty()).then(|| text.split_at(end))
}

/// Evaluates an expression. Docker tries the operators in a fixed order, wherever they occur.
fn evaluate(expression: &str, variable: Lookup<'_>) -> Option<String> {
    for operator in [":-", "-", ":?", "?"] {
        if let Some((name, operand)) = expression.split_once(operator) {
            let value = variable(name);
            let value = value.filter(|value| !operator.starts_with(':') || !value.is_empty());
            return value.or_else(|| operator.ends_with('-').then(|| operand.to_owned()));
        }
    }
    Some(variable(expression).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_those_of_docker_stack() {
        let variable = |name: &str| (name == "A").then(|| "a".to_owned());
        for (text, value) in [
            ("$A ${A} $$A ${NONE:-b}", Some("a a $A b")),
            ("${NONE:-${A}}", Some("${A}")),
            ("${A:-${NONE}}", Some("a}")),
            ("$A-suffix", Some("a")),
            ("${A:?must-be-set}", Some("be-set")),
            ("${NONE?}", None),
            ("${A:+b}", None),
            ("5$", None),
        ] {
            assert_eq!(interpolate(text, &variable).as_deref(), value, "{text}");
        }
    }
}
