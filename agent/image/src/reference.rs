//! Parses and abbreviates image references and digests.

use swarm_proto::image::ImageRef;

use crate::error::ImageError;

/// Parses an image reference; "nginx" is "docker.io/library/nginx:latest".
pub(crate) fn parse(image: &str) -> Result<ImageRef, ImageError> {
    ImageRef::parse(image)
        .map_err(|_| ImageError::Invalid(format!("invalid image reference {image:?}")))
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
    fn a_bad_reference_is_invalid_and_quoted() {
        for image in ["", "UPPER", "a b", "a@sha256:12", "http://x/y"] {
            let err = parse(image).unwrap_err();
            assert!(matches!(err, ImageError::Invalid(_)), "{image}");
            assert!(err.to_string().contains(&format!("{image:?}")), "{err}");
        }
    }
}
