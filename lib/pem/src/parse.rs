//! Parses PEM text, and explains why it is invalid. No I/O.

use std::borrow::Cow;

use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use swarm_text::Decoded;

const DASHES: &str = "-----";
const BEGIN: &str = "-----BEGIN ";
/// The joint of two files, of which the first lacks its last line break.
const JOINT: &str = "----------BEGIN";

/// Why PEM data cannot be used, as a phrase that follows the name of its file or secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// A block is on one line, or has `\n` in place of its line breaks.
    #[error(
        "is not valid PEM: its line breaks are missing; write a variable with quotes, as in echo \"$KEY\", and replace each \\n with a line break"
    )]
    MissingLineBreaks,
    /// Spaces or quotes precede the first line of a block.
    #[error("is not valid PEM: remove the indentation or the quotes before its BEGIN line")]
    Indented,
    /// A block has no matching last line.
    #[error("is not valid PEM: an END line is missing; copy the whole file again")]
    Truncated,
    /// A block has a malformed first line, or is not Base64.
    #[error("is not valid PEM: a block is damaged; copy the file again")]
    Damaged,
    /// The key is protected by a passphrase.
    #[error("has an encrypted key; decrypt it with `openssl pkey`")]
    Encrypted,
    /// No block is a certificate.
    #[error("has no PEM certificate; convert another format with `openssl x509`")]
    NoCertificate,
    /// No block is a private key.
    #[error("has no unencrypted PEM private key; convert another format with `openssl pkey`")]
    NoKey,
}

/// Returns all certificates, of which there is at least one.
///
/// # Errors
/// Fails if there is none, or if any block is malformed.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let text = normalized(pem);
    match blocks(&text).collect::<Result<Vec<_>, _>>() {
        Ok(all) if all.is_empty() => Err(explain(&text, PemError::NoCertificate)),
        Ok(all) => Ok(all),
        Err(error) => Err(explain(&text, error)),
    }
}

/// Returns the certificates of a CA bundle, skipping malformed ones.
///
/// # Errors
/// Fails if none is left.
pub fn roots(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let readable: Vec<_> = blocks(&normalized(pem)).flatten().collect();
    if readable.is_empty() {
        certificates(pem)
    } else {
        Ok(readable)
    }
}

/// Returns the first private key.
///
/// # Errors
/// Fails if there is none, or if it or a block before it is malformed.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let text = normalized(pem);
    let first = blocks(&text).next().unwrap_or(Err(PemError::NoKey));
    first.map_err(|error| explain(&text, error))
}

/// Returns PEM data as UTF-8. Repairs a concatenation of files: removes the byte order marks that
/// files from Windows bring, and adds the line break that a file may lack at its end.
#[must_use]
pub fn normalized(pem: &[u8]) -> Cow<'_, str> {
    match str::from_utf8(pem) {
        Ok(text) if text.is_ascii() && !pem.contains(&0) && !text.contains(JOINT) => text.into(),
        _ => {
            let text = Decoded::new(pem).text.replace('\u{feff}', "");
            text.replace(JOINT, "-----\n-----BEGIN").into()
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the one caller")]
fn blocks<T: PemObject>(text: &str) -> impl Iterator<Item = Result<T, PemError>> {
    T::pem_slice_iter(text.as_bytes()).map(|block| {
        block.map_err(|error| match error {
            pem::Error::MissingSectionEnd { .. } => PemError::Truncated,
            _ => PemError::Damaged,
        })
    })
}

/// Returns the mistake in `text` that has led to `symptom`, or else `symptom` itself.
fn explain(text: &str, symptom: PemError) -> PemError {
    for line in text.split(['\n', '\r']) {
        let Some((before, rest)) = line.split_once(BEGIN) else {
            continue;
        };
        let after = rest.split_once(DASHES).map_or("", |(_, after)| after);
        if after.contains(char::is_alphanumeric) {
            return PemError::MissingLineBreaks;
        }
        if !before.is_empty() {
            return PemError::Indented;
        }
    }
    let is_encrypted = text.contains(",ENCRYPTED") || text.contains("BEGIN ENCRYPTED PRIVATE KEY");
    if is_encrypted && symptom != PemError::NoCertificate {
        PemError::Encrypted
    } else {
        symptom
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nc2Vz\nYW1l\n-----END PRIVATE KEY-----\n";
    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nb3Blbg==\n-----END CERTIFICATE-----\n";

    #[test]
    fn files_from_any_editor_are_read() {
        let windows = format!("\u{feff}{CERTIFICATE}\u{feff}{KEY}").replace('\n', "\r\n");
        for pem in [
            format!("Bag Attributes\n{KEY}{CERTIFICATE}").into_bytes(),
            format!("{}{KEY}", CERTIFICATE.trim_end()).into_bytes(),
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            windows.into_bytes(),
        ] {
            assert_eq!(private_key(&pem).unwrap().secret_der(), b"sesame");
            assert_eq!(certificates(&pem).unwrap(), [b"open"[..].into()]);
        }
    }

    #[test]
    fn each_mistake_is_named() {
        let escaped = KEY.replace('\n', "\\n");
        let header = "-\nProc-Type: 4,ENCRYPTED\n\nc2Vz";
        for (pem, expected) in [
            (KEY.replace('\n', " "), PemError::MissingLineBreaks),
            (KEY.replace('\n', ""), PemError::MissingLineBreaks),
            (format!("\"{escaped}\""), PemError::MissingLineBreaks),
            (escaped, PemError::MissingLineBreaks),
            (format!("  {KEY}"), PemError::Indented),
            (KEY[..36].to_owned(), PemError::Truncated),
            (KEY.replace("c2", "!?"), PemError::Damaged),
            (KEY.replace("PRIV", "ENCRYPTED PRIV"), PemError::Encrypted),
            (KEY.replace("-\nc2Vz", header), PemError::Encrypted),
            (CERTIFICATE.to_owned(), PemError::NoKey),
        ] {
            assert_eq!(private_key(pem.as_bytes()), Err(expected), "{pem}");
        }
        assert_eq!(certificates(KEY.as_bytes()), Err(PemError::NoCertificate));
    }

    #[test]
    fn only_a_bundle_may_have_a_damaged_certificate() {
        let damaged = CERTIFICATE.replace("b3", "!?");
        let both = format!("{damaged}{CERTIFICATE}");
        assert_eq!(roots(both.as_bytes()).unwrap().len(), 1);
        assert_eq!(certificates(both.as_bytes()), Err(PemError::Damaged));
        assert_eq!(roots(damaged.as_bytes()), Err(PemError::Damaged));
    }
}
