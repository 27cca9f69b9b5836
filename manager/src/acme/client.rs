//! The HTTP clients for the CA, and for the challenges that nodes answer.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{HOST, RETRY_AFTER};
use http_body_util::{BodyExt as _, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;
use reqwest::ClientBuilder;
use swarm_http_client::Proxies;
use swarm_proto::routes::{CHALLENGE_PATH, PORTS};
use swarm_tls::Trust;

use super::fault::{Fault, Reply, Step, Stop};
use crate::clock::Clock;
use crate::timing::{ACME_REQUEST_TIMEOUT, RENEWAL_INFO_INTERVAL};

/// Maximum size of a response, in bytes.
const RESPONSE_MAX: usize = 256 << 10;

fn trusting(builder: ClientBuilder, trust: Trust) -> Result<ClientBuilder, Error> {
    let tls = swarm_tls::client(Some(trust))
        .map_err(other)?
        .with_no_client_auth();
    Ok(builder.tls_backend_preconfigured(tls))
}

/// The HTTP requests that an order needs.
#[async_trait::async_trait]
pub trait Web: Send + Sync {
    /// Returns a client for a CA, which trusts the system's roots and those in `trusted_pem`.
    async fn acme(&self, trusted_pem: &str) -> Result<Box<dyn HttpClient>, Error>;

    /// Returns the start of the response of the node at `addr` to a challenge for `host`.
    async fn challenge(&self, addr: IpAddr, host: &str, token: &str) -> Option<Bytes>;
}

/// The real network.
pub struct Internet;

#[async_trait::async_trait]
impl Web for Internet {
    async fn acme(&self, trusted_pem: &str) -> Result<Box<dyn HttpClient>, Error> {
        let trusted = swarm_pem::roots(trusted_pem.as_bytes()).unwrap_or_default();
        let trust = tokio::task::spawn_blocking(|| Trust::system_and(trusted));
        let builder = swarm_http_client::to_any(Proxies::from_env()).map_err(other)?;
        let builder = trusting(builder, trust.await.map_err(other)?)?.https_only(true);
        let client = builder.timeout(ACME_REQUEST_TIMEOUT).build();
        Ok(Box::new(Client(client.map_err(other)?)))
    }

    async fn challenge(&self, addr: IpAddr, host: &str, token: &str) -> Option<Bytes> {
        let client = trusting(swarm_http_client::direct(), Trust::only(Vec::new()))
            .ok()?
            .build();
        let addr = SocketAddr::new(addr, PORTS[0]);
        let url = format!("http://{addr}{CHALLENGE_PATH}{token}");
        let request = client.ok()?.get(url).header(HOST, host);
        request.send().await.ok()?.chunk().await.ok()?
    }
}

pub(super) fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Other(error.into())
}

struct Client(reqwest::Client);

impl HttpClient for Client {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.0.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = http::Request::from_parts(head, body.to_bytes());
            let response = client.execute(request.try_into().map_err(other)?).await;
            let (head, body) = http::Response::from(response.map_err(other)?).into_parts();
            let body = Limited::new(body, RESPONSE_MAX)
                .collect()
                .await
                .map_err(other)?;
            Ok(http::Response::from_parts(head, Full::new(body.to_bytes())).into())
        })
    }
}

/// Remembers the CA's last reply in one sequence of requests. The library's errors have neither its
/// status nor its headers.
#[derive(Clone)]
pub(super) struct Replies {
    last: Arc<Mutex<Reply>>,
    clock: Clock,
}

impl Replies {
    pub fn new(clock: Clock) -> Self {
        let last = Arc::default();
        Self { last, clock }
    }

    /// Returns a client that sends with `client`, and records here.
    pub fn of(&self, client: Box<dyn HttpClient>) -> Box<dyn HttpClient> {
        Box::new(Recorder(client, self.clone()))
    }

    pub fn last(&self) -> Reply {
        self.last.lock().clone()
    }

    pub fn fault(&self, step: Step, error: Error) -> Stop {
        let reply = self.last();
        Stop::Ca(Box::new(Fault { step, error, reply }))
    }
}

struct Recorder(Box<dyn HttpClient>, Replies);

impl HttpClient for Recorder {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let (replies, is_signed) = (self.1.clone(), request.method() == http::Method::POST);
        *replies.last.lock() = Reply::default();
        let response = self.0.request(request);
        Box::pin(async move {
            let BytesResponse {
                mut parts,
                mut body,
            } = response.await?;
            let body = body.into_bytes().await.map_err(Error::Other)?;
            let reply = Reply::new(is_signed, &parts, &body, (replies.clock)());
            // The library panics on a huge delay, and rejects renewal information without one.
            let delay = reply
                .retry_after
                .or((!is_signed).then_some(RENEWAL_INFO_INTERVAL));
            parts.headers.remove(RETRY_AFTER);
            if let Some(delay) = delay {
                parts.headers.insert(RETRY_AFTER, delay.as_secs().into());
            }
            *replies.last.lock() = reply;
            Ok(http::Response::from_parts(parts, Full::new(body)).into())
        })
    }
}
