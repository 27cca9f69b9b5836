//! Validates names, labels and other strings.

use std::collections::BTreeMap;

use super::Invalid;
use crate::names::is_dns_label;

/// Longest name of an object, one DNS label.
const NAME_MAX: usize = 63;
/// Longest domain name.
const DOMAIN_MAX: usize = 253;
/// Maximum number of labels per object.
const LABELS_MAX: usize = 1024;
/// Longest key of a label or variable, in bytes.
const KEY_MAX: usize = 256;
/// Maximum length of a string in bytes: the kernel's limit for one argument.
const TEXT_MAX: usize = 128 << 10;

/// Validates an object name by Swarm's rule: `^[a-zA-Z0-9](?:[-_]*[A-Za-z0-9]+)*$`, at most 63
/// characters.
pub fn name(name: &str) -> Result<(), Invalid> {
    if name.is_empty() {
        return Err(Invalid::argument("name must be provided"));
    }
    if !is_dns_label(name) {
        return Err(Invalid::argument(
            "name must be valid as a DNS name component",
        ));
    }
    if name.len() > NAME_MAX {
        return Err(Invalid::argument("name must be 63 characters or fewer"));
    }
    Ok(())
}

/// Validates a dotted DNS name: a host, an alias or a search domain.
pub fn domain(what: &str, text: &str) -> Result<(), Invalid> {
    let well_formed = text.len() <= DOMAIN_MAX
        && text
            .split('.')
            .all(|label| label.len() <= NAME_MAX && is_dns_label(label));
    if well_formed {
        Ok(())
    } else {
        Err(Invalid::argument(format!(
            "{what} {} is not a valid DNS name",
            quoted(text)
        )))
    }
}

/// Validates the number and size of labels. Keys must have no control characters.
pub fn labels(what: &str, labels: &BTreeMap<String, String>) -> Result<(), Invalid> {
    count(what, labels.len(), LABELS_MAX)?;
    for (key, value) in labels {
        if key.is_empty() {
            return Err(Invalid::argument(format!("{what} has an empty key")));
        }
        if key.len() > KEY_MAX || key.chars().any(char::is_control) {
            return Err(Invalid::argument(format!(
                "{what} key {} must have at most {KEY_MAX} bytes and no control characters",
                quoted(key)
            )));
        }
        short(what, value)?;
    }
    Ok(())
}

/// Validates an environment variable: `KEY=value` or `KEY`. The error quotes neither part: the
/// value may be a password, and an invalid key may be a value that lacks its key.
pub fn variable(text: &str) -> Result<(), Invalid> {
    let key = text.split_once('=').map_or(text, |(key, _)| key);
    if key.is_empty() || key.len() > KEY_MAX || key.chars().any(|c| c.is_control()) {
        return Err(Invalid::argument(format!(
            "invalid environment variable: its name must have 1 to {KEY_MAX} bytes and no control characters"
        )));
    }
    short("environment variable", text)
}

/// Checks that the string can be passed to the kernel: bounded in size, without NUL bytes.
pub fn short(what: &str, text: &str) -> Result<(), Invalid> {
    if text.len() > TEXT_MAX {
        return Err(Invalid::argument(format!(
            "{what} has {} bytes, more than the limit of {TEXT_MAX}",
            text.len()
        )));
    }
    if text.contains('\0') {
        return Err(Invalid::argument(format!("{what} contains a zero byte")));
    }
    Ok(())
}

/// Checks that the string has at most 256 bytes and no control characters, such as newlines.
pub fn line(what: &str, text: &str) -> Result<(), Invalid> {
    if is_line(text) {
        return Ok(());
    }
    secret_line(&format!("{what} {}", quoted(text)), text)
}

/// Like [`line()`], for a string that may hold a credential. The error does not quote it.
pub fn secret_line(what: &str, text: &str) -> Result<(), Invalid> {
    if is_line(text) {
        return Ok(());
    }
    Err(Invalid::argument(format!(
        "{what} must be one line of at most {KEY_MAX} bytes"
    )))
}

fn is_line(text: &str) -> bool {
    text.len() <= KEY_MAX && !text.chars().any(char::is_control)
}

/// Checks that `number` is at most `limit`.
pub fn count(what: &str, number: usize, limit: usize) -> Result<(), Invalid> {
    if number > limit {
        return Err(Invalid::argument(format!(
            "{what} has {number} values, more than the limit of {limit}"
        )));
    }
    Ok(())
}

/// Quotes and escapes user input for an error message, truncated to 80 characters.
#[must_use]
pub fn quoted(text: &str) -> String {
    const SHOWN: usize = 80;
    match text.char_indices().nth(SHOWN) {
        Some((at, _)) => format!("{:?}…", &text[..at]),
        None => format!("{text:?}"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_follow_swarms_rule_and_texts() {
        for good in ["a", "web", "web-1", "my_web", "A--b", "0", &"x".repeat(63)] {
            assert_eq!(name(good), Ok(()), "{good}");
        }
        for bad in ["-web", "web-", "we b", "web.1", "wéb", "_a", "a/b"] {
            assert_eq!(
                name(bad).unwrap_err().to_string(),
                "name must be valid as a DNS name component",
                "{bad}"
            );
        }
        assert_eq!(
            name(&"x".repeat(64)).unwrap_err().to_string(),
            "name must be 63 characters or fewer"
        );
    }

    #[test]
    fn a_label_key_may_contain_spaces_but_no_control_characters() {
        let check = |key: &str| labels("label", &BTreeMap::from([(key.to_owned(), String::new())]));
        assert!(check("cost centre").is_ok());
        assert!(check("cost\ncentre").is_err());
    }

    proptest! {
        #[test]
        fn no_text_makes_a_check_panic(text in any::<String>(), other in any::<String>()) {
            let _ = name(&text);
            let _ = domain("alias", &text);
            let _ = variable(&text);
            let _ = short("argument", &text);
            let _ = line("user", &text);
            let _ = labels("label", &BTreeMap::from([(text.clone(), other)]));
            let _ = quoted(&text);
        }

        #[test]
        fn an_accepted_name_is_one_dns_label(text in "[a-zA-Z0-9_.-]{0,70}") {
            if name(&text).is_ok() {
                prop_assert!(text.len() <= 63 && !text.contains('.'));
                prop_assert!(domain("alias", &text).is_ok());
            }
        }
    }
}
