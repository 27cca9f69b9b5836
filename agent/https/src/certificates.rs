//! Chooses the certificate for a TLS handshake, and answers the challenges of a CA.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use swarm_proto::routes::CHALLENGE_PATH;
use swarm_proto::v1::HostCertificates;
use tokio_rustls::TlsAcceptor;

/// Maximum length of a challenge's token.
const TOKEN_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Certificates {
    keys: ArcSwap<HashMap<String, Arc<CertifiedKey>>>,
    thumbprint: ArcSwap<String>,
}

impl Certificates {
    pub fn acceptor(self: Arc<Self>) -> Result<TlsAcceptor, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(self);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.ticketer = ring::Ticketer::new()?;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// Returns the host names whose certificate is unusable.
    pub fn replace(&self, new: &HostCertificates) -> Vec<String> {
        let (mut keys, mut unusable) = (HashMap::new(), Vec::new());
        for certificate in &new.certificates {
            match parse(&certificate.pem) {
                Some(key) => drop(keys.insert(certificate.host.clone(), Arc::new(key))),
                None => unusable.push(certificate.host.clone()),
            }
        }
        self.keys.store(Arc::new(keys));
        self.thumbprint.store(Arc::new(new.thumbprint.clone()));
        unusable
    }

    /// Returns the key authorization if `path` is that of an HTTP-01 challenge (RFC 8555, 8.3).
    ///
    /// It depends only on the token and the account's public key, so a node needs to know nothing of
    /// the order. It is of no use to another account.
    pub fn answer(&self, path: &str) -> Option<String> {
        let (token, thumbprint) = (path.strip_prefix(CHALLENGE_PATH)?, self.thumbprint.load());
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        let is_token = (1..=TOKEN_MAX).contains(&token.len()) && token.bytes().all(is_base64);
        (is_token && !thumbprint.is_empty()).then(|| format!("{token}.{thumbprint}"))
    }
}

fn parse(pem: &[u8]) -> Option<CertifiedKey> {
    let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>();
    let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
    CertifiedKey::from_der(chain.ok()?, key, &ring::default_provider()).ok()
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name()?.trim_end_matches('.');
        self.keys.load().get(name).cloned()
    }
}
