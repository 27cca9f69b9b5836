//! Parses and expands the subset of Go's template syntax that specs use: placeholders, string
//! literals and trim markers.

use std::borrow::Cow;
use std::str::{Chars, FromStr};

/// Maximum characters of the user's text that an error quotes.
const EXCERPT_MAX: usize = 100;

/// A parsed template whose placeholders are of type `P`.
#[derive(Clone, Debug)]
pub struct Template<'a, P>(Vec<Piece<'a, P>>);

#[derive(Clone, Debug)]
enum Piece<'a, P> {
    Text(Cow<'a, str>),
    Placeholder(P),
}

/// Whether `text` has no template syntax, and so expands to itself.
#[must_use]
pub fn is_plain(text: &str) -> bool {
    !text.contains("{{")
}

impl<'a, P: FromStr<Err = String>> Template<'a, P> {
    /// Parses a template.
    ///
    /// # Errors
    /// Fails on the first placeholder that is unknown or not closed.
    pub fn parse(text: &'a str) -> Result<Self, String> {
        let (mut pieces, mut rest) = (Vec::new(), text);
        let plain = |text: &'a str| (!text.is_empty()).then(|| Piece::Text(text.into()));
        while let Some((mut before, mut action)) = rest.split_once("{{") {
            (action, rest) = split_action(action)
                .ok_or("a placeholder that begins with {{ has no closing }}")?;
            // "{{- x -}}" trims the surrounding whitespace.
            if let Some(inner) = action.strip_prefix("- ") {
                (before, action) = (before.trim_end(), inner);
            }
            if let Some(inner) = action.strip_suffix(" -") {
                (action, rest) = (inner, rest.trim_start());
            }
            pieces.extend(plain(before));
            pieces.push(match quoted(action.trim()) {
                Some(literal) => Piece::Text(literal),
                None => Piece::Placeholder(action.trim().parse()?),
            });
        }
        pieces.extend(plain(rest));
        Ok(Self(pieces))
    }

    pub(super) fn placeholders(&self) -> impl Iterator<Item = &P> {
        self.0.iter().filter_map(|piece| match piece {
            Piece::Placeholder(placeholder) => Some(placeholder),
            Piece::Text(_) => None,
        })
    }

    /// Returns the size of the expansion in bytes, or `None` as soon as it exceeds `limit`.
    pub fn measure<'v>(&self, limit: usize, value: impl Fn(&P) -> Cow<'v, str>) -> Option<usize> {
        self.0.iter().try_fold(0, |size, piece| {
            let more = match piece {
                Piece::Text(text) => text.len(),
                Piece::Placeholder(placeholder) => value(placeholder).len(),
            };
            Some(size + more).filter(|size| *size <= limit)
        })
    }

    /// Returns the expansion, or `None`, without building it, if it exceeds `limit` bytes.
    pub fn expand<'v>(&self, limit: usize, value: impl Fn(&P) -> Cow<'v, str>) -> Option<String> {
        let mut out = String::with_capacity(self.measure(limit, &value)?);
        for piece in &self.0 {
            match piece {
                Piece::Text(text) => out.push_str(text),
                Piece::Placeholder(placeholder) => out.push_str(&value(placeholder)),
            }
        }
        Some(out)
    }
}

pub(super) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Splits `text` at the first `}}` outside a string literal.
fn split_action(text: &str) -> Option<(&str, &str)> {
    let mut quote = None;
    let mut bytes = text.bytes().enumerate();
    while let Some((index, byte)) = bytes.next() {
        match (quote, byte) {
            (Some(b'"'), b'\\') => {
                bytes.next();
            }
            (Some(open), _) if byte == open => quote = None,
            (None, b'"' | b'`') => quote = Some(byte),
            (None, b'}') if text[index..].starts_with("}}") => {
                return Some((&text[..index], &text[index + 2..]));
            }
            _ => {}
        }
    }
    None
}

/// Returns the value of a Go string literal, in double quotes or backticks. The value is never
/// longer than `text`.
pub(super) fn quoted(text: &str) -> Option<Cow<'_, str>> {
    if let Some(raw) = text.strip_prefix('`') {
        let raw = raw.strip_suffix('`').filter(|raw| !raw.contains('`'))?;
        // Go drops carriage returns from raw strings.
        return Some(Cow::Owned(raw.replace('\r', "")));
    }
    let inner = text.strip_prefix('"')?.strip_suffix('"')?;
    if !inner.contains(['"', '\\']) {
        return Some(Cow::Borrowed(inner));
    }
    let mut value = String::with_capacity(inner.len());
    let mut chars = inner.chars();
    while let Some(next) = chars.next() {
        value.push(match next {
            '"' => return None,
            '\\' => unescape(&mut chars)?,
            other => other,
        });
    }
    Some(Cow::Owned(value))
}

/// Decodes the Go escape sequence that follows a backslash. Refuses byte escapes above 127: the
/// result must be UTF-8.
fn unescape(chars: &mut Chars<'_>) -> Option<char> {
    match chars.next()? {
        'a' => Some('\x07'),
        'b' => Some('\x08'),
        'f' => Some('\x0c'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        'v' => Some('\x0b'),
        same @ ('"' | '\\') => Some(same),
        'x' => char::from_u32(digits(chars, 2, 16)?).filter(char::is_ascii),
        'u' => char::from_u32(digits(chars, 4, 16)?),
        'U' => char::from_u32(digits(chars, 8, 16)?),
        '0' => char::from_u32(digits(chars, 2, 8)?),
        '1' => char::from_u32(0o100 + digits(chars, 2, 8)?),
        _ => None,
    }
}

/// Reads a number of exactly `count` digits, at most 8.
fn digits(chars: &mut Chars<'_>, count: usize, radix: u32) -> Option<u32> {
    let mut number = 0;
    for _ in 0..count {
        number = number * radix + chars.next()?.to_digit(radix)?;
    }
    Some(number)
}
