//! Sends one HTTP request with the certificates and the proxy of its origin. Follows no redirects.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, CONTENT_LENGTH, HeaderName, HeaderValue};
use reqwest::{Client, ClientBuilder, Method, Response, Url};
use rustls::{AlertDescription, CertificateError};
use swarm_http_client::{InvalidProxy, Proxies};
use swarm_proto::errors::chain;
use tokio::task::JoinError;

use super::certificates::{CertificateFileError, Certificates};
use super::error::RegistryError;
use super::insecure::{InsecureRegistries, names_of};
use super::tls;
use crate::timing::REGISTRY_CONNECT_TIMEOUT;

/// Maximum number of origins whose connections are kept.
const CLIENTS_MAX: usize = 64;

/// A request that can be sent several times and to several URLs.
#[derive(Debug)]
pub(super) struct Request {
    pub method: Method,
    pub url: Url,
    headers: Vec<(HeaderName, String)>,
    body: Option<Body>,
    /// Whether the caller verifies the response by digest, so that it needs no TLS.
    pub is_verified: bool,
}

#[derive(Debug)]
pub(super) enum Body {
    Bytes(Vec<u8>),
    /// A file and its size in bytes.
    File(PathBuf, u64),
}

impl Request {
    pub fn new(method: Method, url: Url) -> Self {
        Self {
            method,
            url,
            headers: Vec::new(),
            body: None,
            is_verified: false,
        }
    }

    pub fn header(mut self, name: HeaderName, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub fn body(mut self, body: Body) -> Self {
        self.body = Some(body);
        self
    }

    pub fn verified(mut self) -> Self {
        self.is_verified = true;
        self
    }
}

/// Why there is no HTTP client for an origin.
#[derive(Debug, thiserror::Error)]
enum ClientError {
    #[error(transparent)]
    Proxy(#[from] InvalidProxy),
    #[error(transparent)]
    Certificates(#[from] CertificateFileError),
    #[error(transparent)]
    Tls(#[from] tls::ConfigError),
    #[error("{}", chain(.0))]
    Build(#[from] reqwest::Error),
    #[error(transparent)]
    Thread(#[from] JoinError),
}

/// The HTTP clients. Each origin has its own, so that no certificate is used for another.
#[derive(Debug)]
pub(super) struct Transport {
    pub insecure: InsecureRegistries,
    certificate_dirs: Arc<[PathBuf]>,
    proxies: Proxies,
    clients: Arc<Mutex<HashMap<String, (Security, Client)>>>,
}

/// What a client was built from. A change replaces the client.
#[derive(Debug, Default, PartialEq, Eq)]
struct Security {
    certificates: Certificates,
    verify: bool,
}

impl Transport {
    pub fn new(insecure: &[String], certificate_dirs: Arc<[PathBuf]>, proxies: Proxies) -> Self {
        tls::warn_if_no_roots();
        Self {
            insecure: InsecureRegistries::new(insecure),
            certificate_dirs,
            proxies,
            clients: Arc::default(),
        }
    }

    /// Sends `request` to `url`, and returns the response whatever its status.
    pub async fn send(
        &self,
        request: &Request,
        url: &Url,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response, RegistryError> {
        let client = self.client(url).await;
        let client = client.map_err(|error| RegistryError::Tls(error.to_string()))?;
        let mut builder = client.request(request.method.clone(), url.clone());
        for (name, value) in &request.headers {
            builder = builder.header(name, value);
        }
        if let Some(authorization) = authorization {
            builder = builder.header(AUTHORIZATION, authorization);
        }
        builder = match &request.body {
            None => builder,
            Some(Body::Bytes(bytes)) => builder
                .header(CONTENT_LENGTH, bytes.len())
                .body(bytes.clone()),
            Some(Body::File(path, size)) => {
                let file = tokio::fs::File::open(path).await;
                let file = file.map_err(|err| RegistryError::Unusable(err.to_string()))?;
                builder.header(CONTENT_LENGTH, *size).body(file)
            }
        };
        builder.send().await.map_err(|err| self.explain(url, err))
    }

    /// Returns the client for the URL's origin, with the certificates that are now on disk.
    async fn client(&self, url: &Url) -> Result<Client, ClientError> {
        let is_tls = url.scheme() == "https";
        let verify = is_tls && !self.insecure.contains(url).await;
        let builder = swarm_http_client::to(url, &self.proxies);
        let (dirs, clients) = (self.certificate_dirs.clone(), self.clients.clone());
        let url = url.clone();
        let found = tokio::task::spawn_blocking(move || {
            let certificates = if is_tls {
                Certificates::read(&dirs, &url)?
            } else {
                Certificates::default()
            };
            let security = Security {
                certificates,
                verify,
            };
            let origin = url.origin().ascii_serialization();
            if let Some((_, client)) = clients.lock().get(&origin).filter(|it| it.0 == security) {
                return Ok(client.clone());
            }
            let client = build(&security, builder?)?;
            let mut clients = clients.lock();
            if clients.len() >= CLIENTS_MAX {
                clients.clear();
            }
            clients.insert(origin, (security, client.clone()));
            Ok(client)
        });
        found.await?
    }

    /// Classifies a failed exchange, and adds the remedy for a TLS failure.
    fn explain(&self, url: &Url, mut error: reqwest::Error) -> RegistryError {
        // The query of a storage URL is a signature that grants access.
        if let Some(url) = error.url_mut() {
            url.set_query(None);
        }
        let Some(cause) = swarm_tls::cause_of(&error) else {
            return if error.is_connect() || error.is_timeout() || error.is_builder() {
                RegistryError::Unreachable(chain(&error))
            } else {
                RegistryError::interrupted(&error)
            };
        };
        // The next attempt reads the system's roots again.
        let origin = url.origin().ascii_serialization();
        self.clients.lock().remove(&origin);
        let server = names_of(url).swap_remove(0);
        let dir = self.certificate_dirs.first().cloned().unwrap_or_default();
        let dir = dir.join(&server);
        let dir = dir.display();
        let insecure = format!("add \"{server}\" to insecure-registries in swarmd.toml");
        let remedy = match cause {
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::Other(_),
            )
            | rustls::Error::General(_) => {
                format!("copy its CA certificate to {dir}/ca.crt on this node, or {insecure}")
            }
            rustls::Error::InvalidCertificate(_) => {
                format!(
                    "give it a current certificate with its name as subjectAltName, or {insecure}"
                )
            }
            rustls::Error::AlertReceived(
                AlertDescription::CertificateRequired
                | AlertDescription::BadCertificate
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateUnknown
                | AlertDescription::HandshakeFailure
                | AlertDescription::UnknownCA,
            ) => format!(
                "if it requires a client certificate, put client.cert and client.key into {dir} on this node"
            ),
            _ => format!("if it uses plain HTTP, {insecure}"),
        };
        RegistryError::Tls(format!("TLS with {server} failed: {cause}; {remedy}"))
    }
}

fn build(security: &Security, builder: ClientBuilder) -> Result<Client, ClientError> {
    let builder = builder
        .connect_timeout(REGISTRY_CONNECT_TIMEOUT)
        .tls_backend_preconfigured(tls::config(&security.certificates, security.verify)?);
    Ok(builder.build()?)
}
