//! The registry client: reads and writes manifests and blobs, and authenticates when challenged.
//!
//! Manifests, tokens and error bodies are read with a size limit and a timeout; blobs are streamed.
//! Credentials go only to the registry and to the token server that it names, and never over plain
//! HTTP unless the registry itself uses plain HTTP. Redirects are followed, except from TLS to
//! plain HTTP. The caller verifies digests. This module writes no files.

pub(crate) mod auth;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, LOCATION, RANGE,
};
use reqwest::{Client, ClientBuilder, RequestBuilder, Response, StatusCode, Url, redirect};
use serde::Deserialize;
use swarm_proto::errors::chain;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;
use swarm_sys::http::HttpClient;

use crate::timing::REGISTRY_CONNECT_TIMEOUT;

/// Maximum size of a manifest or configuration in bytes, as in containerd.
pub(crate) const MANIFEST_MAX: usize = 4 << 20;
/// Maximum size of a token or error response, in bytes.
const RESPONSE_MAX: usize = 256 << 10;
const REDIRECTS_MAX: usize = 5;
/// Minimum upload rate in bytes per second, used to compute upload timeouts.
const UPLOAD_RATE_MIN: u64 = 128 << 10;
const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
/// The host that serves Docker Hub's images.
const HUB_HOST: &str = "registry-1.docker.io";

/// An error from a registry request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    /// The registry did not respond, returned a server error, or rate-limited the request. The
    /// request may be retried.
    #[error("{0}")]
    Unreachable(String),
    /// The manifest or blob does not exist.
    #[error("manifest or blob not found in the registry")]
    Missing,
    /// The credentials are missing or were rejected.
    #[error("access refused by the registry: the credentials are missing or invalid")]
    Denied,
    /// The response is invalid or unexpected.
    #[error("{0}")]
    Unusable(String),
}

/// The client for all registries. Cheap to clone; clones share connections.
#[derive(Clone, Debug)]
pub(crate) struct Registries {
    http: Arc<HttpClient>,
    /// The client built at start-up, used as a fallback if building a newer one fails.
    first: Client,
    insecure: Arc<[String]>,
    /// Docker Hub mirrors, such as "http://host:port", which are tried first.
    mirrors: Arc<[String]>,
    /// Timeout for a complete small response, and for the first byte of a large one.
    timeout: Duration,
}

/// A client for one image's repository, with the credentials for a single pull or push.
#[derive(Debug)]
pub(crate) struct Repository<'a> {
    registries: Registries,
    image: &'a ImageRef,
    /// The mirror to use instead of the image's own registry.
    mirror: Option<String>,
    auth: Option<&'a RegistryAuth>,
    /// The actions to request in the bearer token's scope: "pull" or "pull,push".
    actions: &'static str,
    /// Whether the registry is on a loopback address and was found not to support TLS.
    is_plain: AtomicBool,
    /// The cached `Authorization` header. Never shared with another pull.
    authorization: Mutex<Option<HeaderValue>>,
}

/// A streaming blob download.
#[derive(Debug)]
pub(crate) struct Blob {
    /// The response; read its body with `chunk`.
    pub response: Response,
    /// Whether the registry honoured the range request. If not, the body starts at offset 0.
    pub resumed: bool,
}

impl Registries {
    /// Creates a client. `insecure` lists the "host:port" of plain HTTP registries. `mirrors` are
    /// URLs that start with "http://" or "https://".
    pub fn new(
        insecure: Vec<String>,
        mirrors: Vec<String>,
        timeout: Duration,
    ) -> Result<Self, RegistryError> {
        let http = Arc::new(HttpClient::new(configure));
        let first = http.get().map_err(RegistryError::Unusable)?;
        Ok(Self {
            http,
            first,
            insecure: insecure.into(),
            mirrors: mirrors.into(),
            timeout,
        })
    }

    /// Returns the HTTP client, which is rebuilt if root certificates have been installed since the
    /// last call.
    fn http(&self) -> Client {
        self.http.get().unwrap_or_else(|_| self.first.clone())
    }

    fn unreachable(&self, error: &reqwest::Error) -> RegistryError {
        RegistryError::Unreachable(self.http.explain(error, chain(error)))
    }

    pub fn repository<'a>(
        &self,
        image: &'a ImageRef,
        auth: Option<&'a RegistryAuth>,
    ) -> Repository<'a> {
        Repository {
            registries: self.clone(),
            image,
            mirror: None,
            auth,
            actions: "pull",
            is_plain: AtomicBool::new(false),
            authorization: Mutex::default(),
        }
    }

    /// Like [`Self::repository`], with push access.
    pub fn writable<'a>(
        &self,
        image: &'a ImageRef,
        auth: Option<&'a RegistryAuth>,
    ) -> Repository<'a> {
        Repository {
            actions: "pull,push",
            ..self.repository(image, auth)
        }
    }

    /// Returns the image's repository at each applicable mirror. Mirrors receive no credentials.
    pub fn mirrored<'a>(&self, image: &'a ImageRef) -> impl Iterator<Item = Repository<'a>> {
        let mirrors = match image.registry() {
            "docker.io" => self.mirrors.clone(),
            _ => Arc::default(),
        };
        let registries = self.clone();
        (0..mirrors.len()).map(move |number| Repository {
            mirror: Some(mirrors[number].trim_end_matches('/').to_owned()),
            ..registries.repository(image, None)
        })
    }
}

fn configure(builder: ClientBuilder) -> ClientBuilder {
    let follow = redirect::Policy::custom(|attempt| {
        let downgrade = attempt
            .previous()
            .last()
            .is_some_and(|from| from.scheme() == "https" && attempt.url().scheme() != "https");
        if downgrade {
            return attempt.error("refusing to follow a registry redirect from TLS to plain HTTP");
        }
        match attempt.previous().len() > REDIRECTS_MAX {
            true => attempt.error("too many redirects"),
            false => attempt.follow(),
        }
    });
    builder
        .connect_timeout(REGISTRY_CONNECT_TIMEOUT)
        .redirect(follow)
}

/// Builds the URL of a manifest or blob of `image`.
pub(crate) fn url(
    image: &ImageRef,
    insecure: &[String],
    what: &str,
    which: &str,
) -> Result<Url, RegistryError> {
    let registry = image.registry();
    let scheme = match insecure.iter().any(|known| known == registry) {
        true => "http",
        false => "https",
    };
    let host = match registry {
        "docker.io" => HUB_HOST,
        other => other,
    };
    let text = format!("{scheme}://{host}/v2/{}/{what}/{which}", image.repository());
    text.parse()
        .map_err(|err| RegistryError::Unusable(format!("invalid URL {text:?}: {err}")))
}

/// Returns whether the URL's host is `localhost` or a loopback address.
fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let addr = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || addr.is_ok_and(|addr| addr.is_loopback())
}

impl Repository<'_> {
    fn url(&self, what: &str, which: &str) -> Result<Url, RegistryError> {
        let Some(mirror) = &self.mirror else {
            return url(self.image, &self.registries.insecure, what, which);
        };
        let text = format!("{mirror}/v2/{}/{what}/{which}", self.image.repository());
        text.parse()
            .map_err(|err| RegistryError::Unusable(format!("invalid URL {text:?}: {err}")))
    }

    /// Checks the credentials against the registry's `/v2/` endpoint.
    pub async fn login(&self) -> Result<(), RegistryError> {
        let mut url = self.url("manifests", "latest")?;
        url.set_path("/v2/");
        within(self.registries.timeout, self.get(url, 0))
            .await
            .map(drop)
    }

    /// Fetches a manifest or an index by tag or digest.
    pub async fn manifest(&self, which: &str) -> Result<Vec<u8>, RegistryError> {
        self.small("manifests", which).await
    }

    /// Fetches a blob of at most [`MANIFEST_MAX`] bytes.
    pub async fn small_blob(&self, digest: &str) -> Result<Vec<u8>, RegistryError> {
        self.small("blobs", digest).await
    }

    async fn small(&self, what: &str, which: &str) -> Result<Vec<u8>, RegistryError> {
        let url = self.url(what, which)?;
        within(self.registries.timeout, async {
            read(self.get(url, 0).await?, MANIFEST_MAX).await
        })
        .await
    }

    /// Starts downloading a blob at `offset`, or from the beginning if the registry does not
    /// support range requests.
    pub async fn blob(&self, digest: &str, offset: u64) -> Result<Blob, RegistryError> {
        let url = self.url("blobs", digest)?;
        let response = within(self.registries.timeout, self.get(url, offset)).await?;
        let resumed = offset == 0 || response.status() == StatusCode::PARTIAL_CONTENT;
        Ok(Blob { response, resumed })
    }

    /// Returns whether the registry has the blob.
    pub async fn has(&self, digest: &str) -> Result<bool, RegistryError> {
        let url = self.url("blobs", digest)?;
        let request = self.send_request(url, |http, url| http.head(url));
        match within(self.registries.timeout, request).await {
            Ok(_) => Ok(true),
            Err(RegistryError::Missing) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Uploads `file` as the blob with this digest.
    pub async fn put_blob(&self, digest: &str, file: &Path) -> Result<(), RegistryError> {
        let failed = |err: std::io::Error| RegistryError::Unusable(err.to_string());
        let url = self.url("blobs", "uploads/")?;
        let begun = self.send_request(url, |http, url| http.post(url).header(CONTENT_LENGTH, 0));
        let begun = within(self.registries.timeout, begun).await?;
        let place = begun
            .headers()
            .get(LOCATION)
            .and_then(|at| at.to_str().ok());
        let place = place.and_then(|place| begun.url().join(place).ok());
        let mut place = place.ok_or_else(|| {
            RegistryError::Unusable("the registry returned no valid upload location".into())
        })?;
        if begun.url().scheme() == "https" && place.scheme() != "https" {
            return Err(RegistryError::Unusable(
                "the registry's upload location downgrades from TLS to plain HTTP".into(),
            ));
        }
        let is_same = begun.url().origin() == place.origin();
        place.query_pairs_mut().append_pair("digest", digest);
        let file = tokio::fs::File::open(file).await.map_err(failed)?;
        let size = file.metadata().await.map_err(failed)?.len();
        let request = self.registries.http().put(place).body(file);
        let request = request
            .header(CONTENT_LENGTH, size)
            .header(CONTENT_TYPE, "application/octet-stream")
            .timeout(self.registries.timeout + Duration::from_secs(size / UPLOAD_RATE_MIN));
        // Send credentials only if the upload URL has the registry's origin. No 401 retry is
        // needed, because the registry accepted these credentials when the upload was started.
        let request = match is_same {
            true => self.with_authorization(request),
            false => request,
        };
        let response = request.send().await;
        let response = response.map_err(|err| self.registries.unreachable(&err))?;
        checked(response).await.map(drop)
    }

    /// Uploads the image's manifest under `tag`.
    pub async fn put_manifest(
        &self,
        tag: &str,
        media_type: &str,
        manifest: &[u8],
    ) -> Result<(), RegistryError> {
        let url = self.url("manifests", tag)?;
        let put = |http: Client, url| {
            let request = http.put(url).header(CONTENT_TYPE, media_type);
            request.body(manifest.to_vec())
        };
        within(self.registries.timeout, self.send_request(url, put))
            .await
            .map(drop)
    }

    async fn get(&self, url: Url, offset: u64) -> Result<Response, RegistryError> {
        let get = |http: Client, url| {
            let request = http.get(url).header(ACCEPT, MANIFEST_TYPES);
            match offset {
                0 => request,
                offset => request.header(RANGE, format!("bytes={offset}-")),
            }
        };
        self.send_request(url, get).await
    }

    /// Sends a request. After a 401 response, authenticates and retries once.
    async fn send_request(
        &self,
        mut url: Url,
        make: impl Fn(Client, Url) -> RequestBuilder,
    ) -> Result<Response, RegistryError> {
        let send = async |url: &Url| {
            let request = make(self.registries.http(), url.clone());
            let sent = self.with_authorization(request).send().await;
            sent.map_err(|err| self.registries.unreachable(&err))
        };
        let may_be_plain = url.scheme() == "https" && is_loopback(&url);
        if may_be_plain && self.is_plain.load(Ordering::Relaxed) {
            let _ = url.set_scheme("http");
        }
        let mut response = match send(&url).await {
            // Like Docker, fall back to plain HTTP for a registry on a loopback address.
            Err(RegistryError::Unreachable(_)) if may_be_plain && url.scheme() == "https" => {
                let _ = url.set_scheme("http");
                let response = send(&url).await?;
                self.is_plain.store(true, Ordering::Relaxed);
                response
            }
            sent => sent?,
        };
        if response.status() == StatusCode::UNAUTHORIZED {
            let wanted = self.authorize(&url, &response).await?;
            if *self.authorization.lock() == Some(wanted.clone()) {
                // The registry has already rejected these credentials.
                return Err(RegistryError::Denied);
            }
            *self.authorization.lock() = Some(wanted);
            response = send(&url).await?;
        }
        checked(response).await
    }

    fn with_authorization(&self, request: RequestBuilder) -> RequestBuilder {
        match self.authorization.lock().clone() {
            Some(authorization) => request.header(AUTHORIZATION, authorization),
            None => request,
        }
    }
}

/// Parses a registry's error body. Returns whether it means "not found", and the error text.
pub(crate) fn parse_errors(body: &[u8]) -> (bool, String) {
    #[derive(Deserialize)]
    struct ErrorBody {
        errors: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        #[serde(default)]
        code: String,
        #[serde(default)]
        message: String,
    }
    let Ok(parsed) = serde_json::from_slice::<ErrorBody>(body) else {
        return (false, String::new());
    };
    let missing = [
        "MANIFEST_UNKNOWN",
        "NAME_UNKNOWN",
        "NAME_INVALID",
        "NOT_FOUND",
    ];
    let is_missing = |entry: &Entry| missing.contains(&entry.code.as_str());
    let messages: Vec<String> = parsed
        .errors
        .iter()
        .map(|entry| format!("{}: {}", entry.code, entry.message))
        .collect();
    (parsed.errors.iter().any(is_missing), messages.join("; "))
}

async fn checked(response: Response) -> Result<Response, RegistryError> {
    match response.status() {
        status if status.is_success() => Ok(response),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(RegistryError::Denied),
        _ => Err(failure(response).await),
    }
}

async fn failure(response: Response) -> RegistryError {
    let status = response.status();
    let body = read(response, RESPONSE_MAX).await.unwrap_or_default();
    let (missing, messages) = parse_errors(&body);
    if missing || status == StatusCode::NOT_FOUND {
        return RegistryError::Missing;
    }
    let text = match messages.is_empty() {
        true => format!("the registry returned {status}"),
        false => format!("the registry returned {status}: {messages}"),
    };
    match status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        true => RegistryError::Unreachable(text),
        false => RegistryError::Unusable(text),
    }
}

/// Reads the whole body. Fails if it exceeds `limit` bytes.
async fn read(mut response: Response, limit: usize) -> Result<Vec<u8>, RegistryError> {
    let mut body = Vec::new();
    loop {
        let chunk: Option<Bytes> = response
            .chunk()
            .await
            .map_err(|err| RegistryError::Unreachable(chain(&err)))?;
        let Some(chunk) = chunk else { return Ok(body) };
        if body.len() + chunk.len() > limit {
            return Err(RegistryError::Unusable(format!(
                "the registry's response is too large: more than {limit} bytes"
            )));
        }
        body.extend_from_slice(&chunk);
    }
}

async fn within<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, RegistryError>>,
) -> Result<T, RegistryError> {
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or_else(|_| {
            Err(RegistryError::Unreachable(format!(
                "the registry did not respond within {timeout:?}"
            )))
        })
}

#[cfg(test)]
mod tests;
