//! The distribution API and its token server.

use std::collections::HashMap;
use std::io::{self, Write};

use base64::Engine as _;
use serde_json::json;

use crate::content::digest;
use crate::state::{Head, Ranges, RegistryState, manifest_key};

pub(crate) struct Request {
    pub method: String,
    /// The path with its query.
    pub path: String,
    /// The scheme and host that the client used.
    pub origin: String,
    /// Headers by lower-case name.
    pub headers: HashMap<String, String>,
    pub body: Vec<u8>,
}

pub(crate) struct Response {
    head: String,
    body: Vec<u8>,
}

impl Response {
    pub fn new(status: &str) -> Self {
        Self {
            head: format!("HTTP/1.1 {status}\r\n"),
            body: Vec::new(),
        }
    }

    pub fn redirect(to: &str) -> Self {
        Self::new("307 Temporary Redirect").header("Location", to)
    }

    pub fn challenge(challenge: &str) -> Self {
        Self::new("401 Unauthorized").header("WWW-Authenticate", challenge)
    }

    fn missing(code: &str) -> Self {
        let errors = json!({ "errors": [{ "code": code, "message": "unknown" }] });
        Self::new("404 Not Found").body(errors.to_string())
    }

    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.head += &format!("{name}: {value}\r\n");
        self
    }

    fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    /// Writes the head and at most `limit` bytes of the body.
    pub fn write(&self, stream: &mut impl Write, limit: usize) -> io::Result<()> {
        let head = format!("{}Content-Length: {}\r\n\r\n", self.head, self.body.len());
        stream.write_all(head.as_bytes())?;
        stream.write_all(&self.body[..self.body.len().min(limit)])?;
        stream.flush()
    }
}

pub(crate) fn respond(request: &Request, state: &mut RegistryState) -> Response {
    if request.path.starts_with("/token") {
        return token(request, state);
    }
    let path = request.path.strip_prefix("/v2/").unwrap_or(&request.path);
    let (manifest, blob) = (path.split_once("/manifests/"), path.split_once("/blobs/"));
    let list = path.split_once("/tags/list");
    let name = manifest.or(blob).or(list).map(|(name, _)| name);
    if let Some(challenge) = challenge(request, name, state) {
        let is_anonymous = !request.headers.contains_key("authorization");
        return if state.hides_repositories && is_anonymous && name.is_some() {
            Response::missing("NAME_UNKNOWN")
        } else {
            Response::challenge(&challenge)
        };
    }
    if let Some((name, query)) = list {
        return serve_tags(name, query, state);
    }
    match (manifest, blob) {
        (Some((name, reference)), _) => serve_manifest(request, name, reference, state),
        (_, Some((name, digest))) => serve_blob(request, name, digest, state),
        _ if path.is_empty() => Response::new("200 OK").body("{}"),
        _ => Response::missing("NOT_FOUND"),
    }
}

fn has_login(request: &Request, state: &RegistryState) -> bool {
    let encode = |login| base64::engine::general_purpose::STANDARD.encode(login);
    let wanted = state
        .login
        .as_ref()
        .map(|login| format!("Basic {}", encode(login)));
    wanted.is_some() && request.headers.get("authorization") == wanted.as_ref()
}

/// Returns the challenge for a request that has no access to the repository `name`.
fn challenge(request: &Request, name: Option<&str>, state: &RegistryState) -> Option<String> {
    if !state.tokens {
        let is_denied = state.login.is_some() && !has_login(request, state);
        return is_denied.then(|| "Basic realm=\"x\"".to_owned());
    }
    let shown = request.headers.get("authorization");
    let number = shown.and_then(|it| it.strip_prefix("Bearer t")?.parse::<usize>().ok());
    let granted = number.and_then(|number| state.issued.get(number));
    if granted.is_some_and(|granted| name.is_none_or(|name| name == granted)) {
        return None;
    }
    let scope = name.map(|name| format!(",scope=\"repository:{name}:pull\""));
    let (origin, scope) = (&request.origin, scope.unwrap_or_default());
    Some(format!(
        "Bearer realm=\"{origin}/token\",service=\"r\"{scope}"
    ))
}

/// Like Docker Hub, rejects a wrong password, and otherwise issues a token even if it grants nothing.
fn token(request: &Request, state: &mut RegistryState) -> Response {
    if !state.tokens {
        return Response::new("200 OK").body(r#"{"token":"abc"}"#);
    }
    let is_user = has_login(request, state);
    if !is_user && request.headers.contains_key("authorization") {
        return Response::new("401 Unauthorized");
    }
    let query = request.path.split_once('?').unwrap_or_default().1;
    let scope = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "scope");
    let scope = scope.unwrap_or_default().1;
    let name = scope.split(':').nth(1).unwrap_or_default().to_owned();
    let exists = state
        .manifests
        .keys()
        .any(|key| key.starts_with(&format!("{name}@")));
    let is_granted = is_user || (exists && !state.private.contains(&name));
    let token = format!("t{}", state.issued.len());
    state
        .issued
        .push(if is_granted { name } else { String::new() });
    Response::new("200 OK").body(json!({ "token": token, "expires_in": 300 }).to_string())
}

fn serve_manifest(
    request: &Request,
    name: &str,
    reference: &str,
    state: &mut RegistryState,
) -> Response {
    if request.method == "PUT" {
        let kind = &request.headers["content-type"];
        state.tag_manifest(name, reference, kind, &request.body);
        return Response::new("201 Created");
    }
    let Some((kind, bytes)) = state.manifests.get(&manifest_key(name, reference)) else {
        return Response::missing("MANIFEST_UNKNOWN");
    };
    let found = Response::new("200 OK").header("Content-Type", kind);
    state.pulls += usize::from(request.method == "GET");
    match (request.method.as_str(), state.head) {
        ("HEAD", Head::Rejected(status)) => Response::new(status),
        (_, Head::WithoutDigest) => found.body(bytes.clone()),
        _ => found
            .header("Docker-Content-Digest", &digest(bytes))
            .body(bytes.clone()),
    }
}

/// Lists the tags of a repository in pages of two.
fn serve_tags(name: &str, query: &str, state: &RegistryState) -> Response {
    let prefix = format!("{name}:");
    let keys = state.manifests.keys();
    let mut tags: Vec<&str> = keys.filter_map(|key| key.strip_prefix(&prefix)).collect();
    if tags.is_empty() {
        return Response::missing("NAME_UNKNOWN");
    }
    tags.retain(|tag| *tag > query.trim_start_matches("?last="));
    tags.sort_unstable();
    let mut response = Response::new("200 OK");
    if tags.len() > 2 {
        tags.truncate(2);
        let next = format!("</v2/{name}/tags/list?last={}>; rel=\"next\"", tags[1]);
        response = response.header("Link", &next);
    }
    response.body(json!({ "name": name, "tags": tags }).to_string())
}

fn serve_blob(request: &Request, name: &str, wanted: &str, state: &mut RegistryState) -> Response {
    match (request.method.as_str(), &state.storage) {
        ("POST", _) => return Response::new("202 Accepted").header("Location", &request.path),
        ("PUT", _) => {
            state.link_blob(name, &request.body);
            state.uploads += 1;
            return Response::new("201 Created");
        }
        (_, Some(storage)) => return Response::redirect(&format!("{storage}{}", request.path)),
        _ => {}
    }
    *state.served.entry(wanted.to_owned()).or_default() += 1;
    let Some(bytes) = state.blob(name, wanted) else {
        return Response::missing("BLOB_UNKNOWN");
    };
    let range = request.headers.get("range");
    let start = range.and_then(|it| it.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok());
    let start: usize = match (start, state.ranges) {
        (None, _) | (_, Ranges::Ignored) => return Response::new("200 OK").body(bytes.clone()),
        (_, Ranges::Rejected(status)) => return Response::new(status),
        (Some(start), Ranges::Honoured) => start,
        (Some(start), Ranges::Shifted) => start - 1,
    };
    let range = format!("bytes {start}-{}/{}", bytes.len() - 1, bytes.len());
    let rest = Response::new("206 Partial Content").header("Content-Range", &range);
    rest.body(bytes.get(start..).unwrap_or_default())
}
