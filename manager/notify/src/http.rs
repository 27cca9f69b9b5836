//! Requests to a secret URL.

use std::error::Error;
use std::time::Duration;

use reqwest::RequestBuilder;
use swarm_tls::Trust;

use crate::message::Body;
use crate::settings::certificates;

/// Timeout of one request.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// A client for one URL. Its errors contain nothing of the URL or of a response's body.
pub(crate) struct Client {
    http: reqwest::Client,
    url: reqwest::Url,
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
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls.with_no_client_auth())
            .user_agent(concat!("swarm/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .timeout(TIMEOUT)
            .build()
            .map_err(|error| unavailable(&error))?;
        Ok(Self { http, url })
    }

    pub async fn get(&self) -> Result<(), String> {
        send(self.http.get(self.url.clone())).await
    }

    pub async fn post(&self, body: Body) -> Result<(), String> {
        let mut request = self.http.post(self.url.clone());
        for (name, value) in body.headers {
            request = request.header(name, value);
        }
        send(request.body(body.content)).await
    }
}

async fn send(request: RequestBuilder) -> Result<(), String> {
    let status = request.send().await.map_err(describe)?.status();
    if status.is_success() {
        Ok(())
    } else if status.is_redirection() {
        Err(format!(
            "the server answered {status}, and redirects are not followed"
        ))
    } else {
        Err(format!("the server answered {status}"))
    }
}

/// Names the kind of a failure. The libraries' own messages name the host, which can be the secret.
fn describe(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("no response within {} s", TIMEOUT.as_secs());
    }
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    let causes: String = causes.map(ToString::to_string).collect();
    let kind = if causes.contains("dns error") {
        "the host name does not resolve"
    } else if causes.contains("certificate") {
        "the server's certificate is not trusted, has expired or is for another name"
    } else if causes.contains("refused") {
        "the connection was refused"
    } else if error.is_connect() {
        "cannot connect to the server"
    } else {
        "the server sent no valid response"
    };
    kind.to_owned()
}
