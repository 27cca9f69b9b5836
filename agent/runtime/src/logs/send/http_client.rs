//! HTTP clients that also work on a host without root certificates.

use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder};
use swarm_http_client::{InvalidProxy, Proxies};
use swarm_proto::errors::chain;

const NO_ROOTS: &str = "this machine has no root certificates for verifying TLS servers: install the package ca-certificates";

/// Why there is no client.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error(transparent)]
    Proxy(#[from] InvalidProxy),
    #[error("{}", chain(.0))]
    Client(#[from] reqwest::Error),
}

/// An HTTP client that is built on first use. If the host has no root certificates, it supports
/// only plain HTTP until they are installed.
#[derive(Debug)]
pub struct HttpClient {
    configure: fn(ClientBuilder) -> ClientBuilder,
    built: Mutex<Option<Built>>,
}

#[derive(Debug)]
struct Built {
    client: Client,
    has_roots: bool,
}

impl HttpClient {
    /// Creates a lazily built client. `configure` is applied to the `ClientBuilder` on first use.
    pub const fn new(configure: fn(ClientBuilder) -> ClientBuilder) -> Self {
        Self {
            configure,
            built: Mutex::new(None),
        }
    }

    /// Returns the client; its clones share connections.
    ///
    /// # Errors
    /// Fails if no client can be built, even without root certificates.
    pub fn get(&self) -> Result<Client, BuildError> {
        let builder = || swarm_http_client::to_any(Proxies::from_env()).map(self.configure);
        let mut built = self.built.lock();
        if let Some(built) = built.as_ref().filter(|built| built.has_roots) {
            return Ok(built.client.clone());
        }
        let (client, has_roots) = match (builder()?.build(), built.take()) {
            (Ok(client), _) => (client, true),
            (Err(_), Some(plain)) => (plain.client, false),
            (Err(error), None) => {
                tracing::warn!(reason = chain(&error), "{NO_ROOTS}");
                (builder()?.tls_certs_only([]).build()?, false)
            }
        };
        *built = Some(Built {
            client: client.clone(),
            has_roots,
        });
        Ok(client)
    }

    /// Returns `reason`, with advice to install root certificates appended if missing certificates
    /// may have caused `error`.
    pub fn explain(&self, error: &reqwest::Error, reason: String) -> String {
        let is_tls = error.url().is_none_or(|url| url.scheme() == "https");
        let lacks_roots = self
            .built
            .lock()
            .as_ref()
            .is_some_and(|built| !built.has_roots);
        if is_tls && lacks_roots {
            format!("{reason} ({NO_ROOTS})")
        } else {
            reason
        }
    }
}
