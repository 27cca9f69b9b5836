//! Reads the users of basic authentication from a secret in the format of `htpasswd`. Pure.

use std::collections::BTreeMap;

use swarm_text::{Decoded, numbered_lines};

/// Maximum size of a file in bytes. Every node holds all of them in memory.
const SIZE_MAX: usize = 64 << 10;
/// Maximum length of a user's name in bytes.
const NAME_MAX: usize = 255;
/// Maximum cost of bcrypt. Each wrong password takes about a second of a node's CPU time at this cost.
const COST_MAX: u8 = 14;
const REMEDY: &str = "create each line with `htpasswd -nB USER`";

/// Returns the hash of each user's password.
///
/// Fails with a phrase that follows the secret's name. It quotes nothing, because a line may hold a
/// password, and its reader may have no access to the secret.
pub(crate) fn parse(data: &[u8]) -> Result<BTreeMap<String, String>, String> {
    if data.len() > SIZE_MAX {
        return Err(format!(
            "is larger than {} KiB: use forward-auth for that many users",
            SIZE_MAX >> 10
        ));
    }
    let decoded = Decoded::new(data);
    if let Some(number) = decoded.damaged_line() {
        return Err(format!("is not text in line {number}: save it as UTF-8"));
    }
    // Each file of a concatenation may bring a byte order mark.
    let text = decoded.text.replace('\u{feff}', "");
    let mut users = BTreeMap::new();
    for (number, line) in numbered_lines(&text) {
        let problem = |what: &str| format!("has {what} in line {number}: {REMEDY}");
        // A comment may follow a second colon.
        let mut fields = line.trim_end().split(':');
        let (Some(name), Some(hash)) = (fields.next(), fields.next()) else {
            return Err(problem("no USER:HASH"));
        };
        if !(1..=NAME_MAX).contains(&name.len()) || name.contains(char::is_control) {
            return Err(problem("an invalid user name"));
        }
        check_hash(hash).map_err(|what| problem(&what))?;
        if users.insert(name.to_owned(), hash.to_owned()).is_some() {
            return Err(format!("repeats a user in line {number}: keep one line"));
        }
    }
    if users.is_empty() {
        Err(format!("has no users: {REMEDY}"))
    } else {
        Ok(users)
    }
}

fn check_hash(hash: &str) -> Result<(), String> {
    let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || b"./".contains(&byte);
    let has_digits = |text: &str, count| text.len() == count && text.bytes().all(is_digit);
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "apr1", salt, digest] if salt.len() <= 8 && has_digits(digest, 22) => Ok(()),
        ["", "2a" | "2b" | "2y", cost, rest] if has_digits(cost, 2) && has_digits(rest, 53) => {
            match cost.parse::<u8>() {
                Ok(4..=COST_MAX) => Ok(()),
                _ => Err(format!("a bcrypt cost that is not from 4 to {COST_MAX}")),
            }
        }
        ["", "", ..] => Err("doubled dollar signs, which only a Compose file needs,".to_owned()),
        _ => Err("a password that is hashed with neither bcrypt nor apr1".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APR1: &str = "$apr1$r31.....$HqJZimcKQFAMYayBlzkrA/";

    fn bcrypt(cost: &str) -> String {
        format!("$2y${cost}${}", "a".repeat(53))
    }

    #[test]
    fn a_file_is_read_as_any_editor_saves_it() {
        let strong = bcrypt("14");
        let text = format!("\u{feff}# staff\r\n\r\nann:{APR1} \r\njörg:{strong}:admin");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let expected = [("ann".to_owned(), APR1.to_owned()), ("jörg".into(), strong)];
        for data in [text.as_bytes(), &utf16] {
            assert_eq!(parse(data), Ok(BTreeMap::from(expected.clone())));
        }
    }

    #[test]
    fn an_unusable_file_is_refused_without_quoting_it() {
        for (text, cause) in [
            ("# nobody".to_owned(), "no users"),
            ("hunter2".to_owned(), "no USER:HASH in line 1"),
            ("\nann:hunter2".to_owned(), "line 2: create each line with"),
            ("ann:{SHA}hunter2=".to_owned(), "neither bcrypt"),
            (format!("ann:{}", &APR1[..30]), "neither bcrypt"),
            (format!("ann:{}", APR1.replace('$', "$$")), "doubled"),
            (format!("ann:{}", bcrypt("15")), "from 4 to 14"),
            (format!(":{APR1}"), "user name"),
            (format!("ann:{APR1}\nann:{APR1}"), "repeats"),
            ("#".repeat(SIZE_MAX + 1), "64 KiB"),
        ] {
            let why = parse(text.as_bytes()).unwrap_err();
            assert!(why.contains(cause) && !why.contains("hunter2"), "{why}");
        }
    }
}
