//! What the registry holds, how it misbehaves, and what it has seen.

use std::collections::{HashMap, HashSet};

use crate::content::digest;

/// A fault that the registry injects instead of its normal response.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Never responds.
    Hang,
    /// Sends an endless body with this status, as fast as the client reads.
    Endless(&'static str),
    /// Sends a body of this many bytes, one byte every few milliseconds.
    Drip(usize),
    /// Redirects the client to this URL.
    Redirect(String),
    /// Requires a bearer token from this URL.
    Challenge(String),
    /// Responds with this status, such as "503 Service Unavailable".
    Status(&'static str),
    /// Responds with status 429 and this `Retry-After` header.
    Throttle(&'static str),
    /// Drops the connection after this many bytes of the normal body.
    Cut(usize),
    /// Stops sending after this many bytes of the normal body, and keeps the connection open.
    Stall(usize),
}

/// A registry's support for HEAD requests for manifests.
#[derive(Clone, Copy, Debug, Default)]
pub enum Head {
    /// Responds with the manifest's digest.
    #[default]
    WithDigest,
    /// Omits `Docker-Content-Digest`.
    WithoutDigest,
    /// Responds with this status.
    Rejected(&'static str),
}

/// A registry's support for requests for the rest of a blob.
#[derive(Clone, Copy, Debug, Default)]
pub enum Ranges {
    /// Sends the requested range.
    #[default]
    Honoured,
    /// Sends the whole blob with status 200.
    Ignored,
    /// Sends a range that begins one byte early.
    Shifted,
    /// Responds with this status.
    Rejected(&'static str),
}

/// The registry's contents, injected faults and request log.
#[derive(Default)]
pub struct RegistryState {
    /// Faults, each for the requests whose path contains the string.
    pub faults: Vec<(String, Fault)>,
    /// Bytes sent by [`Fault::Endless`].
    pub endless: usize,
    /// The path and `Authorization` header of each request.
    pub requests: Vec<(String, Option<String>)>,
    /// The form bodies received.
    pub forms: Vec<String>,
    /// Blobs by digest.
    pub blobs: HashMap<String, Vec<u8>>,
    /// The repositories that have a blob, by its digest. A blob without an entry is in all of them.
    pub links: HashMap<String, HashSet<String>>,
    /// Number of blobs uploaded.
    pub uploads: usize,
    /// Manifests by "name:tag" and by "name@digest".
    pub manifests: HashMap<String, (String, Vec<u8>)>,
    /// Number of blob requests served, by digest.
    pub served: HashMap<String, usize>,
    /// Drops the connection once, after this many bytes of the blob with this digest.
    pub break_after: Option<(String, usize)>,
    /// The "user:password" that every request must send. With `tokens`, only the repositories in
    /// `private` need it.
    pub login: Option<String>,
    /// Faults that each apply to one request whose path contains the string, in order.
    pub faults_once: Vec<(String, Fault)>,
    /// Whether to act like a public registry: to require bearer tokens from `/token`, and to answer
    /// 401 for a repository that does not exist.
    pub tokens: bool,
    /// The repositories for which only `login` gets a valid token.
    pub private: Vec<String>,
    /// Whether a request without credentials gets status 404 instead of a challenge, except at
    /// `/v2/`.
    pub hides_repositories: bool,
    /// The repository that each issued token gives access to; empty for none.
    pub issued: Vec<String>,
    /// The URL prefix, such as "http://host:port", that blob downloads are redirected to.
    pub storage: Option<String>,
    /// How HEAD requests for manifests are answered.
    pub head: Head,
    /// How range requests are answered.
    pub ranges: Ranges,
    /// Number of manifests served by GET, which Docker Hub counts as pulls.
    pub pulls: usize,
}

impl RegistryState {
    /// Adds a blob to the repository `name` only, and returns its digest.
    pub fn link_blob(&mut self, name: &str, bytes: &[u8]) -> String {
        let known = digest(bytes);
        self.blobs.insert(known.clone(), bytes.to_vec());
        let repositories = self.links.entry(known.clone()).or_default();
        repositories.insert(name.to_owned());
        known
    }

    /// Adds a manifest or an index of media type `kind` under `tag`, and returns its digest.
    pub fn tag_manifest(&mut self, name: &str, tag: &str, kind: &str, bytes: &[u8]) -> String {
        let known = digest(bytes);
        for reference in [tag, &known] {
            let manifest = (kind.to_owned(), bytes.to_vec());
            self.manifests
                .insert(manifest_key(name, reference), manifest);
        }
        known
    }

    pub(crate) fn blob(&self, name: &str, digest: &str) -> Option<&Vec<u8>> {
        let is_linked = self.links.get(digest).is_none_or(|it| it.contains(name));
        self.blobs.get(digest).filter(|_| is_linked)
    }
}

/// Returns the key in [`RegistryState::manifests`] for a tag or a digest.
pub(crate) fn manifest_key(name: &str, reference: &str) -> String {
    if reference.starts_with("sha256:") {
        format!("{name}@{reference}")
    } else {
        format!("{name}:{reference}")
    }
}
