//! Requests to a secret URL.

use std::error::Error;
use std::io;
use std::time::Duration;

use reqwest::RequestBuilder;
use reqwest::header::RETRY_AFTER;
use swarm_http_client::Proxies;
use swarm_tls::Trust;

use crate::message::Body;
use crate::settings::certificates;

/// Timeout of one request.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait that a receiver can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// Why a request has failed.
#[derive(Default)]
pub(crate) struct Failure {
    pub cause: String,
    /// Whether the receiver, or a firewall in front of it, may refuse only this message.
    pub may_be_content: bool,
    /// How long the receiver has asked to wait.
    pub retry_after: Duration,
}

impl From<String> for Failure {
    fn from(cause: String) -> Self {
        Self {
            cause,
            ..Self::default()
        }
    }
}

/// A client for one URL. Its errors contain nothing of the URL or of a response's body.
pub(crate) struct Client {
    http: reqwest::Client,
    url: reqwest::Url,
    is_proxied: bool,
}

impl Client {
    pub async fn new(url: &str, trusted_pem: &str) -> Result<Self, String> {
        let url = reqwest::Url::parse(url).map_err(|_| "the URL is invalid")?;
        let unavailable = |error: &dyn Error| format!("cannot create an HTTP client: {error}");
        let trust = if url.scheme() == "https" {
            let trusted = certificates(trusted_pem);
            let trust = tokio::task::spawn_blocking(|| Trust::system_and(trusted)).await;
            trust.map_err(|error| unavailable(&error))?
        } else {
            Trust::only(Vec::new())
        };
        if url.scheme() == "https" && trust.is_empty() {
            return Err(swarm_tls::NO_ROOTS.to_owned());
        }
        let tls = swarm_tls::client(Some(trust)).map_err(|error| unavailable(&error))?;
        let proxies = Proxies::from_env();
        let http = swarm_http_client::to(&url, &proxies)
            .map_err(|error| error.to_string())?
            .tls_backend_preconfigured(tls.with_no_client_auth())
            .timeout(TIMEOUT)
            .build()
            .map_err(|error| unavailable(&error))?;
        let is_proxied = proxies.for_url(&url).is_some();
        Ok(Self {
            http,
            url,
            is_proxied,
        })
    }

    pub async fn get(&self) -> Result<(), String> {
        self.send(self.http.get(self.url.clone()))
            .await
            .map_err(|it| it.cause)
    }

    pub async fn post(&self, body: Body) -> Result<(), Failure> {
        let mut request = self.http.post(self.url.clone());
        for (name, value) in body.headers {
            request = request.header(name, value);
        }
        self.send(request.body(body.content)).await
    }

    async fn send(&self, request: RequestBuilder) -> Result<(), Failure> {
        let mut sent = send(request).await;
        if let (Err(failure), true) = (&mut sent, self.is_proxied) {
            failure.cause += " (through the proxy of swarmd's environment; NO_PROXY bypasses it)";
        }
        sent
    }
}

async fn send(request: RequestBuilder) -> Result<(), Failure> {
    let response = request.send().await.map_err(describe)?;
    let (status, wait) = (response.status(), response.headers().get(RETRY_AFTER));
    let seconds = wait.and_then(|it| it.to_str().ok()?.parse().ok());
    let note = match status.as_u16() {
        200..300 => return Ok(()),
        300..400 => ", and redirects are not followed",
        _ => "",
    };
    Err(Failure {
        cause: format!("the server answered {status}{note}"),
        may_be_content: matches!(status.as_u16(), 400 | 403 | 406 | 413 | 422),
        retry_after: Duration::from_secs(seconds.unwrap_or(0)).min(RETRY_AFTER_MAX),
    })
}

/// Names the kind of a failure. The libraries' own messages name the host, which can be the secret.
fn describe(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("no response within {} s", TIMEOUT.as_secs());
    }
    let is_refused = std::iter::successors(error.source(), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused);
    let kind = if error.is_dns() {
        "the host name does not resolve"
    } else if swarm_tls::is_invalid_certificate(&error) {
        "the server's certificate is not trusted, has expired or is for another name; a private CA needs --ca"
    } else if is_refused {
        "the connection was refused"
    } else if error.is_connect() {
        "cannot connect to the server"
    } else {
        "the server sent no valid response"
    };
    kind.to_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use reqwest::dns::{Name, Resolve, Resolving};
    use tokio::net::TcpSocket;

    use super::*;

    struct NoNames;

    impl Resolve for NoNames {
        fn resolve(&self, _: Name) -> Resolving {
            Box::pin(async { Err("no such name".into()) })
        }
    }

    async fn cause(url: &str) -> String {
        swarm_tls::install_provider();
        let client = swarm_http_client::direct().dns_resolver(Arc::new(NoNames));
        let tls = swarm_tls::client(Some(Trust::only(Vec::new()))).unwrap();
        let client = client.tls_backend_preconfigured(tls.with_no_client_auth());
        let sent = send(client.build().unwrap().get(url)).await;
        sent.err().unwrap().cause
    }

    #[tokio::test]
    async fn a_failed_connection_is_described_without_the_url() {
        assert_eq!(
            cause("http://secret.invalid/").await,
            "the host name does not resolve"
        );
        // The port is taken, but nothing listens on it.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}/", socket.local_addr().unwrap());
        assert_eq!(cause(&url).await, "the connection was refused");
    }
}
