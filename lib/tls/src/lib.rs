//! The cryptography of all TLS connections, and the verification of servers outside the cluster:
//! registries, S3 and certificate authorities.
//!
//! Nodes and users verify each other with `swarm-identity`.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
};
use x509_parser::parse_x509_certificate;

/// The reason for rejecting every certificate on a host that trusts none.
pub const NO_ROOTS: &str = "this machine has no root certificates for verifying TLS servers: install the package ca-certificates, and check that SSL_CERT_FILE and SSL_CERT_DIR are unset or readable";

/// Returns the cryptography that all of our TLS connections use.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it also serves the sealed state and WireGuard"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Makes [`provider`] the default of this process, for libraries that cannot be given a provider.
/// Does nothing if the process has a default.
pub fn install_provider() {
    let _ = provider().install_default();
}

/// The trusted certificates, both as they are and as issuers.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl Trust {
    /// Trusts the system's roots and `configured`. Blocks while it reads those roots.
    pub fn system_and(configured: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        let mut certificates = rustls_native_certs::load_native_certs().certs;
        certificates.extend(configured);
        Self::only(certificates)
    }

    /// Trusts these certificates alone. A client of plain HTTP needs none.
    #[must_use]
    pub fn only(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Self {
            certificates,
            roots,
        }
    }

    /// Whether no server is trusted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }
}

/// Begins a client's configuration. Without `trust`, it accepts any server.
///
/// # Errors
/// Fails if the cryptography supports none of the default protocol versions.
pub fn client(trust: Option<Trust>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    let provider = Arc::new(provider());
    let verifier = Verifier {
        trust,
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(provider);
    Ok(builder
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier)))
}

/// Finds the TLS error among the causes of `error`.
#[must_use]
pub fn cause_of<'a>(mut error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Error> {
    loop {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        // The `source` of an I/O error skips the error that it wraps.
        error = match error.downcast_ref::<std::io::Error>() {
            Some(wrapper) => wrapper.get_ref()?,
            None => error.source()?,
        };
    }
}

/// Returns whether a TLS handshake has caused `error` by rejecting the server's certificate.
#[must_use]
pub fn is_invalid_certificate(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(cause_of(error), Some(Error::InvalidCertificate(_)))
}

/// Returns whether `error` says that the server's certificate has no trusted issuer. That includes a
/// self-signed certificate that is marked as a CA, for which rustls has no variant.
#[must_use]
pub fn is_untrusted(error: &Error) -> bool {
    match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => true,
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            matches!(
                other.0.downcast_ref(),
                Some(webpki::Error::CaUsedAsEndEntity)
            )
        }
        _ => false,
    }
}

#[derive(Debug)]
struct Verifier {
    /// `None` for an insecure registry, which may present any certificate.
    trust: Option<Trust>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        if trust.is_empty() {
            return Err(Error::General(NO_ROOTS.to_owned()));
        }
        let parsed = ParsedCertificate::try_from(presented)?;
        // A certificate that is itself trusted needs no chain. Chain building would reject the
        // output of `openssl req -x509`, which is marked as a CA.
        if trust.certificates.iter().any(|it| it[..] == presented[..]) {
            check_validity(presented, now)?;
        } else {
            let (roots, algorithms) = (&trust.roots, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                algorithms,
            )?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            Some(_) => verify_tls12_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            Some(_) => verify_tls13_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn check_validity(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    match parsed.validity() {
        validity if now < validity.not_before.timestamp() => Err(CertificateError::NotValidYet),
        validity if now > validity.not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    /// Returns what `openssl req -x509` makes for the host "ca.example".
    fn self_signed(last_year: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["ca.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(last_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().into()
    }

    #[test]
    fn a_self_signed_server_is_accepted_only_if_trusted_valid_and_named() {
        let [trusted, expired, other] = [4000, 2000, 4000].map(self_signed);
        let verifier = Verifier {
            trust: Some(Trust::only(vec![trusted.clone(), expired.clone()])),
            algorithms: provider().signature_verification_algorithms,
        };
        let accepts = |presented, name| {
            let name = ServerName::try_from(name).unwrap();
            verifier
                .verify_server_cert(presented, &[], &name, &[], UnixTime::now())
                .is_ok()
        };
        assert!(accepts(&trusted, "ca.example"));
        assert!(!accepts(&trusted, "other.example"));
        assert!(!accepts(&expired, "ca.example") && !accepts(&other, "ca.example"));
        let error = |presented| {
            let name = ServerName::try_from("ca.example").unwrap();
            verifier
                .verify_server_cert(presented, &[], &name, &[], UnixTime::now())
                .unwrap_err()
        };
        assert!(is_untrusted(&error(&other)) && !is_untrusted(&error(&expired)));
    }
}
