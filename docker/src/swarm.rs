//! Swarm-mode endpoints, which are served through the managers' API.

pub mod cluster;
mod ended_tasks;
pub mod events;
pub mod files;
pub mod logs;
pub mod networks;
pub mod nodes;
mod progress;
pub mod services;
pub mod tasks;
pub mod unsupported;

use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use http::HeaderMap;
use swarm_docker_api::engine::system::AuthConfig;
use swarm_proto::v1::RegistryAuth;

use crate::request::read;
use crate::response::ApiError;

/// Base64url that accepts input with or without padding, because clients send both.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Reads the registry credentials from the `X-Registry-Auth` header, if there are any.
///
/// # Errors
/// Fails if the header is not base64url-encoded JSON.
pub fn registry_auth(headers: &HeaderMap) -> Result<Option<RegistryAuth>, ApiError> {
    let Some(header) = headers.get("X-Registry-Auth") else {
        return Ok(None);
    };
    // The error must not include the value, which is a secret.
    let wrong =
        || ApiError::bad_request("invalid X-Registry-Auth header: expected base64url-encoded JSON");
    let value = BASE64.decode(header.as_bytes()).map_err(|_| wrong())?;
    if value.is_empty() {
        return Ok(None);
    }
    let value = serde_json::from_slice(&value).map_err(|_| wrong())?;
    let given: AuthConfig = read(value).map_err(|_| wrong())?;
    let auth = RegistryAuth::from(given);
    Ok((auth != RegistryAuth::default()).then_some(auth))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read_with_and_without_padding() {
        let auth = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("x-registry-auth", value.parse().unwrap());
            registry_auth(&headers)
        };
        assert_eq!(auth("e30=").unwrap(), None);
        assert_eq!(auth("").unwrap(), None);
        let text = r#"{"username":"me","password":"a?>b","serveraddress":"r"}"#;
        let padded = base64::engine::general_purpose::URL_SAFE.encode(text);
        for header in [padded.as_str(), padded.trim_end_matches('=')] {
            assert_eq!(auth(header).unwrap().unwrap().password, "a?>b");
        }
        assert!(!auth("?secret").unwrap_err().message.contains("secret"));
    }
}
