//! Speaks to registries: reads and writes manifests and blobs, with tokens when they are asked for.
//!
//! Nothing that a registry sends is taken whole unless it is small: manifests, tokens and
//! error texts are read up to a limit and within a time, blobs are handed on as they
//! come. Credentials go to the registry and to the token server that it names, never
//! over plain HTTP unless the registry itself is one that is spoken to so. Redirects are
//! followed, but not from TLS to plain HTTP. Whether bytes are the right ones is for
//! the caller to check. Touches the network only.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, LOCATION, RANGE,
    WWW_AUTHENTICATE,
};
use reqwest::{Client, ClientBuilder, RequestBuilder, Response, StatusCode, Url, redirect};
use serde::Deserialize;
use swarm_proto::errors::chain;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;

use crate::runtime::http::HttpClient;
use crate::timing::REGISTRY_CONNECT_MAX;

/// Manifests and configurations, as containerd limits them.
pub(crate) const MANIFEST_MAX: usize = 4 << 20;
/// Tokens, and what a registry says of an error.
const ANSWER_MAX: usize = 256 << 10;
const REDIRECTS_MAX: usize = 5;
/// Bytes in a second that a registry takes at least.
const SLOWEST: u64 = 128 << 10;
const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
/// Docker Hub's images are served under another name.
const HUB_HOST: &str = "registry-1.docker.io";

/// Why a registry did not give what was asked for.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    /// No answer, or the answer of a registry that is ill: worth another try.
    #[error("{0}")]
    Unreachable(String),
    /// It does not have it.
    #[error("not found")]
    Missing,
    /// It wants other credentials.
    #[error("access refused")]
    Denied,
    /// It answers, but not as it should.
    #[error("{0}")]
    Unusable(String),
}

/// The ways to all registries. Cheap to clone; connections are shared.
#[derive(Clone, Debug)]
pub(crate) struct Registries {
    http: Arc<HttpClient>,
    /// The client that was built at start-up.
    first: Client,
    insecure: Arc<[String]>,
    /// Where images of the default registry are looked for first: "http://host:port".
    mirrors: Arc<[String]>,
    /// For a whole small answer, and for the first byte of a large one.
    patience: Duration,
}

/// One image at its registry, with the credentials of one pull.
#[derive(Debug)]
pub(crate) struct Repository<'a> {
    registries: Registries,
    image: &'a ImageRef,
    /// In place of its own registry.
    mirror: Option<String>,
    auth: Option<&'a RegistryAuth>,
    /// What it may be used for, as token servers name it.
    actions: &'static str,
    /// It is on this machine and speaks no TLS.
    is_plain: AtomicBool,
    /// What the registry wanted to see last time: never shared with another pull.
    authorization: Mutex<Option<HeaderValue>>,
}

/// A blob as it comes.
#[derive(Debug)]
pub(crate) struct Blob {
    /// Read it with `chunk`.
    pub response: Response,
    /// Whether it begins at the offset that was asked for.
    pub resumed: bool,
}

impl Registries {
    /// `insecure`: "host:port" of those that are spoken to without TLS. `mirrors`: addresses with "http://" or "https://".
    pub fn new(
        insecure: Vec<String>,
        mirrors: Vec<String>,
        patience: Duration,
    ) -> Result<Self, RegistryError> {
        let http = Arc::new(HttpClient::new(configure));
        let first = http.get().map_err(RegistryError::Unusable)?;
        Ok(Self {
            http,
            first,
            insecure: insecure.into(),
            mirrors: mirrors.into(),
            patience,
        })
    }

    /// The roots may have been installed since the last time.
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

    /// The same, to write there.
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

    /// The same image at each mirror that may have it. They are shown no credentials.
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
            return attempt.error("the registry redirects from TLS to plain HTTP");
        }
        match attempt.previous().len() > REDIRECTS_MAX {
            true => attempt.error("too many redirects"),
            false => attempt.follow(),
        }
    });
    builder
        .connect_timeout(REGISTRY_CONNECT_MAX)
        .redirect(follow)
}

/// Where something of an image is.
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
        .map_err(|err| RegistryError::Unusable(format!("{text:?} is no address: {err}")))
}

/// Whether it is on this machine.
fn is_here(url: &Url) -> bool {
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
            .map_err(|err| RegistryError::Unusable(format!("{text:?} is no address: {err}")))
    }

    /// Shows it the credentials, whatever image they are for.
    pub async fn login(&self) -> Result<(), RegistryError> {
        let mut url = self.url("manifests", "latest")?;
        url.set_path("/v2/");
        within(self.registries.patience, self.get(url, 0))
            .await
            .map(drop)
    }

    /// A manifest or an index, by tag or digest.
    pub async fn manifest(&self, which: &str) -> Result<Vec<u8>, RegistryError> {
        self.small("manifests", which).await
    }

    /// A blob that must be small.
    pub async fn small_blob(&self, digest: &str) -> Result<Vec<u8>, RegistryError> {
        self.small("blobs", digest).await
    }

    async fn small(&self, what: &str, which: &str) -> Result<Vec<u8>, RegistryError> {
        let url = self.url(what, which)?;
        within(self.registries.patience, async {
            read(self.get(url, 0).await?, MANIFEST_MAX).await
        })
        .await
    }

    /// A blob from `offset` on, or from its beginning if the registry knows no ranges.
    pub async fn blob(&self, digest: &str, offset: u64) -> Result<Blob, RegistryError> {
        let url = self.url("blobs", digest)?;
        let response = within(self.registries.patience, self.get(url, offset)).await?;
        let resumed = offset == 0 || response.status() == StatusCode::PARTIAL_CONTENT;
        Ok(Blob { response, resumed })
    }

    /// Whether it has a blob.
    pub async fn has(&self, digest: &str) -> Result<bool, RegistryError> {
        let url = self.url("blobs", digest)?;
        let asked = self.ask(url, |http, url| http.head(url));
        match within(self.registries.patience, asked).await {
            Ok(_) => Ok(true),
            Err(RegistryError::Missing) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Gives it a blob: the file's contents, which have this digest.
    pub async fn put_blob(&self, digest: &str, file: &Path) -> Result<(), RegistryError> {
        let failed = |err: std::io::Error| RegistryError::Unusable(err.to_string());
        let url = self.url("blobs", "uploads/")?;
        let begun = self.ask(url, |http, url| http.post(url).header(CONTENT_LENGTH, 0));
        let begun = within(self.registries.patience, begun).await?;
        let place = begun
            .headers()
            .get(LOCATION)
            .and_then(|at| at.to_str().ok());
        let place = place.and_then(|place| begun.url().join(place).ok());
        let mut place = place.ok_or_else(|| {
            RegistryError::Unusable("the registry does not say where to send a blob".into())
        })?;
        if begun.url().scheme() == "https" && place.scheme() != "https" {
            return Err(RegistryError::Unusable(
                "the registry sends us from TLS to plain HTTP".into(),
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
            .timeout(self.registries.patience + Duration::from_secs(size / SLOWEST));
        // Nobody else is shown the credentials. It has just let us begin: it does not ask in the middle of it.
        let request = match is_same {
            true => self.signed(request),
            false => request,
        };
        let response = request.send().await;
        let response = response.map_err(|err| self.registries.unreachable(&err))?;
        checked(response).await.map(drop)
    }

    /// Gives it the manifest of the image, by tag.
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
        within(self.registries.patience, self.ask(url, put))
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
        self.ask(url, get).await
    }

    /// Sends a request, and once more with what the registry wants to see if it asks.
    async fn ask(
        &self,
        mut url: Url,
        make: impl Fn(Client, Url) -> RequestBuilder,
    ) -> Result<Response, RegistryError> {
        let send = async |url: &Url| {
            let request = make(self.registries.http(), url.clone());
            let sent = self.signed(request).send().await;
            sent.map_err(|err| self.registries.unreachable(&err))
        };
        let may_be_plain = url.scheme() == "https" && is_here(&url);
        if may_be_plain && self.is_plain.load(Ordering::Relaxed) {
            let _ = url.set_scheme("http");
        }
        let mut response = match send(&url).await {
            // As Docker's engine has it.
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
                // It has seen just that already.
                return Err(RegistryError::Denied);
            }
            *self.authorization.lock() = Some(wanted);
            response = send(&url).await?;
        }
        checked(response).await
    }

    fn signed(&self, request: RequestBuilder) -> RequestBuilder {
        match self.authorization.lock().clone() {
            Some(authorization) => request.header(AUTHORIZATION, authorization),
            None => request,
        }
    }

    /// What to show a registry that has asked who we are.
    async fn authorize(&self, from: &Url, asked: &Response) -> Result<HeaderValue, RegistryError> {
        let challenges: Vec<Challenge> = asked
            .headers()
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .filter_map(parse_challenges)
            .flatten()
            .collect();
        for challenge in challenges {
            match challenge {
                Challenge::Bearer { realm, service } => {
                    return self.token(from, &realm, service.as_deref()).await;
                }
                Challenge::Basic => {
                    if let Some(basic) = self.basic()? {
                        return Ok(basic);
                    }
                }
            }
        }
        Err(RegistryError::Denied)
    }

    fn basic(&self) -> Result<Option<HeaderValue>, RegistryError> {
        use base64::Engine as _;
        let Some(auth) = self.auth.filter(|auth| !auth.username.is_empty()) else {
            return Ok(None);
        };
        let pair = format!("{}:{}", auth.username, auth.password);
        let pair = base64::engine::general_purpose::STANDARD.encode(pair);
        secret("Basic", &pair).map(Some)
    }

    /// Asks the server that the registry names for a token.
    async fn token(
        &self,
        from: &Url,
        realm: &str,
        service: Option<&str>,
    ) -> Result<HeaderValue, RegistryError> {
        let unusable = |why: String| RegistryError::Unusable(why);
        let mut url: Url = realm
            .parse()
            .map_err(|err| unusable(format!("token server {realm:?} is no address: {err}")))?;
        if !(url.scheme() == "https" || url.scheme() == from.scheme()) {
            return Err(unusable(format!(
                "its token server {realm:?} is not spoken to without TLS"
            )));
        }
        let scope = format!("repository:{}:{}", self.image.repository(), self.actions);
        let mut asked = vec![("scope", scope.as_str())];
        asked.extend(service.map(|service| ("service", service)));
        let identity = self.auth.map_or("", |auth| auth.identity_token.as_str());
        let request = if identity.is_empty() {
            url.query_pairs_mut().extend_pairs(asked);
            let request = self.registries.http().get(url);
            match self.basic()? {
                Some(basic) => request.header(AUTHORIZATION, basic),
                None => request,
            }
        } else {
            // What `docker login` got instead of a password is exchanged by OAuth 2, never shown to the registry.
            asked.extend([
                ("grant_type", "refresh_token"),
                ("refresh_token", identity),
                ("client_id", "swarm"),
            ]);
            let mut form = url.clone();
            form.query_pairs_mut().clear().extend_pairs(asked);
            let form = form.query().unwrap_or_default().to_owned();
            let request = self.registries.http().post(url).body(form);
            request.header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        };
        let response = request.send().await;
        let response = response.map_err(|err| self.registries.unreachable(&err))?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Err(RegistryError::Denied),
            _ => return Err(failure(response).await),
        }
        let body = read(response, ANSWER_MAX).await?;
        secret("Bearer", &parse_token(&body).map_err(unusable)?)
    }
}

fn secret(kind: &str, text: &str) -> Result<HeaderValue, RegistryError> {
    let mut value = HeaderValue::from_str(&format!("{kind} {text}"))
        .map_err(|_| RegistryError::Unusable("credentials that no header can hold".into()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// A way in that a registry offers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Challenge {
    Bearer {
        realm: String,
        service: Option<String>,
    },
    Basic,
}

/// Reads a `WWW-Authenticate`; `None` if it is none.
pub(crate) fn parse_challenges(header: &str) -> Option<Vec<Challenge>> {
    let parsed = http_auth::parse_challenges(header).ok()?;
    let known = parsed.into_iter().filter_map(|challenge| {
        let param = |name: &str| {
            let found = challenge
                .params
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };
        if challenge.scheme.eq_ignore_ascii_case("bearer") {
            return Some(Challenge::Bearer {
                realm: param("realm")?,
                service: param("service"),
            });
        }
        let basic = challenge.scheme.eq_ignore_ascii_case("basic");
        basic.then_some(Challenge::Basic)
    });
    Some(known.collect())
}

/// The token in a token server's answer.
pub(crate) fn parse_token(body: &[u8]) -> Result<String, String> {
    #[derive(Deserialize)]
    struct Answer {
        #[serde(default)]
        token: String,
        #[serde(default)]
        access_token: String,
    }
    let answer: Answer =
        serde_json::from_slice(body).map_err(|err| format!("damaged token: {err}"))?;
    match (answer.token, answer.access_token) {
        (token, other) if token.is_empty() && other.is_empty() => {
            Err("the token server sent no token".into())
        }
        (token, other) if token.is_empty() => Ok(other),
        (token, _) => Ok(token),
    }
}

/// What a registry says of an error: whether it means "no such thing", and its words.
pub(crate) fn parse_errors(body: &[u8]) -> (bool, String) {
    #[derive(Deserialize)]
    struct Answer {
        errors: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        #[serde(default)]
        code: String,
        #[serde(default)]
        message: String,
    }
    let Ok(answer) = serde_json::from_slice::<Answer>(body) else {
        return (false, String::new());
    };
    let missing = [
        "MANIFEST_UNKNOWN",
        "NAME_UNKNOWN",
        "NAME_INVALID",
        "NOT_FOUND",
    ];
    let is_missing = |entry: &Entry| missing.contains(&entry.code.as_str());
    let words: Vec<String> = answer
        .errors
        .iter()
        .map(|entry| format!("{}: {}", entry.code, entry.message))
        .collect();
    (answer.errors.iter().any(is_missing), words.join("; "))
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
    let body = read(response, ANSWER_MAX).await.unwrap_or_default();
    let (missing, words) = parse_errors(&body);
    if missing || status == StatusCode::NOT_FOUND {
        return RegistryError::Missing;
    }
    let text = match words.is_empty() {
        true => format!("the registry answers {status}"),
        false => format!("the registry answers {status}: {words}"),
    };
    match status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        true => RegistryError::Unreachable(text),
        false => RegistryError::Unusable(text),
    }
}

/// The whole body, if it has at most `limit` bytes.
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
                "the registry sent more than {limit} bytes where little is expected"
            )));
        }
        body.extend_from_slice(&chunk);
    }
}

async fn within<T>(
    patience: Duration,
    work: impl Future<Output = Result<T, RegistryError>>,
) -> Result<T, RegistryError> {
    tokio::time::timeout(patience, work)
        .await
        .unwrap_or_else(|_| {
            Err(RegistryError::Unreachable(format!(
                "the registry did not answer within {patience:?}"
            )))
        })
}

#[cfg(test)]
mod tests;
