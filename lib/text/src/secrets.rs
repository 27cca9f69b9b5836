//! Masks secrets in messages. No I/O.
//!
//! Code that reads a secret never quotes it. This module covers the rest: a secret within other
//! input, such as the password in a URL, and a secret in the wrong place, such as a key where a
//! path belongs. Every error and log line passes through [`mask`] as it leaves its program.

use std::borrow::Cow;
use std::ops::Range;

/// The text that replaces a secret.
pub const MASK: &str = "********";
/// A setting may hold a credential if its name contains one of these.
const SECRET_WORDS: [&str; 6] = ["pass", "pwd", "secret", "token", "key", "credential"];
/// The endings of names whose values [`mask`] hides. They are narrower than [`SECRET_WORDS`],
/// because messages also say "key=value" and "tls-secret=NAME".
const PASSWORD_ENDINGS: [&str; 6] = ["pass", "passwd", "password", "passphrase", "pwd", "token"];
/// Words with such an ending that name no password.
const OTHER_WORDS: [&str; 2] = ["bypass", "compass"];
/// The prefixes of join tokens and unlock keys.
const TOKEN_PREFIXES: [&str; 2] = ["SWMTKN-1-", "SWMKEY-1-"];

/// Whether a variable or an option of this name may hold a credential.
#[must_use]
pub fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

/// Masks what is recognisably secret: PEM private keys, PEM in base64, join tokens, unlock keys, the credentials
/// in URLs, and values such as that of `password=`. JSON stays valid.
#[must_use]
pub fn mask(text: &str) -> Cow<'_, str> {
    let mut text = Cow::Borrowed(text);
    for find in [
        private_key,
        encoded_pem,
        token,
        url_credentials,
        password_value,
    ] {
        let (mut masked, mut rest) = (String::new(), &*text);
        while let Some(secret) = find(rest) {
            masked.extend([&rest[..secret.start], MASK]);
            rest = &rest[secret.end..];
        }
        if !masked.is_empty() {
            text = Cow::Owned(masked + rest);
        }
    }
    text
}

/// Masks the credentials in one address, such as "//user:password@host/share" or
/// "user:password@host". Unlike [`mask`], it needs no scheme, and allows any password.
#[must_use]
pub fn mask_address(address: &str) -> Cow<'_, str> {
    let Some((before, host)) = address.rsplit_once('@') else {
        return address.into();
    };
    let scheme = before.split_once("//").map(|(scheme, _)| scheme);
    let scheme = scheme.filter(|scheme| scheme.is_empty() || scheme.ends_with(':'));
    let (start, credentials) = before.split_at(scheme.map_or(0, |scheme| scheme.len() + 2));
    if credentials.contains(':') {
        format!("{start}{MASK}@{host}").into()
    } else {
        address.into()
    }
}

/// Returns the length of the start of `text` that consists of `is_part` characters. A final
/// backslash is left out, because it may escape a quote.
fn run(text: &str, is_part: impl Fn(char) -> bool) -> usize {
    let end = text.find(|c| !is_part(c)).unwrap_or(text.len());
    text[..end].trim_end_matches('\\').len()
}

/// Finds a PEM private key, with or without line breaks. A message may have cut off its end.
fn private_key(text: &str) -> Option<Range<usize>> {
    const LABEL_END: &str = "PRIVATE KEY-----";
    let label = text.find(LABEL_END)?;
    let body = label + LABEL_END.len();
    let start = text[..label].rfind("-----").unwrap_or(label);
    let rest = &text[body..];
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || c.is_whitespace() || "+/=\\".contains(c);
    let length = match rest.find(LABEL_END) {
        Some(next) if rest[..next].contains("-----END ") => next + LABEL_END.len(),
        _ => run(rest, is_base64),
    };
    Some(start..body + length)
}

/// Finds a PEM file in base64, which is how variables of CI systems often hold a key.
fn encoded_pem(text: &str) -> Option<Range<usize>> {
    /// The encoding of "-----BEGIN", as far as it does not depend on what follows.
    const START: &str = "LS0tLS1CRUdJT";
    let start = text.find(START)?;
    let is_part = |c: char| c.is_ascii_alphanumeric() || "+/=\\\r\n".contains(c);
    Some(start..start + run(&text[start..], is_part))
}

/// Finds a join token or an unlock key.
fn token(text: &str) -> Option<Range<usize>> {
    text.match_indices("SWM").find_map(|(at, _)| {
        let mut prefixes = TOKEN_PREFIXES.iter();
        let rest = prefixes.find_map(|prefix| text[at..].strip_prefix(prefix))?;
        let start = text.len() - rest.len();
        let length = run(rest, |c| c.is_ascii_alphanumeric() || "+/=-".contains(c));
        (length > 0).then_some(start..start + length)
    })
}

/// Finds the credentials in "//user:password@host", or in `https://token@host`.
fn url_credentials(text: &str) -> Option<Range<usize>> {
    let mut searched = 0;
    while let Some(at) = text[searched..].find("//") {
        let start = searched + at + 2;
        searched = start + run(&text[start..], |c| !c.is_whitespace() && c != '"');
        let Some((credentials, _)) = text[start..searched].rsplit_once('@') else {
            continue;
        };
        // The "@" may also be in the path, as in "//host:5000/image@sha256:…".
        let is_secret = match credentials.split_once('/') {
            Some((authority, _)) => authority
                .rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_err()),
            None => {
                credentials.contains(':')
                    || ["https://", "http://"]
                        .iter()
                        .any(|it| text[..start].ends_with(it))
            }
        };
        if is_secret && !credentials.is_empty() {
            return Some(start..start + credentials.len());
        }
    }
    None
}

/// Finds the value in "password=value". It ends at a space or a quote, since it may contain commas.
fn password_value(text: &str) -> Option<Range<usize>> {
    text.match_indices('=').find_map(|(at, _)| {
        let before = text[..at].trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let name = text[before.len()..at].to_ascii_lowercase();
        let has_ending = |endings: &[&str]| endings.iter().any(|it| name.ends_with(it));
        if !has_ending(&PASSWORD_ENDINGS) || has_ending(&OTHER_WORDS) {
            return None;
        }
        let rest = &text[at + 1..];
        let word = text[..at]
            .rsplit(char::is_whitespace)
            .next()
            .unwrap_or_default();
        if rest.starts_with('=') && word.contains(".labels.") {
            // It is a constraint, such as "node.labels.token==a".
            return None;
        }
        let value = match quoted(rest) {
            Some(value) => value,
            None => {
                let word = &rest[..run(rest, |c| !c.is_whitespace() && c != '"')];
                0..word.trim_end_matches(['\'', '`', ':']).len()
            }
        };
        (!value.is_empty()).then_some(at + 1 + value.start..at + 1 + value.end)
    })
}

/// Finds the text between the quotes at the start of `text`, which may be escaped. A quote that is
/// followed by punctuation or a space closes an enclosing string instead.
fn quoted(text: &str) -> Option<Range<usize>> {
    let inner = text.strip_prefix('\\').unwrap_or(text).strip_prefix('"')?;
    if inner.starts_with(|c: char| c.is_whitespace() || ",:;.)]}".contains(c)) {
        return None;
    }
    let start = text.len() - inner.len();
    Some(start..start + run(inner, |c| c != '"' && c != '\n'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognisable_secrets_are_masked() {
        let key = "-----BEGIN EC PRIVATE KEY-----\nc2Vz\nYW1l\n-----END EC PRIVATE KEY-----";
        for (text, expected) in [
            (format!("open {key}: too long"), "open ********: too long"),
            (
                format!("{key:?} and {key:?}"),
                "\"********\" and \"********\"",
            ),
            (format!("{:?}…", &key[..38]), "\"********\"…"),
            (format!("'{0}': {0}.", &key[..38]), "'********': ********."),
            ("no LS0tLS1CRUdJTiB/a+\nb==: no".into(), "no ********: no"),
            ("PGPASS=a pwd==b".into(), "PGPASS=******** pwd=********"),
            ("'SWMTKN-1-a-b'".into(), "'SWMTKN-1-********'"),
            ("SWMKEY-1-a+/b: no".into(), "SWMKEY-1-********: no"),
            ("get ssh://me:p@s/s@h/a".into(), "get ssh://********@h/a"),
            ("//a/b https://t0ken@h".into(), "//a/b https://********@h"),
            (
                "http://t0ken@h db_pass=a".into(),
                "http://********@h db_pass=********",
            ),
            (r#"token="a b" c"#.into(), r#"token="********" c"#),
            (r#"["pwd=\"a b\""]"#.into(), r#"["pwd=\"********\""]"#),
            ("in 'o=Password=a,b'".into(), "in 'o=Password=********'"),
            (r#"{"a":"\"pwd=é\""}"#.into(), r#"{"a":"\"pwd=********\""}"#),
        ] {
            assert_eq!(mask(&text), expected);
            assert_eq!(mask(expected), expected);
        }
    }

    #[test]
    fn other_text_is_unchanged() {
        for text in [
            "ssh://root@h1:22 and https://r.test:5000/app@sha256:ab",
            "--label-add bypass=true --constraint-rm node.labels.token==a",
            r#"{"a":"pwd=","b":"c"}"#,
            "it must start with \"SWMTKN-1-\"",
            "a key=value pair, é=1, tls-secret=shop or password= ",
        ] {
            assert_eq!(mask(text), text);
        }
    }

    #[test]
    fn an_address_may_have_any_password() {
        assert_eq!(mask_address("me:a //b@h"), "********@h");
        assert_eq!(mask_address("tcp://me:1/\"@h"), "tcp://********@h");
        assert_eq!(mask_address("ssh://me@h:22"), "ssh://me@h:22");
    }
}
