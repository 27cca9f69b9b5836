//! Chooses the certificate for a TLS handshake, and answers the challenges of a CA.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::crypto::ring;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, ServerConfig};
use swarm_proto::routes::{CHALLENGE_PATH, wildcard_of};
use swarm_proto::v1::HostCertificates;
use tokio_rustls::TlsAcceptor;

/// Maximum length of a challenge's token.
const TOKEN_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Certificates {
    keys: ArcSwap<BTreeMap<String, Arc<CertifiedKey>>>,
    account: ArcSwap<Account>,
}

#[derive(Debug, Default)]
struct Account {
    thumbprint: String,
    /// The tokens of its open orders.
    tokens: HashSet<String>,
}

/// What to do with a handshake that names no host with a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unnamed {
    Refuse,
    /// Presents the first certificate.
    Serve,
}

#[derive(Debug)]
struct Resolver(Arc<Certificates>, Unnamed);

/// Returns the token, if `path` is that of an HTTP-01 challenge (RFC 8555, 8.3).
pub fn challenge_token(path: &str) -> Option<&str> {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let token = path.strip_prefix(CHALLENGE_PATH)?;
    ((1..=TOKEN_MAX).contains(&token.len()) && token.bytes().all(is_base64)).then_some(token)
}

impl Certificates {
    pub fn acceptor(self: &Arc<Self>, unnamed: Unnamed) -> io::Result<TlsAcceptor> {
        let mut provider = swarm_tls::provider();
        // Browsers prefer this suite. OpenSSL prefers AES-256, which is slower, and no stronger than
        // the key exchange.
        provider
            .cipher_suites
            .sort_by_key(|it| it.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(Resolver(Arc::clone(self), unnamed)));
        config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
        config.ignore_client_order = true;
        config.send_tls13_tickets = 1;
        config.ticketer = ring::Ticketer::new().map_err(io::Error::other)?;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// Returns the host names whose certificate is unusable.
    pub fn replace(&self, new: &HostCertificates) -> Vec<String> {
        let (mut keys, mut unusable) = (BTreeMap::new(), Vec::new());
        // Hosts with the same certificate share its key.
        let mut parsed = BTreeMap::new();
        for certificate in &new.certificates {
            let key = parsed.entry(&certificate.pem[..]);
            match key.or_insert_with_key(|pem| parse(pem).map(Arc::new)) {
                Some(key) => drop(keys.insert(certificate.host.clone(), Arc::clone(key))),
                None => unusable.push(certificate.host.clone()),
            }
        }
        self.keys.store(Arc::new(keys));
        let tokens = new.challenges.iter().flat_map(|it| &it.tokens);
        self.account.store(Arc::new(Account {
            thumbprint: new.thumbprint.clone(),
            tokens: tokens.cloned().collect(),
        }));
        unusable
    }

    /// Whether a handshake for `host` gets a certificate.
    pub fn has(&self, host: &str) -> bool {
        let keys = self.keys.load();
        keys.contains_key(host) || wildcard_of(host).is_some_and(|it| keys.contains_key(&it))
    }

    /// Returns the key authorization, if the challenge is the cluster's own.
    pub fn answer(&self, token: &str) -> Option<String> {
        let Account { thumbprint, tokens } = &**self.account.load();
        (tokens.contains(token) && !thumbprint.is_empty()).then(|| format!("{token}.{thumbprint}"))
    }
}

fn parse(pem: &[u8]) -> Option<CertifiedKey> {
    let chain = swarm_pem::certificates(pem).ok()?;
    let key = swarm_pem::private_key(pem).ok()?;
    CertifiedKey::from_der(chain, key, &swarm_tls::provider()).ok()
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let keys = self.0.keys.load();
        let name = hello.server_name().map(|it| it.trim_end_matches('.'));
        let named = name.and_then(|it| keys.get(it).or_else(|| keys.get(&wildcard_of(it)?)));
        let first = || keys.values().next().filter(|_| self.1 == Unnamed::Serve);
        named.or_else(first).cloned()
    }
}
