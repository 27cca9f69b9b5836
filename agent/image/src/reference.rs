//! Parses and abbreviates image references and digests.

use swarm_proto::image::ImageRef;

use crate::error::ImageError;

/// Parses an image reference; "nginx" is "docker.io/library/nginx:latest".
pub(crate) fn parse(image: &str) -> Result<ImageRef, ImageError> {
    ImageRef::parse(image)
        .map_err(|_| ImageError::Invalid(format!("invalid image reference {image:?}")))
}

/// Parses a name that an image is to be tagged with.
pub(crate) fn parse_tag(name: &str) -> Result<ImageRef, ImageError> {
    let parsed = parse(name)?;
    let refuse = |what: &str| Err(ImageError::Invalid(format!("refusing to create {what}")));
    if parsed.digest().is_some() {
        return refuse("a tag with a digest reference");
    }
    if repository_of(familiar(name)) == "sha256" {
        return refuse("an ambiguous tag using digest algorithm as name");
    }
    Ok(parsed)
}

/// Returns an image reference without its tag and digest.
#[must_use]
pub fn repository_of(reference: &str) -> &str {
    let name = reference.split('@').next().unwrap_or(reference);
    match name.rsplit_once(':') {
        // A colon before a slash introduces a port.
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}

/// Returns Docker's short form of an image reference, without the `docker.io/` and `library/`
/// prefixes.
#[must_use]
pub fn familiar(reference: &str) -> &str {
    let name = reference.strip_prefix("docker.io/").unwrap_or(reference);
    name.strip_prefix("library/").unwrap_or(name)
}

/// Returns the short form of a digest: its first 12 hex digits.
pub(crate) fn short(digest: &str) -> &str {
    let hex = digest.strip_prefix("sha256:").unwrap_or(digest);
    hex.get(..12).unwrap_or(hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_keeps_its_port_and_loses_tag_and_digest() {
        for name in ["h:1/a", "h:1/a:2", "h:1/a@sha256:0", "h:1/a:2@sha256:0"] {
            assert_eq!(repository_of(name), "h:1/a");
        }
    }

    #[test]
    fn a_bad_reference_is_invalid_and_quoted() {
        for image in ["", "UPPER", "a b", "a@sha256:12", "http://x/y"] {
            let err = parse(image).unwrap_err();
            assert!(matches!(err, ImageError::Invalid(_)), "{image}");
            assert!(err.to_string().contains(&format!("{image:?}")), "{err}");
        }
    }
}
