//! Apache's variant of MD5-crypt, which `htpasswd` and most guides use by default.

use md5::{Digest as _, Md5};

const MAGIC: &str = "$apr1$";
const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The order in which the bytes of the digest are written.
const ORDER: [usize; 16] = [0, 6, 12, 1, 7, 13, 2, 8, 14, 3, 9, 15, 4, 10, 5, 11];

/// Hashes `password` with the salt of `hash`. Returns `None` if that is of another kind.
pub fn hash_like(password: &[u8], hash: &str) -> Option<String> {
    let (salt, _) = hash.strip_prefix(MAGIC)?.split_once('$')?;
    let digest = digest(password, salt.as_bytes());
    let mut text = format!("{MAGIC}{salt}$");
    for group in ORDER.chunks(3) {
        let bits = group
            .iter()
            .fold(0, |bits, at| bits << 8 | usize::from(digest[*at]));
        text.extend((0..=group.len()).map(|digit| char::from(ALPHABET[bits >> (6 * digit) & 63])));
    }
    Some(text)
}

fn digest(password: &[u8], salt: &[u8]) -> [u8; 16] {
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let mixed = md5(&[password, salt, password]);
    let mut input = [password, MAGIC.as_bytes(), salt].concat();
    input.extend(mixed.iter().cycle().take(password.len()));
    let mut length = password.len();
    while length > 0 {
        input.push(if length & 1 == 1 { 0 } else { password[0] });
        length >>= 1;
    }
    (0..1000).fold(md5(&[&input]), |last, round| {
        let (first, end) = match round % 2 {
            0 => (&last[..], password),
            _ => (password, &last[..]),
        };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        md5(&[first, salt, middle, end])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_equal_those_of_openssl() {
        for (password, hash) in [
            ("myPassword", "$apr1$r31.....$HqJZimcKQFAMYayBlzkrA/"),
            (
                "a pässword of more than sixteen bytes",
                "$apr1$a$l7i9LdZL7O/fDCFqHsQf1/",
            ),
        ] {
            assert_eq!(hash_like(password.as_bytes(), hash).unwrap(), hash);
            assert_ne!(hash_like(b"", hash).unwrap(), hash);
        }
    }
}
