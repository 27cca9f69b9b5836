//! Describes why an interpolated value is incomplete. No I/O.

use std::fmt;
use std::rc::Rc;

use swarm_text::secrets::{is_secret_name, mask};

/// A variable that was not set when a value was interpolated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unset {
    Named(Rc<str>),
    /// Its name is probably the rest of a password, so no message shows it.
    InPassword,
}

impl Unset {
    /// Describes the variable `name` in `text`, which is the value of `key` as it is written.
    pub fn new(key: &str, text: &str, name: &str) -> Self {
        if is_part_of_password(key, text, name) {
            Self::InPassword
        } else {
            Self::Named(name.into())
        }
    }
}

/// A variable of an environment file whose value lacks that of an unset variable.
#[derive(Clone, Debug)]
pub struct Incomplete {
    pub name: String,
    pub unset: Unset,
}

impl fmt::Display for Incomplete {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match &self.unset {
            Unset::Named(unset) => write!(
                out,
                "the variable {name} is built from {unset}, which is not set"
            ),
            Unset::InPassword => write!(
                out,
                "in the value of {name}, the word after a `$` is taken for a variable, which is \
                 not set (single quotes keep a `$`)"
            ),
        }
    }
}

/// Returns whether the unset variable `name` in `text` is probably the rest of a password that
/// contains a dollar sign, as in `PASSWORD: pa$sword`.
fn is_part_of_password(key: &str, text: &str, name: &str) -> bool {
    let value = text.split_once('=').map_or(text, |(_, value)| value);
    let is_conventional = !name.contains(char::is_lowercase);
    let begins_word = |(at, _)| at == 0 || text[..at].ends_with([':', '=', '/', ' ']);
    let is_intended = text.contains(&format!("${{{name}"))
        || value.strip_prefix('$') == Some(name)
        || (is_conventional && text.match_indices(&format!("${name}")).any(begins_word));
    let field = key.rsplit('.').next().unwrap_or(key);
    let before = text.split('$').next().unwrap_or(text);
    !is_intended
        && (is_secret_name(field)
            || (before.contains(['=', ' ']) && is_secret_name(before))
            || mask(text) != text)
}
