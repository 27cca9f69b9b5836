//! The TLS configuration for one server: which certificates to accept, and which to present.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    ResolvesClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use x509_parser::parse_x509_certificate;

use super::certificates::Certificates;

/// The reason for rejecting every certificate on a host that trusts none.
const NO_ROOTS: &str = "this machine has no root certificates for verifying TLS servers: install the package ca-certificates";

/// Logs a warning if the system has no root certificates. Blocks while it reads them.
pub(super) fn warn_if_no_roots() {
    if rustls_native_certs::load_native_certs().certs.is_empty() {
        tracing::warn!("{NO_ROOTS}");
    }
}

/// Builds the configuration. If `verify` is set, the server's certificate must be trusted by
/// `certificates` or by the system. Blocks while it reads the system's roots.
pub(super) fn config(certificates: &Certificates, verify: bool) -> Result<ClientConfig, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut keys = Vec::new();
    for client in &certificates.clients {
        let key = provider
            .key_provider
            .load_private_key(client.key.clone_key());
        let key = key.map_err(|err| format!("cannot use {}: {err}", client.key_path.display()))?;
        keys.push(Arc::new(CertifiedKey::new(client.chain.clone(), key)));
    }
    let verifier = Verifier {
        trust: verify.then(|| Trust::new(&certificates.trusted)),
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|err| err.to_string())?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(Arc::new(ClientKeys(keys))))
}

/// The trusted certificates, both as they are and as issuers.
#[derive(Debug)]
struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl Trust {
    fn new(configured: &[CertificateDer<'static>]) -> Self {
        let mut certificates = rustls_native_certs::load_native_certs().certs;
        certificates.extend_from_slice(configured);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Self {
            certificates,
            roots,
        }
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
        if trust.certificates.is_empty() {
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

/// The client certificates for one server.
#[derive(Debug)]
struct ClientKeys(Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for ClientKeys {
    /// Prefers a certificate from one of the `issuers` that the server names.
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let is_named = |certificate: &CertificateDer<'_>| {
            let parsed = parse_x509_certificate(certificate);
            parsed.is_ok_and(|(_, parsed)| issuers.contains(&parsed.issuer().as_raw()))
        };
        let mut usable = (self.0.iter()).filter(|it| it.key.choose_scheme(schemes).is_some());
        let named = usable.clone().find(|it| it.cert.iter().any(is_named));
        named.or_else(|| usable.next()).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}
