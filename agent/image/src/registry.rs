//! The registry client: reads and writes manifests and blobs.
//!
//! ```text
//! Repository    the operations of the distribution API; repeats them after a pause (`retries`)
//!   request     follows redirects and answers challenges, for each origin separately (`auth`)
//!     transport one HTTP exchange, with the origin's certificates (`tls`) and proxy
//! ```
//!
//! Manifests, tokens and error bodies are read with a size limit and a timeout; blobs are streamed.
//! Credentials go only to the registry and to the token server that it names. The caller verifies
//! digests. This module writes no files.

pub(crate) mod auth;
mod certificates;
mod error;
mod insecure;
mod request;
mod retries;
mod tags;
mod tls;
mod tokens;
mod transport;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use reqwest::header::{ACCEPT, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use reqwest::{Method, Response, StatusCode, Url};
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;

pub(crate) use self::error::RegistryError;
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::error::parse_errors;
use self::error::{read, within};
use self::request::location;
pub(crate) use self::retries::{Patience, Retries};
use self::tokens::Tokens;
use self::transport::{Body, Request, Transport};
use crate::digest::parse_digest;
use crate::settings::{ImageLimits, ImageSettings};
use crate::timing::{BRIEF_PAUSES_MAX, FALLBACK_TIMEOUT, REFUSALS_MAX};

/// Maximum size of a manifest or configuration in bytes, as in containerd.
pub(crate) const MANIFEST_MAX: usize = 4 << 20;
/// Minimum upload rate in bytes per second, used to compute upload timeouts.
const UPLOAD_RATE_MIN: u64 = 128 << 10;
const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

/// The client for all registries, with the connections and tokens that their requests share.
#[derive(Debug)]
pub(crate) struct Registries {
    transport: Transport,
    tokens: Tokens,
    /// Docker Hub mirrors, such as "http://host:port", which are tried first.
    mirrors: Vec<String>,
    limits: ImageLimits,
}

/// A client for one image's repository, with the credentials for a single pull or push.
#[derive(Debug)]
pub(crate) struct Repository<'a> {
    registries: &'a Registries,
    image: &'a ImageRef,
    /// The mirror to use instead of the image's own registry.
    mirror: Option<&'a str>,
    auth: Option<&'a RegistryAuth>,
    /// The actions to request in a token's scope, such as "pull,push". A login requests no scope.
    actions: Option<&'static str>,
    patience: Patience,
    /// Whether the registry's first response came over TLS.
    uses_tls: OnceLock<bool>,
    /// Whether a request was authorized with the credentials.
    used_credentials: AtomicBool,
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
    pub fn new(settings: &ImageSettings) -> Self {
        Self {
            transport: Transport::new(
                &settings.insecure_registries,
                Arc::from(settings.certificate_dirs.as_slice()),
                settings.proxies.clone(),
            ),
            tokens: Tokens::default(),
            mirrors: settings.registry_mirrors.clone(),
            limits: settings.limits,
        }
    }

    /// Returns the image's repository at its own registry.
    pub fn repository<'a>(
        &'a self,
        image: &'a ImageRef,
        auth: Option<&'a RegistryAuth>,
        patience: Patience,
    ) -> Repository<'a> {
        Repository {
            registries: self,
            image,
            mirror: None,
            // Docker clients send an empty object if they have no credentials.
            auth: auth.filter(|auth| !auth.username.is_empty() || !auth.identity_token.is_empty()),
            actions: Some("pull"),
            patience,
            uses_tls: OnceLock::new(),
            used_credentials: AtomicBool::new(false),
        }
    }

    /// Like [`Self::repository`], with push access.
    pub fn writable<'a>(
        &'a self,
        image: &'a ImageRef,
        auth: Option<&'a RegistryAuth>,
    ) -> Repository<'a> {
        Repository {
            actions: Some("pull,push"),
            ..self.repository(image, auth, Patience::Full)
        }
    }

    /// Returns the image's repository at each applicable mirror. Mirrors receive no credentials.
    pub fn mirrored<'a>(&'a self, image: &'a ImageRef, patience: Patience) -> Vec<Repository<'a>> {
        if image.registry() != "docker.io" {
            return Vec::new();
        }
        let at = |mirror: &'a String| Repository {
            mirror: Some(mirror.trim_end_matches('/')),
            // The next endpoint is a better choice than a long pause.
            ..self.repository(image, None, patience.min(Patience::Brief))
        };
        self.mirrors.iter().map(at).collect()
    }

    /// Checks the credentials against the `/v2/` endpoint of the registry of `image`.
    pub async fn login(&self, image: &ImageRef, auth: &RegistryAuth) -> Result<(), RegistryError> {
        let registry = Repository {
            actions: None,
            ..self.repository(image, Some(auth), Patience::Brief)
        };
        let mut url = registry.url("manifests", "latest")?;
        url.set_path("/v2/");
        let request = Request::new(Method::GET, url);
        registry.call(&request).await.map(drop)
    }
}

/// Builds the URL of a manifest or blob of `image` at its own registry.
pub(crate) fn url(image: &ImageRef, what: &str, which: &str) -> Result<Url, RegistryError> {
    let host = match image.registry() {
        "docker.io" => certificates::HUB_HOST,
        other => other,
    };
    let repository = image.repository();
    parse_url(&format!("https://{host}/v2/{repository}/{what}/{which}"))
}

fn parse_url(text: &str) -> Result<Url, RegistryError> {
    let url = text.parse();
    url.map_err(|err| RegistryError::Unusable(format!("invalid URL {text:?}: {err}")))
}

/// Returns the offset in a header such as `Content-Range: bytes 100-199/200`.
fn range_start(response: &Response) -> Option<u64> {
    let range = response.headers().get(CONTENT_RANGE)?.to_str().ok()?;
    range
        .strip_prefix("bytes ")?
        .split('-')
        .next()?
        .parse()
        .ok()
}

impl Repository<'_> {
    fn url(&self, what: &str, which: &str) -> Result<Url, RegistryError> {
        let repository = self.image.repository();
        match self.mirror {
            Some(mirror) => parse_url(&format!("{mirror}/v2/{repository}/{what}/{which}")),
            None => url(self.image, what, which),
        }
    }

    /// Returns the URL of the mirror, if this is one.
    pub fn mirror(&self) -> Option<&str> {
        self.mirror
    }

    pub fn patience(&self) -> Patience {
        self.patience
    }

    /// Records that the endpoint has served the image's manifest.
    pub fn has_responded(&mut self) {
        if self.patience == Patience::Later {
            self.patience = self.mirror.map_or(Patience::Outage, |_| Patience::Brief);
        }
    }

    /// Returns whether the registry has asked for the credentials and received them.
    pub fn used_credentials(&self) -> bool {
        self.used_credentials.load(Ordering::Relaxed)
    }

    /// Returns the schedule for repeating one request.
    pub fn retries(&self) -> Retries {
        Retries::new(self.registries.limits.retry_pause, self.patience)
    }

    /// Looks up a manifest with HEAD, which registries do not count as a pull. Returns its digest,
    /// unless the response lacks one.
    pub async fn manifest_digest(&self, which: &str) -> Result<Option<String>, RegistryError> {
        let request = Request::new(Method::HEAD, self.url("manifests", which)?);
        let request = request.header(ACCEPT, MANIFEST_TYPES);
        let mut timeout = self.registries.limits.registry_timeout;
        if self.patience <= Patience::Later {
            timeout = timeout.min(FALLBACK_TIMEOUT);
        }
        let response = self.retrying(timeout, || self.send(&request)).await?;
        let digest = response.headers().get("docker-content-digest");
        let digest = digest.and_then(|digest| digest.to_str().ok());
        Ok(digest
            .filter(|digest| parse_digest(digest).is_some())
            .map(str::to_owned))
    }

    /// Fetches a manifest or an index by tag or digest.
    pub async fn manifest(&self, which: &str) -> Result<Vec<u8>, RegistryError> {
        let request = Request::new(Method::GET, self.url("manifests", which)?);
        self.small(request.header(ACCEPT, MANIFEST_TYPES)).await
    }

    /// Fetches a blob of at most [`MANIFEST_MAX`] bytes.
    pub async fn small_blob(&self, digest: &str) -> Result<Vec<u8>, RegistryError> {
        let request = Request::new(Method::GET, self.url("blobs", digest)?);
        self.small(request.verified()).await
    }

    async fn small(&self, request: Request) -> Result<Vec<u8>, RegistryError> {
        let fetch = || async { read(self.send(&request).await?, MANIFEST_MAX).await };
        let timeout = self.registries.limits.registry_timeout;
        self.retrying(timeout, fetch).await
    }

    /// Starts downloading a blob at `offset`, or from the beginning if the server does not support
    /// range requests. If the registry lacks the blob, tries `urls`, the locations of a foreign
    /// layer. The caller repeats a failed request.
    pub async fn blob(
        &self,
        digest: &str,
        urls: &[String],
        offset: u64,
    ) -> Result<Blob, RegistryError> {
        let mut found = self.download(self.url("blobs", digest)?, offset).await;
        if matches!(found, Err(RegistryError::Missing)) {
            for url in urls.iter().filter_map(|url| url.parse().ok()) {
                found = self.download(url, offset).await;
                if found.is_ok() {
                    break;
                }
            }
        }
        found
    }

    async fn download(&self, url: Url, offset: u64) -> Result<Blob, RegistryError> {
        let timeout = self.registries.limits.registry_timeout;
        let whole = || Request::new(Method::GET, url.clone()).verified();
        if offset > 0 {
            let rest = whole().header(RANGE, format!("bytes={offset}-"));
            // If the server rejects the range or sends another one, start over.
            match within(timeout, self.send(&rest)).await {
                Ok(response) => {
                    let resumed = response.status() == StatusCode::PARTIAL_CONTENT;
                    if !resumed || range_start(&response).is_none_or(|start| start == offset) {
                        return Ok(Blob { response, resumed });
                    }
                }
                Err(RegistryError::Unusable(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Blob {
            response: within(timeout, self.send(&whole())).await?,
            resumed: false,
        })
    }

    /// Returns whether the registry has the blob.
    pub async fn has(&self, digest: &str) -> Result<bool, RegistryError> {
        let request = Request::new(Method::HEAD, self.url("blobs", digest)?);
        match self.call(&request.verified()).await {
            Ok(_) => Ok(true),
            Err(RegistryError::Missing) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Uploads `file` as the blob with this digest.
    pub async fn put_blob(&self, digest: &str, file: &Path) -> Result<(), RegistryError> {
        let size = tokio::fs::metadata(file).await;
        let size = size.map_err(|err| RegistryError::Unusable(err.to_string()))?;
        let size = size.len();
        let begin = Request::new(Method::POST, self.url("blobs", "uploads/")?);
        let begin = begin.body(Body::Bytes(Vec::new()));
        let timeout = self.registries.limits.registry_timeout;
        // A failed upload cannot be repeated at its location, so each attempt begins a new one.
        let upload = || async {
            let begun = within(timeout, self.send(&begin)).await?;
            let mut place = location(&begun, &begin)?;
            place.query_pairs_mut().append_pair("digest", digest);
            let request = Request::new(Method::PUT, place)
                .header(CONTENT_TYPE, "application/octet-stream")
                .body(Body::File(file.to_owned(), size));
            self.send(&request).await.map(drop)
        };
        let transfer = Duration::from_secs(size / UPLOAD_RATE_MIN);
        self.retrying(timeout + transfer, upload).await
    }

    /// Uploads the image's manifest under `tag`.
    pub async fn put_manifest(
        &self,
        tag: &str,
        media_type: &str,
        manifest: &[u8],
    ) -> Result<(), RegistryError> {
        let request = Request::new(Method::PUT, self.url("manifests", tag)?)
            .header(CONTENT_TYPE, media_type)
            .body(Body::Bytes(manifest.to_vec()));
        self.call(&request).await.map(drop)
    }

    /// Sends a request whose response body is not needed.
    async fn call(&self, request: &Request) -> Result<Response, RegistryError> {
        let timeout = self.registries.limits.registry_timeout;
        self.retrying(timeout, || self.send(request)).await
    }

    /// Repeats `attempt` while the registry is busy, or away for a moment. Each attempt may take `timeout`.
    async fn retrying<T, F>(
        &self,
        timeout: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        let (mut retries, mut refusals) = (self.retries(), 0);
        loop {
            let began = tokio::time::Instant::now();
            let error = match within(timeout, attempt()).await {
                Err(error @ RegistryError::Busy { .. }) => error,
                // An attempt that has timed out has outlasted a short outage already.
                Err(error @ RegistryError::Unreachable(_))
                    if self.patience == Patience::Outage
                        && refusals < REFUSALS_MAX
                        && began.elapsed() < timeout.min(BRIEF_PAUSES_MAX) =>
                {
                    refusals += 1;
                    error
                }
                done => return done,
            };
            let Some(pause) = retries.after(&error) else {
                return Err(error);
            };
            let image = self.image.whole();
            tracing::info!(image, %error, ?pause, "a registry request failed; retrying");
            tokio::time::sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests;
