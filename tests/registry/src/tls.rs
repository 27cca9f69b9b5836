//! Certificates, and the TLS side of a registry.

use std::io::{Read, Write};
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

/// A certificate and its key.
pub struct Identity {
    /// The certificate in PEM format.
    pub certificate: String,
    /// The key in PEM format.
    pub key: String,
}

impl Identity {
    /// Creates what `openssl req -x509` does: a self-signed certificate that is marked as a CA.
    pub fn self_signed(name: &str) -> Self {
        Self::self_signed_until(name, 4000)
    }

    /// Like [`Self::self_signed`], valid until the start of `year`.
    pub fn self_signed_until(name: &str, year: i32) -> Self {
        let (mut params, key) = Self::params(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        Self {
            certificate: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    /// Issues a certificate for `name`.
    pub fn issue(&self, name: &str) -> Self {
        let own = KeyPair::from_pem(&self.key).unwrap();
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, own).unwrap();
        let (params, key) = Self::params(name);
        Self {
            certificate: params.signed_by(&key, &issuer).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    fn params(name: &str) -> (CertificateParams, KeyPair) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        (params, KeyPair::generate().unwrap())
    }

    fn der(&self) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(self.certificate.as_bytes()).unwrap()
    }
}

/// The TLS configuration of a registry.
#[derive(Clone)]
pub struct Tls(Arc<ServerConfig>);

impl Tls {
    /// Presents `server`. With `client_ca`, requires a client certificate from that issuer.
    pub fn new(server: &Identity, client_ca: Option<&Identity>) -> Self {
        let provider = Arc::new(swarm_tls::provider());
        let verifier = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
            let mut roots = RootCertStore::empty();
            roots.add(ca.der()).unwrap();
            let builder =
                WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
            builder.build().unwrap()
        });
        let key = PrivateKeyDer::from_pem_slice(server.key.as_bytes()).unwrap();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![server.der()], key);
        Self(Arc::new(config.unwrap()))
    }

    pub(crate) fn accept<S: Read + Write>(self, stream: S) -> StreamOwned<ServerConnection, S> {
        StreamOwned::new(ServerConnection::new(self.0).unwrap(), stream)
    }
}
