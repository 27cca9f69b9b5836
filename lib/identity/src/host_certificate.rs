//! Checks the public certificate of a routed host name. Does no I/O.

use std::time::Duration;

use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, ServerName};
use swarm_pem::PemError;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// Maximum size of a certificate chain with its key, in bytes.
const PEM_MAX: usize = 32 << 10;
/// How far the issuer's clock may be ahead of ours.
const SKEW: Duration = Duration::from_secs(5);

/// What the first certificate of a chain says. Times are since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// The start of its validity.
    pub not_before: Duration,
    /// The end of its validity.
    pub not_after: Duration,
    /// Its serial number, in hexadecimal.
    pub serial: String,
    /// The name of its issuer, without control characters.
    pub issuer: String,
    /// When the issuer's certificate in the chain expires; `None` if the chain lacks it.
    issuer_until: Option<Duration>,
    is_for_servers: bool,
}

impl Leaf {
    /// Returns why every client rejects the certificate at `now`, as a phrase that follows it.
    #[must_use]
    pub fn defect(&self, now: Duration) -> Option<String> {
        if self.not_after <= now {
            Some(format!("has expired ({})", date(self.not_after)))
        } else if self.not_before > now + SKEW {
            Some(format!("is not valid before {}", date(self.not_before)))
        } else {
            (!self.is_for_servers).then(|| "is not for servers (extended key usage)".to_owned())
        }
    }

    /// Whether the chain lacks an unexpired certificate of the issuer. Only clients that already
    /// know the issuer then accept it.
    #[must_use]
    pub fn lacks_issuer(&self, now: Duration) -> bool {
        self.issuer_until.is_none_or(|until| until <= now)
    }
}

fn date(time: Duration) -> String {
    let time = ASN1Time::from_timestamp(time.as_secs().try_into().unwrap_or(i64::MAX));
    time.map(|time| time.to_string()).unwrap_or_default()
}

fn since_epoch(time: ASN1Time) -> Duration {
    Duration::from_secs(time.timestamp().try_into().unwrap_or(0))
}

fn invalid(error: impl std::fmt::Display) -> String {
    format!("has an invalid certificate: {error}")
}

/// Checks that `pem` holds a certificate chain for `host` and its private key. Does not check who
/// issued it, or the time. A wildcard `host` needs a certificate with the same wildcard.
///
/// # Errors
/// Fails with a phrase that follows the name of the PEM's source.
pub fn check(pem: &[u8], host: &str) -> Result<Leaf, String> {
    if pem.len() > PEM_MAX {
        return Err(format!("is larger than {} KiB", PEM_MAX >> 10));
    }
    let chain = chain_of(pem)?;
    let first = &chain[0];
    let key = swarm_pem::private_key(pem).map_err(|error| match error {
        PemError::NoKey => {
            "has no unencrypted PEM private key; append it to the certificate chain".to_owned()
        }
        other => other.to_string(),
    })?;
    let parsed = ParsedCertificate::try_from(first).map_err(invalid)?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| {
        "has an unsupported key; use ECDSA with the curve P-256 or P-384, Ed25519, or RSA of 2048 to 4096 bits; an ECDSA key must include its public key, which `openssl ec` adds"
    })?;
    CertifiedKey::new(chain.clone(), key).keys_match().map_err(|_| {
        "has a key that is not that of its first certificate; the host's own certificate must come first"
    })?;
    let other_name = format!("has a certificate that is not for {host}");
    if !host.starts_with("*.") {
        let name = ServerName::try_from(host).map_err(invalid)?;
        rustls::client::verify_server_name(&parsed, &name)
            .map_err(|error| format!("{other_name}: {error}"))?;
    } else if !lists_name(&parse(first)?, host) {
        return Err(format!("{other_name}: it lacks that wildcard"));
    }
    leaf_of(&chain)
}

/// Reads the first certificate of the chain in `pem`, without checking its name or key.
///
/// # Errors
/// Fails like [`check`].
pub fn read(pem: &[u8]) -> Result<Leaf, String> {
    leaf_of(&chain_of(pem)?)
}

fn chain_of(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    swarm_pem::certificates(pem).map_err(|error| error.to_string())
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, String> {
    Ok(x509_parser::parse_x509_certificate(der).map_err(invalid)?.1)
}

fn lists_name(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let names = certificate.subject_alternative_name().ok().flatten();
    let mut names = names.iter().flat_map(|it| &it.value.general_names);
    names.any(|name| matches!(name, GeneralName::DNSName(name) if name.eq_ignore_ascii_case(host)))
}

fn leaf_of(chain: &[CertificateDer<'_>]) -> Result<Leaf, String> {
    let leaf = parse(chain.first().ok_or("has no PEM certificate")?)?;
    let issuers = chain.iter().filter_map(|der| parse(der).ok());
    let issuers = issuers.filter(|it| it.subject().as_raw() == leaf.issuer().as_raw());
    let issuer = leaf.issuer().iter_common_name().next();
    let issuer = issuer.and_then(|name| name.as_str().ok());
    let issuer = issuer.map_or_else(|| leaf.issuer().to_string(), str::to_owned);
    let usage = leaf.extended_key_usage().ok().flatten();
    Ok(Leaf {
        not_before: since_epoch(leaf.validity().not_before),
        not_after: since_epoch(leaf.validity().not_after),
        serial: format!("{:X}", leaf.tbs_certificate.serial),
        issuer: issuer
            .chars()
            .filter(|it| !it.is_control())
            .take(64)
            .collect(),
        issuer_until: issuers.map(|it| since_epoch(it.validity().not_after)).max(),
        is_for_servers: usage.is_none_or(|it| it.value.any || it.value.server_auth),
    })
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
            let leaf = check(pem.as_bytes(), "shop.example.com").unwrap();
            assert!(leaf.not_before < leaf.not_after);
            assert_eq!(check(pem.as_bytes(), "*.example.com"), Ok(leaf));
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
            (
                chain.clone() + &key.replace("PRIVATE", "ENCRYPTED PRIVATE"),
                "a.example",
                "decrypt",
            ),
            (
                format!("{chain}-----BEGIN PRIVATE KEY-----\nMAA=\n-----END PRIVATE KEY-----\n"),
                "a.example",
                "P-256 or P-384",
            ),
            (format!("{chain}{key}"), "*.example", "lacks that wildcard"),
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

    #[test]
    fn the_period_and_the_issuer_are_judged_at_a_time() {
        let mut ca = rcgen::CertificateParams::default();
        ca.distinguished_name.push(rcgen::DnType::CommonName, "CA");
        let ca = rcgen::CertifiedIssuer::self_signed(ca, rcgen::KeyPair::generate().unwrap());
        let (ca, key) = (ca.unwrap(), rcgen::KeyPair::generate().unwrap());
        let params = rcgen::CertificateParams::new(["a.example".to_owned()]).unwrap();
        let pem = params.signed_by(&key, &ca).unwrap().pem();
        let leaf = read(pem.as_bytes()).unwrap();
        let now = leaf.not_before;
        assert_eq!((leaf.defect(now), &*leaf.issuer), (None, "CA"));
        assert!(leaf.defect(Duration::ZERO).unwrap().contains("1975"));
        assert!(leaf.defect(leaf.not_after).unwrap().contains("expired"));
        assert!(leaf.lacks_issuer(now));
        for whole in [pem + &ca.pem(), pair("a.example").0] {
            assert!(!read(whole.as_bytes()).unwrap().lacks_issuer(now));
        }
    }
}
