//! Sends signed requests, and repeats those that may succeed later.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use md5::{Digest as _, Md5};
use reqwest::header::{CONTENT_LENGTH, HeaderMap};
use reqwest::{Method, RequestBuilder, Response};
use rusty_s3::{Credentials, S3Action};
use swarm_http_client::Proxies;
use swarm_proto::backoff::Backoff;
use swarm_proto::v1::S3Credentials;
use swarm_tls::Trust;
use tokio::time::Instant;

use crate::address::Address;
use crate::error::Failure;

/// How long a signature is valid. Each attempt gets a new one.
const SIGNATURE_TTL: Duration = Duration::from_secs(3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a server may be silent, beyond the time for sending a request's body.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The lowest rate at which a body may be sent, in bytes per second.
const RATE_MIN: u64 = 32 << 10;
/// How long a server that has responded before may be unreachable.
const OUTAGE_MAX: Duration = Duration::from_secs(180);
/// Maximum attempts of a request that a server refuses with a transient error.
const REFUSALS_MAX: u32 = 6;
/// Maximum attempts to reach a server that has never responded, whose address is probably wrong.
const FIRST_CONTACTS_MAX: u32 = 3;
/// Maximum size of a response that is read into memory, in bytes: a page of 1,000 long keys.
const RESPONSE_MAX: usize = 8 << 20;
/// Maximum size of each part of the credentials, in bytes.
const CREDENTIAL_MAX: usize = 8 << 10;
const TRUSTED_MAX: usize = 512 << 10;

/// Validates credentials.
///
/// # Errors
/// Fails with a message for users, which does not repeat them.
pub fn check_credentials(given: &S3Credentials) -> Result<(), String> {
    let parts = [
        &given.access_key_id,
        &given.secret_access_key,
        &given.session_token,
    ];
    let trusted = &given.trusted_pem;
    if parts[..2].iter().any(|part| part.is_empty()) {
        Err("S3 needs an access key and its secret".to_owned())
    } else if parts
        .iter()
        .any(|part| part.len() > CREDENTIAL_MAX || part.contains(char::is_control))
    {
        Err(format!(
            "each part of the S3 credentials must be one line of at most {CREDENTIAL_MAX} bytes"
        ))
    } else if trusted.len() > TRUSTED_MAX {
        Err(format!(
            "the CA file for S3 must have PEM certificates, of at most {} KiB",
            TRUSTED_MAX >> 10
        ))
    } else if !trusted.is_empty()
        && let Err(error) = swarm_pem::roots(trusted.as_bytes())
    {
        Err(format!("the CA file for S3 {error}"))
    } else {
        Ok(())
    }
}

pub(crate) struct Client {
    http: reqwest::Client,
    pub address: Address,
    bucket: rusty_s3::Bucket,
    /// The same in the region that the server has named.
    redirected: OnceLock<rusty_s3::Bucket>,
    pub credentials: Credentials,
    has_responded: AtomicBool,
}

impl Client {
    /// Blocks while it reads the system's root certificates.
    pub fn new(address: Address, given: &S3Credentials) -> io::Result<Self> {
        check_credentials(given).map_err(io::Error::other)?;
        let bucket = address.to_bucket().map_err(io::Error::other)?;
        let trust = match bucket.base_url().scheme() {
            "https" => Trust::system_and(
                swarm_pem::roots(given.trusted_pem.as_bytes()).unwrap_or_default(),
            ),
            _ => Trust::only(Vec::new()),
        };
        let tls = swarm_tls::client(Some(trust)).map_err(io::Error::other)?;
        // It follows no redirect, because a signature holds for one host only.
        let http = swarm_http_client::to(bucket.base_url(), &Proxies::from_env());
        let http = http
            .map_err(io::Error::other)?
            .tls_backend_preconfigured(tls.with_no_client_auth())
            .connect_timeout(CONNECT_TIMEOUT);
        let (key, secret) = (&given.access_key_id, &given.secret_access_key);
        Ok(Self {
            http: http.build().map_err(io::Error::other)?,
            address,
            bucket,
            redirected: OnceLock::new(),
            credentials: match given.session_token.as_str() {
                "" => Credentials::new(key, secret),
                token => Credentials::new_with_token(key, secret, token),
            },
            has_responded: AtomicBool::new(false),
        })
    }

    pub fn bucket(&self) -> &rusty_s3::Bucket {
        self.redirected.get().unwrap_or(&self.bucket)
    }

    /// Signs later requests for the region that `failure` names. Returns whether there is one.
    fn follow_region(&self, failure: &Failure) -> bool {
        let other = failure
            .other_region()
            .filter(|it| *it != self.bucket.region());
        let bucket = other.and_then(|region| self.address.in_region(region)?.to_bucket().ok());
        bucket
            .map(|it| self.redirected.get_or_init(|| it))
            .is_some()
    }

    /// Signs a request without a body.
    pub fn request<'a, A: S3Action<'a>>(&self, action: &A) -> RequestBuilder {
        let method = Method::from_bytes(A::METHOD.to_str().as_bytes()).unwrap_or_default();
        self.http.request(method, action.sign(SIGNATURE_TTL))
    }

    /// Signs a request whose body the server verifies. Buckets with Object Lock require that.
    pub fn request_with<'a>(&self, mut action: impl S3Action<'a>, body: &Body) -> RequestBuilder {
        const CONTENT_MD5: &str = "content-md5";
        action.headers_mut().insert(CONTENT_MD5, body.md5.clone());
        let length = body.data.len() as u64;
        self.request(&action)
            .header(CONTENT_MD5, &body.md5)
            .header(CONTENT_LENGTH, length)
            .timeout(SILENCE_MAX + Duration::from_secs(length / RATE_MIN))
            .body(body.data.clone())
    }

    /// Sends a request once, and returns the head of a successful response.
    pub async fn send(&self, request: RequestBuilder) -> Result<Response, Failure> {
        let (http, request) = request.build_split();
        let request = request?;
        let limit = request.timeout().copied().unwrap_or(SILENCE_MAX);
        let response = tokio::time::timeout(limit, http.execute(request)).await;
        let response = response.map_err(|_| timed_out())??;
        self.has_responded.store(true, Ordering::Relaxed);
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let region = header(response.headers(), "x-amz-bucket-region");
        let body = text(response).await.unwrap_or_default();
        Err(Failure::of_response(status.as_u16(), region, &body))
    }

    /// Sends the request that `build` returns until it succeeds or fails for good. Returns the
    /// headers and the body of the response.
    pub async fn call(
        &self,
        build: impl Fn() -> RequestBuilder,
    ) -> io::Result<(HeaderMap, String)> {
        let mut attempts = Attempts::new();
        loop {
            let request = build();
            let attempt = async {
                let response = self.send(request).await?;
                let headers = response.headers().clone();
                let body = text(response).await?;
                Failure::in_success(&body).map_or(Ok((headers, body)), Err)
            };
            match attempt.await {
                Ok(response) => return Ok(response),
                Err(failure) => attempts.pause(self, failure).await?,
            }
        }
    }
}

/// The body of a request, with its checksum.
pub(crate) struct Body {
    data: Bytes,
    md5: String,
}

impl Body {
    pub fn new(data: impl Into<Bytes>) -> Self {
        let data = data.into();
        let md5 = base64::engine::general_purpose::STANDARD.encode(Md5::digest(&data));
        Self { data, md5 }
    }
}

/// The failures of one request so far.
pub(crate) struct Attempts {
    backoff: Backoff,
    refusals: u32,
    first_failure: Option<Instant>,
}

impl Attempts {
    pub fn new() -> Self {
        Self {
            backoff: Backoff::new(Duration::from_millis(250), Duration::from_secs(8)),
            refusals: 0,
            first_failure: None,
        }
    }

    /// Waits until the next attempt is due, or returns `failure` if there is to be none.
    pub async fn pause(&mut self, client: &Client, failure: Failure) -> io::Result<()> {
        self.refusals += u32::from(matches!(failure, Failure::Refused { .. }));
        if self.refusals == 1 && client.follow_region(&failure) {
            return Ok(());
        }
        let is_known = client.has_responded.load(Ordering::Relaxed);
        let failing = self
            .first_failure
            .get_or_insert_with(Instant::now)
            .elapsed();
        if !failure.is_transient()
            || self.refusals >= REFUSALS_MAX
            || failing >= OUTAGE_MAX
            || (!is_known && self.backoff.failures() + 1 >= FIRST_CONTACTS_MAX)
        {
            return Err(failure.into());
        }
        tokio::time::sleep(self.backoff.next_delay()).await;
        Ok(())
    }
}

pub(crate) fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    Some(headers.get(name)?.to_str().ok()?.to_owned())
}

/// Returns the next bytes of a response, or `None` at its end.
pub(crate) async fn chunk(response: &mut Response) -> Result<Option<Bytes>, Failure> {
    let chunk = tokio::time::timeout(SILENCE_MAX, response.chunk()).await;
    Ok(chunk.map_err(|_| timed_out())??)
}

async fn text(mut response: Response) -> Result<String, Failure> {
    let mut body = Vec::new();
    while let Some(bytes) = chunk(&mut response).await? {
        body.extend_from_slice(&bytes);
        if body.len() > RESPONSE_MAX {
            return Err(Failure::Invalid("it is too large".to_owned()));
        }
    }
    Ok(String::from_utf8_lossy(&body).into_owned())
}

fn timed_out() -> Failure {
    Failure::Transport("timed out".to_owned())
}
