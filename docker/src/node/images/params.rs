//! The names and platforms in requests about images.

use swarm_docker_api::engine::image::OciPlatform;
use swarm_engine::Containers;
use swarm_proto::image::ImageRef;
use swarm_runtime::image_service::{Image, repository_of};

use crate::request::ApiRequest;
use crate::response::ApiError;
use crate::version::ApiVersion;

/// Combines a name with the `tag` parameter, which may be a digest. The parameter replaces a tag in
/// the name, because some clients send the tag in both.
#[must_use]
pub fn with_tag(name: &str, tag: &str) -> String {
    let repository = repository_of(name);
    match (tag, name.split_once('@')) {
        ("", _) => name.strip_suffix(':').unwrap_or(name).to_owned(),
        (digest, _) if digest.contains(':') => format!("{repository}@{digest}"),
        (tag, Some((_, digest))) => format!("{repository}:{tag}@{digest}"),
        (tag, None) => format!("{repository}:{tag}"),
    }
}

/// Returns the platforms in the JSON parameters `key`, such as "linux/arm64". Ignores them in
/// requests older than `since`.
pub(super) fn platforms(
    req: &ApiRequest,
    key: &str,
    since: ApiVersion,
) -> Result<Vec<String>, ApiError> {
    let given = req.query.all(key);
    let given = given.filter(|text| !text.is_empty() && req.version >= since);
    given.map(parse_platform).collect()
}

/// Like [`platforms`], for at most one platform. Returns an empty string if there is none.
pub(super) fn platform(req: &ApiRequest, key: &str, since: ApiVersion) -> Result<String, ApiError> {
    let mut all = platforms(req, key, since)?;
    match all.len() {
        0 | 1 => Ok(all.pop().unwrap_or_default()),
        _ => Err(ApiError::bad_request(
            "multiple platform parameters not supported",
        )),
    }
}

fn parse_platform(text: &str) -> Result<String, ApiError> {
    let parsed: OciPlatform = serde_json::from_str(text)
        .map_err(|error| ApiError::bad_request(format!("failed to parse platform: {error}")))?;
    if parsed.os.is_empty() || parsed.architecture.is_empty() {
        return Err(ApiError::bad_request(
            "both OS and Architecture must be provided",
        ));
    }
    let joined = [parsed.os, parsed.architecture, parsed.variant].join("/");
    Ok(joined.trim_end_matches('/').to_owned())
}

/// Finds an image. Fails with 404 if `platform` is not empty and the image is for another one.
pub(super) async fn on_platform(
    handle: &Containers,
    name: &str,
    platform: &str,
) -> Result<Image, ApiError> {
    let image = handle.images().inspect(name).await?;
    if platform.is_empty() || image.is_for(platform) {
        return Ok(image);
    }
    Err(ApiError::not_found(format!(
        "image with reference {name} was found but its platform ({}) does not match the specified platform ({platform})",
        image.platform()
    )))
}

/// Finds the image `name` for a new container.
///
/// # Errors
/// Fails with 400 if the name is malformed, and with 404, on which clients pull, if the node lacks
/// the image or has it for another platform than the request's.
pub async fn for_container(req: &ApiRequest, name: &str) -> Result<Image, ApiError> {
    let is_id = name.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_id && ImageRef::parse(name).is_err() {
        return Err(ApiError::bad_request(format!(
            "invalid reference format: {name:?} is not an image name or ID"
        )));
    }
    let platform = if req.version < ApiVersion(1, 41) {
        ""
    } else {
        req.query.get("platform")
    };
    on_platform(req.api.require_containers()?, name, platform).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_parameter_replaces_a_tag_in_the_name() {
        for (name, tag, expected) in [
            ("h:1/a", "2", "h:1/a:2"),
            ("a:1", "1", "a:1"),
            ("a:1", "", "a:1"),
            ("a:", "", "a"),
            ("a:1", "sha256:0", "a@sha256:0"),
            ("a@sha256:0", "sha256:0", "a@sha256:0"),
            ("a@sha256:0", "1", "a:1@sha256:0"),
        ] {
            assert_eq!(with_tag(name, tag), expected);
        }
    }

    #[test]
    fn a_platform_needs_a_system_and_an_architecture() {
        let parsed = |text| parse_platform(text).ok();
        let arm = r#"{"os":"linux","architecture":"arm","variant":"v7"}"#;
        assert_eq!(parsed(arm).as_deref(), Some("linux/arm/v7"));
        assert_eq!(parsed(r#"{"os":"linux"}"#), None);
        assert_eq!(parsed("linux/amd64"), None);
    }
}
