//! The TLS configuration for one server: which certificates to accept, and which to present.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::ResolvesClientCert;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SignatureScheme};
use swarm_tls::{NO_ROOTS, Trust};
use x509_parser::parse_x509_certificate;

use super::certificates::Certificates;

/// Why there is no TLS configuration.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigError {
    #[error("cannot use {}: {}", .0.display(), .1)]
    Key(PathBuf, rustls::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// Logs a warning if the system has no root certificates. Blocks while it reads them.
pub(super) fn warn_if_no_roots() {
    if Trust::system_and([]).is_empty() {
        tracing::warn!("{NO_ROOTS}");
    }
}

/// Builds the configuration. If `verify` is set, the server's certificate must be trusted by
/// `certificates` or by the system. Blocks while it reads the system's roots.
pub(super) fn config(
    certificates: &Certificates,
    verify: bool,
) -> Result<ClientConfig, ConfigError> {
    let provider = swarm_tls::provider();
    let mut keys = Vec::new();
    for client in &certificates.clients {
        let key = provider
            .key_provider
            .load_private_key(client.key.clone_key());
        let key = key.map_err(|err| ConfigError::Key(client.key_path.clone(), err))?;
        keys.push(Arc::new(CertifiedKey::new(client.chain.clone(), key)));
    }
    let trust = verify.then(|| Trust::system_and(certificates.trusted.iter().cloned()));
    let builder = swarm_tls::client(trust)?;
    Ok(builder.with_client_cert_resolver(Arc::new(ClientKeys(keys))))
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
        let mut usable = self
            .0
            .iter()
            .filter(|it| it.key.choose_scheme(schemes).is_some());
        let named = usable.clone().find(|it| it.cert.iter().any(is_named));
        named.or_else(|| usable.next()).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}
