//! Certificate verifiers that tolerate a wrong clock.
//!
//! They verify like webpki, but accept a certificate that is not valid yet. The cluster's root has
//! signed it, so either the local clock is behind or the issuer's was ahead, and rejecting it would
//! only disconnect the node. Expired certificates are rejected. The caller supplies the time.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use swarm_proto::defaults::ROLE_WORKER;

pub(crate) fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(swarm_tls::provider())
}

/// Returns the verifier for clients, which may also connect without a certificate.
pub(crate) fn callers(
    roots: RootCertStore,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    let strict = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider())
        .allow_unauthenticated()
        .build()?;
    Ok(Arc::new(Callers(strict)))
}

/// Returns the verifier for the server certificates of managers.
pub(crate) fn managers(
    roots: RootCertStore,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    servers(roots, false)
}

/// Like [`managers`], but also accepts the certificates of workers.
pub(crate) fn nodes(
    roots: RootCertStore,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    servers(roots, true)
}

fn servers(
    roots: RootCertStore,
    accepts_workers: bool,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    let strict =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()?;
    Ok(Arc::new(Servers {
        strict,
        accepts_workers,
    }))
}

/// Runs a certificate check as of `now`, or as of the certificate's notBefore if that is later.
fn not_too_early<T>(
    now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<T, Error>,
) -> Result<T, Error> {
    match verify(now) {
        Err(Error::InvalidCertificate(CertificateError::NotValidYetContext {
            not_before, ..
        })) => {
            let verified = verify(not_before)?;
            let early = not_before.as_secs().saturating_sub(now.as_secs());
            tracing::warn!(
                by = ?Duration::from_secs(early),
                "accepting a peer certificate that is not valid yet: \
                 this machine's clock is behind, or the issuer's clock was ahead"
            );
            Ok(verified)
        }
        other => other,
    }
}

/// Implements the methods of a verifier that check that the peer holds its certificate's key.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = provider().signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, cert, dss, &algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, cert, dss, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            let algorithms = provider().signature_verification_algorithms;
            algorithms.supported_schemes()
        }
    };
}

#[derive(Debug)]
struct Callers(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for Callers {
    fn offer_client_auth(&self) -> bool {
        self.0.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        not_too_early(now, |at| {
            self.0.verify_client_cert(end_entity, intermediates, at)
        })
    }

    verify_signatures!();
}

#[derive(Debug)]
struct Servers {
    strict: Arc<WebPkiServerVerifier>,
    accepts_workers: bool,
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |name: &ServerName<'_>| {
            not_too_early(now, |at| {
                self.strict
                    .verify_server_cert(end_entity, intermediates, name, ocsp, at)
            })
        };
        // The only name in a node's certificate is its role.
        match verify(name) {
            Err(_) if self.accepts_workers => {
                verify(&ServerName::try_from(ROLE_WORKER).expect("a constant DNS name"))
            }
            verified => verified,
        }
    }

    verify_signatures!();
}

/// A verifier that accepts any certificate. Used only to fetch the root, which is then checked
/// against its digest.
#[derive(Debug)]
pub(crate) struct NotYetVerified;

impl ServerCertVerifier for NotYetVerified {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
