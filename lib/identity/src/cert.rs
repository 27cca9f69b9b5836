//! Parses certificates: their subject, validity period and renewal time.
//!
//! This module does no I/O: the caller supplies the current time and the random renewal point.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::KeyPair;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use swarm_pem::PemError;
use swarm_proto::defaults::{ROLE_MANAGER, ROLE_WORKER};
use swarm_proto::v1::NodeRole;
use x509_parser::oid_registry::OID_X509_SERIALNUMBER;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::PeerIdentity;
use crate::verify::provider;

/// A certificate or key that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertError {
    /// The input cannot be parsed.
    #[error("cannot read the {what}: {reason}")]
    Malformed {
        /// The kind of input, such as "certificate" or "key".
        what: &'static str,
        /// The parser's error message.
        reason: String,
    },
    /// The certificate's subject does not identify a swarm node or user as required.
    #[error("unacceptable certificate: {0}")]
    NotOurs(String),
    /// The certificate does not chain to the root.
    #[error("the certificate was not issued by this root CA: {0}")]
    Untrusted(String),
}

impl CertError {
    fn malformed(what: &'static str, reason: impl ToString) -> Self {
        Self::Malformed {
            what,
            reason: reason.to_string(),
        }
    }

    fn not_pem(what: &'static str, error: PemError) -> Self {
        Self::malformed(what, format!("it {error}"))
    }
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The notBefore field.
    pub not_before: SystemTime,
    /// The notAfter field.
    pub not_after: SystemTime,
}

/// Maximum sleep before the wall clock is read again. Timers use the monotonic clock and do not
/// notice wall-clock jumps.
const CLOCK_CHECK: Duration = Duration::from_secs(60);

/// Whether to renew a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// Renew now.
    Due,
    /// Check again after this delay.
    In(Duration),
}

impl Validity {
    /// Returns the validity period of the first certificate in `pem`.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed.
    pub fn of_pem(pem: &[u8]) -> Result<Self, CertError> {
        Ok(validity_of(&parse(&chain_from_pem(pem)?[0])?))
    }

    /// Returns whether renewal is due at `now`. `share` is the fraction (0 to 1) of the validity
    /// period after which it is due. If the clock has jumped back before notBefore, it is not due.
    #[must_use]
    pub fn renewal(&self, share: f64, now: SystemTime) -> Renewal {
        let life = self
            .not_after
            .duration_since(self.not_before)
            .unwrap_or_default();
        let due = self.not_before + life.mul_f64(share.clamp(0.0, 1.0));
        match due.duration_since(now) {
            Err(_) => Renewal::Due,
            Ok(Duration::ZERO) => Renewal::Due,
            Ok(wait) => Renewal::In(wait.min(CLOCK_CHECK)),
        }
    }

    /// Returns whether the certificate has expired at `now`.
    #[must_use]
    pub fn expired(&self, now: SystemTime) -> bool {
        now > self.not_after
    }
}

/// A parsed node certificate.
#[derive(Clone, Debug)]
pub struct Leaf {
    /// The node that the certificate identifies.
    pub identity: PeerIdentity,
    /// The validity period.
    pub validity: Validity,
}

impl Leaf {
    /// Reads the first certificate of a PEM chain.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed or is not a swarm node certificate.
    pub fn from_chain_pem(pem: &[u8]) -> Result<Self, CertError> {
        Self::from_der(&chain_from_pem(pem)?[0])
    }

    /// Reads a certificate.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed or is not a swarm node certificate.
    pub fn from_der(der: &[u8]) -> Result<Self, CertError> {
        let parsed = parse(der)?;
        let [o, ou, cn] = names(&parsed)?;
        let as_of = match parsed.subject().iter_by_oid(&OID_X509_SERIALNUMBER).next() {
            None => 0,
            Some(value) => value
                .as_str()
                .ok()
                .and_then(|text| text.parse().ok())
                .ok_or_else(|| {
                    CertError::NotOurs(
                        "the subject's serial number is not a Raft log index".to_owned(),
                    )
                })?,
        };
        let role = match ou {
            ROLE_MANAGER => NodeRole::Manager,
            ROLE_WORKER => NodeRole::Worker,
            other => {
                return Err(CertError::NotOurs(format!(
                    "organisational unit {other:?} is not a node role"
                )));
            }
        };
        Ok(Self {
            identity: PeerIdentity {
                node_id: cn.into(),
                role,
                cluster_id: o.into(),
                as_of,
            },
            validity: validity_of(&parsed),
        })
    }
}

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertError> {
    match X509Certificate::from_der(der) {
        Ok((_, parsed)) => Ok(parsed),
        Err(error) => Err(CertError::malformed("certificate", error)),
    }
}

/// Returns the subject's O, OU and CN: the cluster ID, the role and the holder's name.
fn names<'a>(parsed: &'a X509Certificate<'a>) -> Result<[&'a str; 3], CertError> {
    let subject = parsed.subject();
    Ok([
        one(subject.iter_organization(), "organisation")?,
        one(subject.iter_organizational_unit(), "organisational unit")?,
        one(subject.iter_common_name(), "common name")?,
    ])
}

fn validity_of(parsed: &X509Certificate<'_>) -> Validity {
    let validity = parsed.validity();
    Validity {
        not_before: time(validity.not_before.timestamp()),
        not_after: time(validity.not_after.timestamp()),
    }
}

/// Returns the cluster ID, role and holder's name of any certificate issued by the cluster's root.
pub(crate) fn subject(der: &[u8]) -> Result<[String; 3], CertError> {
    Ok(names(&parse(der)?)?.map(str::to_owned))
}

/// Returns the validity period of a DER-encoded certificate.
pub(crate) fn validity(der: &[u8]) -> Result<Validity, CertError> {
    Ok(validity_of(&parse(der)?))
}

fn time(unix: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(unix).unwrap_or(0))
}

fn one<'a>(
    mut values: impl Iterator<Item = &'a x509_parser::x509::AttributeTypeAndValue<'a>>,
    what: &str,
) -> Result<&'a str, CertError> {
    let value = values
        .next()
        .and_then(|value| value.as_str().ok())
        .filter(|value| !value.is_empty());
    match (value, values.next()) {
        (Some(value), None) => Ok(value),
        _ => Err(CertError::NotOurs(format!(
            "the certificate subject must have exactly one {what}"
        ))),
    }
}

/// Parses a PEM chain of one to eight certificates.
///
/// # Errors
/// Fails if the chain is empty, too long or malformed.
pub fn chain_from_pem(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, CertError> {
    let chain = swarm_pem::certificates(pem);
    let chain = chain.map_err(|error| CertError::not_pem("certificate", error))?;
    if chain.len() > 8 {
        return Err(CertError::malformed(
            "certificate",
            "the chain has more than 8 certificates",
        ));
    }
    Ok(chain)
}

/// Encodes a PEM block with LF line endings.
pub(crate) fn to_pem(tag: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(tag, der), config)
}

/// Parses a PEM private key.
///
/// # Errors
/// Fails if the key is missing or malformed.
pub fn key_from_pem(pem: &[u8]) -> Result<PrivateKeyDer<'static>, CertError> {
    swarm_pem::private_key(pem).map_err(|error| CertError::not_pem("key", error))
}

/// Parses a PEM private key in PKCS#8, for signing certificates and requests.
///
/// # Errors
/// Fails if the key is missing, malformed or of an unsupported kind.
#[expect(clippy::disallowed_methods, reason = "the error is discarded")]
pub fn key_pair(pem: &[u8]) -> Result<KeyPair, CertError> {
    // rcgen also accepts a key without line breaks, which a cluster may have stored as its root's.
    KeyPair::from_pem(&swarm_pem::normalized(pem)).or_else(|_| {
        KeyPair::try_from(&key_from_pem(pem)?)
            .map_err(|_| CertError::malformed("key", "it is damaged, or of an unsupported kind"))
    })
}

/// Verifies that a chain leads to a trusted root. Ignores expiry.
pub(crate) fn verify(chain_pem: &[u8], root_pem: &str) -> Result<(), CertError> {
    let untrusted = |error: rustls::Error| CertError::Untrusted(error.to_string());
    let chain = chain_from_pem(chain_pem)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(chain_from_pem(root_pem.as_bytes())?);
    // Verify as of the latest notBefore in the chain, because the clocks of its issuers may have
    // differed.
    let own = validity(&chain[0])?;
    let begins = chain
        .iter()
        .filter_map(|der| Some(validity(der).ok()?.not_before));
    let at = begins.fold(own.not_before, Ord::max).min(own.not_after);
    verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(&chain[0]).map_err(untrusted)?,
        &roots,
        &chain[1..],
        UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap_or_default()),
        provider().signature_verification_algorithms.all,
    )
    .map_err(untrusted)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn validity() -> Validity {
        Validity {
            not_before: UNIX_EPOCH + Duration::from_secs(10_000),
            not_after: UNIX_EPOCH + Duration::from_secs(20_000),
        }
    }

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn renewal_is_due_after_the_given_share_of_the_validity_period() {
        assert_eq!(
            validity().renewal(0.5, at(14_990)),
            Renewal::In(Duration::from_secs(10))
        );
        assert_eq!(validity().renewal(0.5, at(15_000)), Renewal::Due);
        assert_eq!(validity().renewal(0.5, at(90_000)), Renewal::Due);
    }

    #[test]
    fn a_clock_that_jumped_back_defers_renewal() {
        assert_eq!(
            validity().renewal(0.5, UNIX_EPOCH),
            Renewal::In(CLOCK_CHECK)
        );
    }

    proptest! {
        #[test]
        fn reading_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = Leaf::from_der(&bytes);
            let _ = Leaf::from_chain_pem(&bytes);
            let _ = key_from_pem(&bytes);
        }
    }
}
