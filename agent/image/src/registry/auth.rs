//! Registry authentication: challenges, basic credentials and bearer tokens.

use std::time::Duration;

use base64::Engine as _;
use reqwest::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Method, Response, Url};
use serde::Deserialize;
use swarm_proto::v1::RegistryAuth;

use super::Repository;
use super::error::{RESPONSE_MAX, RegistryError, read};
use super::request::{REDIRECTS_MAX, finished, is_redirect, location};
use super::tokens::Token;
use super::transport::{Body, Request};
use crate::timing::TOKEN_LIFETIME;

impl Repository<'_> {
    /// Returns the scope of the tokens for this repository, such as "repository:a/b:pull".
    pub(super) fn scope(&self) -> Option<String> {
        let actions = self.actions?;
        Some(format!("repository:{}:{actions}", self.image.repository()))
    }

    /// Satisfies the challenge in a 401 response from `from`. Uses the credentials only if that is
    /// the registry itself.
    pub(super) async fn authorize(
        &self,
        from: &Url,
        response: &Response,
        is_registry: bool,
    ) -> Result<Token, RegistryError> {
        let auth = self.auth.filter(|_| is_registry);
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter();
        let challenges: Vec<Challenge> = headers
            .filter_map(|value| parse_challenges(value.to_str().ok()?))
            .flatten()
            .collect();
        for challenge in challenges {
            let Challenge::Bearer {
                realm,
                service,
                scope: demanded,
            } = challenge
            else {
                match basic(auth)? {
                    Some(header) => return Ok(Token::new(header, TOKEN_LIFETIME)),
                    None => continue,
                }
            };
            let mut params: Vec<_> = service.into_iter().map(|it| ("service", it)).collect();
            if let Some(own) = self.scope() {
                // Another origin may know the repository by another name.
                let scopes = match demanded.filter(|demanded| *demanded != own) {
                    Some(demanded) if is_registry => vec![own, demanded],
                    demanded => vec![demanded.unwrap_or(own)],
                };
                let scopes = scopes.iter().flat_map(|it| it.split_whitespace());
                params.extend(scopes.map(|scope| ("scope", scope.to_owned())));
            }
            let realm = self.realm(from, &realm).await?;
            return self.token(realm, params, auth).await;
        }
        Err(RegistryError::Denied)
    }

    /// Parses the URL of a token server. It needs TLS, unless the server that names it does not.
    async fn realm(&self, from: &Url, realm: &str) -> Result<Url, RegistryError> {
        let url: Url = realm.parse().map_err(|err| {
            RegistryError::Unusable(format!("invalid token server URL {realm:?}: {err}"))
        })?;
        let insecure = &self.registries.transport.insecure;
        match url.scheme() {
            "https" => Ok(url),
            "http" if from.scheme() == "http" || insecure.contains(from).await => Ok(url),
            _ => Err(RegistryError::Unusable(format!(
                "refusing to use the token server {realm:?} without TLS"
            ))),
        }
    }

    /// Requests a bearer token.
    async fn token(
        &self,
        realm: Url,
        params: Vec<(&'static str, String)>,
        auth: Option<&RegistryAuth>,
    ) -> Result<Token, RegistryError> {
        let (request, password) = match auth.filter(|auth| !auth.identity_token.is_empty()) {
            Some(auth) => (refresh_request(realm, params, &auth.identity_token), None),
            None => {
                let mut url = realm;
                url.query_pairs_mut().extend_pairs(params);
                (Request::new(Method::GET, url), basic(auth)?)
            }
        };
        let transport = &self.registries.transport;
        let mut response = transport
            .send(&request, &request.url, password.as_ref())
            .await?;
        for _ in 0..REDIRECTS_MAX {
            if !is_redirect(&response) {
                break;
            }
            let url = location(&response, &request)?;
            let is_same = url.origin() == request.url.origin();
            if !is_same && request.method == Method::POST {
                return Err(RegistryError::Unusable(
                    "refusing to send the identity token to the origin that the token server redirects to".into(),
                ));
            }
            let password = password.as_ref().filter(|_| is_same);
            response = transport.send(&request, &url, password).await?;
        }
        let body = read(finished(response).await?, RESPONSE_MAX).await?;
        let (token, lifetime) = parse_token(&body)?;
        Ok(Token::new(secret("Bearer", &token)?, lifetime))
    }
}

/// Builds the OAuth 2 request that exchanges the identity token from `docker login` for an access
/// token. The identity token itself is never sent to the registry.
fn refresh_request(realm: Url, params: Vec<(&str, String)>, identity_token: &str) -> Request {
    // A form carries all scopes in one field.
    let (scopes, others): (Vec<_>, Vec<_>) = params.into_iter().partition(|it| it.0 == "scope");
    let scopes: Vec<String> = scopes.into_iter().map(|(_, scope)| scope).collect();
    let mut form = realm.clone();
    form.query_pairs_mut()
        .clear()
        .extend_pairs(others)
        .extend_pairs((!scopes.is_empty()).then(|| ("scope", scopes.join(" "))))
        .append_pair("grant_type", "refresh_token")
        .append_pair("refresh_token", identity_token)
        .append_pair("client_id", "swarm");
    Request::new(Method::POST, realm)
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(Body::Bytes(form.query().unwrap_or_default().into()))
}

fn basic(auth: Option<&RegistryAuth>) -> Result<Option<HeaderValue>, RegistryError> {
    let Some(auth) = auth.filter(|auth| !auth.username.is_empty()) else {
        return Ok(None);
    };
    let pair = format!("{}:{}", auth.username, auth.password);
    let pair = base64::engine::general_purpose::STANDARD.encode(pair);
    secret("Basic", &pair).map(Some)
}

fn secret(kind: &str, text: &str) -> Result<HeaderValue, RegistryError> {
    let mut value = HeaderValue::from_str(&format!("{kind} {text}")).map_err(|_| {
        RegistryError::Unusable(
            "the credentials contain characters that are invalid in an HTTP header".into(),
        )
    })?;
    value.set_sensitive(true);
    Ok(value)
}

/// An authentication challenge from a registry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Challenge {
    Bearer {
        realm: String,
        service: Option<String>,
        scope: Option<String>,
    },
    Basic,
}

/// Parses a `WWW-Authenticate` header. Returns `None` if it is malformed.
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
                scope: param("scope"),
            });
        }
        let basic = challenge.scheme.eq_ignore_ascii_case("basic");
        basic.then_some(Challenge::Basic)
    });
    Some(known.collect())
}

/// Extracts the token and its lifetime from a token server's response.
pub(crate) fn parse_token(body: &[u8]) -> Result<(String, Duration), RegistryError> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct TokenResponse {
        token: Option<String>,
        access_token: Option<String>,
        expires_in: serde_json::Value,
    }
    let parsed: TokenResponse = serde_json::from_slice(body)
        .map_err(|err| RegistryError::Unusable(format!("invalid token response: {err}")))?;
    let mut tokens = [parsed.token, parsed.access_token].into_iter().flatten();
    let token = tokens.find(|token| !token.is_empty());
    let lifetime = parsed.expires_in.as_u64().filter(|seconds| *seconds > 0);
    Ok((
        token.ok_or_else(|| RegistryError::Unusable("the token server sent no token".into()))?,
        lifetime.map_or(TOKEN_LIFETIME, Duration::from_secs),
    ))
}
