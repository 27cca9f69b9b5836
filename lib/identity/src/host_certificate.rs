//! Checks the public certificate of a routed host name. Does no I/O.

use std::time::Duration;

use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

/// Maximum size of a certificate chain with its key, in bytes.
const PEM_MAX: usize = 32 << 10;

/// When a certificate is valid, as times since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// The start of its validity.
    pub not_before: Duration,
    /// The end of its validity.
    pub not_after: Duration,
}

/// Checks that `pem` holds a certificate chain for `host` and its private key. Does not check who
/// issued it, or the time.
///
/// # Errors
/// Fails with a phrase that follows the name of the PEM's source.
pub fn check(pem: &[u8], host: &str) -> Result<Period, String> {
    if pem.len() > PEM_MAX {
        return Err(format!("is larger than {} KiB", PEM_MAX >> 10));
    }
    let pem = normalized(pem);
    if String::from_utf8_lossy(&pem).contains(",ENCRYPTED") {
        return Err("has an encrypted key; decrypt it with `openssl pkey`".to_owned());
    }
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<_, _>>()
        .map_err(|error| format!("is not valid PEM: {error}"))?;
    let leaf = chain.first().ok_or("has no PEM certificate")?.clone();
    let key = PrivateKeyDer::from_pem_slice(&pem)
        .map_err(|_| "has no unencrypted PEM private key; append it to the certificate chain")?;
    let invalid = |error: &dyn std::error::Error| format!("has an invalid certificate: {error}");
    let parsed = ParsedCertificate::try_from(&leaf).map_err(|error| invalid(&error))?;
    CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider()).map_err(
        |error| format!("has a key that is not that of its first certificate, or is neither ECDSA, Ed25519 nor RSA of 2048 to 4096 bits: {error}"),
    )?;
    let name = ServerName::try_from(host).map_err(|error| invalid(&error))?;
    rustls::client::verify_server_name(&parsed, &name)
        .map_err(|error| format!("has a certificate that is not for {host}: {error}"))?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&leaf).map_err(|error| invalid(&error))?;
    let validity = leaf.validity();
    let [not_before, not_after] = [validity.not_before, validity.not_after]
        .map(|time| Duration::from_secs(time.timestamp().try_into().unwrap_or(0)));
    Ok(Period {
        not_before,
        not_after,
    })
}

/// Repairs a concatenation of PEM files: removes the byte order marks that files from Windows bring,
/// and adds the line break that a file may lack at its end.
#[must_use]
pub fn normalized(pem: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(pem);
    text.replace('\u{feff}', "")
        .replace("----------BEGIN", "-----\n-----BEGIN")
        .into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(name: &str) -> (String, String) {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn a_chain_and_its_key_are_accepted_in_any_order_and_from_windows() {
        let (chain, key) = pair("*.example.com");
        let windows = format!("\u{feff}{chain}\u{feff}{key}").replace('\n', "\r\n");
        for pem in [
            format!("{chain}{key}"),
            format!("{key}{chain}"),
            chain.trim_end().to_owned() + &key,
            windows,
        ] {
            let period = check(pem.as_bytes(), "shop.example.com").unwrap();
            assert!(period.not_before < period.not_after);
        }
    }

    #[test]
    fn each_mistake_is_named() {
        let ((chain, key), (_, other)) = (pair("a.example"), pair("a.example"));
        for (pem, host, cause) in [
            (
                format!("{chain}Proc-Type: 4,ENCRYPTED"),
                "a.example",
                "decrypt",
            ),
            (key.clone(), "a.example", "no PEM certificate"),
            (chain.clone(), "a.example", "private key"),
            (format!("{chain}{other}"), "a.example", "not that of"),
            (format!("{chain}{key}"), "b.example", "not for b.example"),
        ] {
            assert!(
                check(pem.as_bytes(), host).unwrap_err().contains(cause),
                "{cause}"
            );
        }
    }
}
