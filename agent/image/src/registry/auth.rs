//! Registry authentication: challenges, basic credentials and bearer tokens.

use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Response, StatusCode, Url};
use serde::Deserialize;

use super::{RESPONSE_MAX, RegistryError, Repository, failure, read};

impl Repository<'_> {
    /// Builds the `Authorization` header that satisfies the challenge in a 401 response.
    pub(super) async fn authorize(
        &self,
        from: &Url,
        response: &Response,
    ) -> Result<HeaderValue, RegistryError> {
        let challenges: Vec<Challenge> = response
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

    /// Requests a bearer token from the token server that the registry names.
    async fn token(
        &self,
        from: &Url,
        realm: &str,
        service: Option<&str>,
    ) -> Result<HeaderValue, RegistryError> {
        let unusable = |why: String| RegistryError::Unusable(why);
        let mut url: Url = realm
            .parse()
            .map_err(|err| unusable(format!("invalid token server URL {realm:?}: {err}")))?;
        if !(url.scheme() == "https" || url.scheme() == from.scheme()) {
            return Err(unusable(format!(
                "refusing to use the token server {realm:?} without TLS"
            )));
        }
        let scope = format!("repository:{}:{}", self.image.repository(), self.actions);
        let mut params = vec![("scope", scope.as_str())];
        params.extend(service.map(|service| ("service", service)));
        let identity = self.auth.map_or("", |auth| auth.identity_token.as_str());
        let request = if identity.is_empty() {
            url.query_pairs_mut().extend_pairs(params);
            let request = self.registries.http().get(url);
            match self.basic()? {
                Some(basic) => request.header(AUTHORIZATION, basic),
                None => request,
            }
        } else {
            // Exchange the identity token from `docker login` for an access token (OAuth 2). The
            // identity token itself is never sent to the registry.
            params.extend([
                ("grant_type", "refresh_token"),
                ("refresh_token", identity),
                ("client_id", "swarm"),
            ]);
            let mut form = url.clone();
            form.query_pairs_mut().clear().extend_pairs(params);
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
        let body = read(response, RESPONSE_MAX).await?;
        secret("Bearer", &parse_token(&body).map_err(unusable)?)
    }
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
            });
        }
        let basic = challenge.scheme.eq_ignore_ascii_case("basic");
        basic.then_some(Challenge::Basic)
    });
    Some(known.collect())
}

/// Extracts the token from a token server's response.
pub(crate) fn parse_token(body: &[u8]) -> Result<String, String> {
    #[derive(Deserialize)]
    struct TokenResponse {
        #[serde(default)]
        token: String,
        #[serde(default)]
        access_token: String,
    }
    let parsed: TokenResponse =
        serde_json::from_slice(body).map_err(|err| format!("invalid token response: {err}"))?;
    match (parsed.token, parsed.access_token) {
        (token, other) if token.is_empty() && other.is_empty() => {
            Err("the token server sent no token".into())
        }
        (token, other) if token.is_empty() => Ok(other),
        (token, _) => Ok(token),
    }
}
