//! Takes a request through redirects and authentication challenges.
//!
//! Each origin is authorized separately. The user's credentials belong to the registry's origin;
//! any other origin gets at most an anonymous token from the token server that it names.

use std::sync::atomic::Ordering;

use reqwest::header::{LOCATION, WWW_AUTHENTICATE};
use reqwest::{Method, Response, StatusCode, Url};

use super::Repository;
use super::error::{RegistryError, checked};
use super::tokens::TokenKey;
use super::transport::Request;

/// Maximum number of redirects for one request.
pub(super) const REDIRECTS_MAX: usize = 7;

/// A response, and whether its request had an `Authorization` header.
struct Reply {
    response: Response,
    was_authorized: bool,
}

impl Repository<'_> {
    /// Sends a request, and returns the final response if it is a success.
    pub(super) async fn send(&self, request: &Request) -> Result<Response, RegistryError> {
        let mut response = self.first_hop(request).await?;
        for _ in 0..REDIRECTS_MAX {
            if !is_redirect(&response) {
                break;
            }
            response = self.hop(request, &location(&response, request)?).await?;
        }
        finished(response).await
    }

    /// Like Docker, tries an insecure registry with TLS first and with plain HTTP second.
    async fn first_hop(&self, request: &Request) -> Result<Response, RegistryError> {
        let url = &request.url;
        if url.scheme() != "https" || url.origin() != self.url("", "")?.origin() {
            return self.hop(request, url).await;
        }
        let plain = without_tls(url);
        match self.uses_tls.get() {
            Some(true) => return self.hop(request, url).await,
            Some(false) => return self.hop(request, &plain).await,
            None => {}
        }
        let (url, reply) = match self.exchange(request, url).await {
            Ok(reply) => (url, reply),
            Err(tls) if self.registries.transport.insecure.contains(url).await => {
                match self.exchange(request, &plain).await {
                    // A TLS port answers plain HTTP with status 400 or not at all.
                    Ok(it) if it.response.status() != StatusCode::BAD_REQUEST => (&plain, it),
                    Ok(it) => return Err(neither_scheme(tls, checked(it.response).await.err())),
                    Err(error) => return Err(neither_scheme(tls, Some(error))),
                }
            }
            Err(error) => return Err(error),
        };
        self.uses_tls.get_or_init(|| url.scheme() == "https");
        self.answer_challenge(request, url, reply).await
    }

    async fn hop(&self, request: &Request, url: &Url) -> Result<Response, RegistryError> {
        let reply = self.exchange(request, url).await?;
        self.answer_challenge(request, url, reply).await
    }

    /// Sends the request to `url`, with the authorization that is cached for its origin.
    async fn exchange(&self, request: &Request, url: &Url) -> Result<Reply, RegistryError> {
        let key = self.token_key(url)?;
        let cached = key.as_ref().and_then(|key| self.registries.tokens.get(key));
        if cached.is_some() && key.is_some_and(|key| key.has_credentials()) {
            self.used_credentials.store(true, Ordering::Relaxed);
        }
        let transport = &self.registries.transport;
        Ok(Reply {
            response: transport.send(request, url, cached.as_ref()).await?,
            was_authorized: cached.is_some(),
        })
    }

    /// If `reply` calls for authentication, authenticates and repeats the request once.
    async fn answer_challenge(
        &self,
        request: &Request,
        url: &Url,
        reply: Reply,
    ) -> Result<Response, RegistryError> {
        let is_registry = self.is_registry(url)?;
        let has_unused_credentials = is_registry && self.auth.is_some() && !reply.was_authorized;
        let has_challenge = reply.response.headers().contains_key(WWW_AUTHENTICATE);
        let challenge = match reply.response.status() {
            // Docker takes the challenge from `/v2/`, so some registries send it only there.
            StatusCode::UNAUTHORIZED if is_registry && !has_challenge => {
                self.general_challenge(url).await.unwrap_or(reply.response)
            }
            StatusCode::UNAUTHORIZED => reply.response,
            // Some registries hide a private repository instead of sending a challenge.
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND if has_unused_credentials => {
                match self.general_challenge(url).await {
                    Some(challenge) => challenge,
                    None => return Ok(reply.response),
                }
            }
            _ => return Ok(reply.response),
        };
        let token = self.authorize(url, &challenge, is_registry).await?;
        if is_registry && self.auth.is_some() {
            self.used_credentials.store(true, Ordering::Relaxed);
        }
        let transport = &self.registries.transport;
        let response = transport.send(request, url, Some(&token.header)).await?;
        if let Some(key) = self.token_key(url)? {
            let is_accepted = response.status() != StatusCode::UNAUTHORIZED;
            self.registries
                .tokens
                .set(key, is_accepted.then_some(token));
        }
        Ok(response)
    }

    /// Returns the challenge that the server of `url` sends for `/v2/`, if any.
    async fn general_challenge(&self, url: &Url) -> Option<Response> {
        let request = Request::new(Method::GET, url.join("/v2/").ok()?);
        let transport = &self.registries.transport;
        let response = transport.send(&request, &request.url, None).await.ok()?;
        (response.status() == StatusCode::UNAUTHORIZED).then_some(response)
    }

    /// Returns whether `url` has the origin that the credentials belong to.
    fn is_registry(&self, url: &Url) -> Result<bool, RegistryError> {
        let own = self.url("", "")?;
        let may_be_plain = self.uses_tls.get() != Some(&true);
        Ok(url.origin() == own.origin()
            || (may_be_plain && url.origin() == without_tls(&own).origin()))
    }

    /// Returns the cache key for the authorization at `url`. A login has none, because it must
    /// check the password itself.
    fn token_key(&self, url: &Url) -> Result<Option<TokenKey>, RegistryError> {
        let auth = if self.is_registry(url)? {
            self.auth
        } else {
            None
        };
        Ok(self.scope().map(|scope| TokenKey::new(url, scope, auth)))
    }
}

/// Combines the errors of an insecure registry that works neither with TLS nor without.
fn neither_scheme(tls: RegistryError, plain: Option<RegistryError>) -> RegistryError {
    match (tls, plain) {
        (RegistryError::Tls(tls), Some(RegistryError::Unusable(plain))) => {
            RegistryError::Unusable(format!("{tls}; without TLS, {plain}"))
        }
        (RegistryError::Tls(tls), Some(plain)) => {
            RegistryError::Tls(format!("{tls}; without TLS, {plain}"))
        }
        (tls, _) => tls,
    }
}

fn without_tls(url: &Url) -> Url {
    let mut url = url.clone();
    // Changing between "https" and "http" cannot fail.
    let _ = url.set_scheme("http");
    url
}

pub(super) fn is_redirect(response: &Response) -> bool {
    matches!(response.status().as_u16(), 301..=303 | 307 | 308)
}

/// Returns the last response of a chain of redirects if it is a success.
pub(super) async fn finished(response: Response) -> Result<Response, RegistryError> {
    if is_redirect(&response) {
        Err(RegistryError::RedirectLoop)
    } else {
        checked(response).await
    }
}

/// Returns the URL in the response's `Location` header, if `request` may go there.
pub(super) fn location(response: &Response, request: &Request) -> Result<Url, RegistryError> {
    let header = response.headers().get(LOCATION);
    let url = header.and_then(|at| response.url().join(at.to_str().ok()?).ok());
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.ok_or_else(|| {
        RegistryError::Unusable("the registry's response has no valid Location header".into())
    })?;
    if response.url().scheme() == "https" && url.scheme() != "https" && !request.is_verified {
        return Err(RegistryError::Unusable(
            "refusing to follow a registry redirect from TLS to plain HTTP".into(),
        ));
    }
    Ok(url)
}
