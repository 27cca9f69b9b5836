//! The supported API versions, and the errors for clients outside that range. Pure.

use std::fmt;

use crate::response::ApiError;

/// An API version as (major, minor), such as 1.50.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiVersion(pub u32, pub u32);

/// The newest supported version.
pub const NEWEST: ApiVersion = ApiVersion(1, 50);
/// The oldest supported API version, the same as in Docker 28. Some tools always request it.
/// Clients older than 1.40 get responses in the 1.40 format.
pub const OLDEST: ApiVersion = ApiVersion(1, 24);

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

impl ApiVersion {
    /// Parses the first path segment ("v1.43"). Returns `None` if it is not a version.
    ///
    /// # Errors
    /// Fails if the version is not supported.
    pub fn of_path(first: &str) -> Result<Option<Self>, ApiError> {
        let Some(text) = first.strip_prefix('v') else {
            return Ok(None);
        };
        let numbers = text
            .split_once('.')
            .map(|(major, minor)| (major.parse(), minor.parse()));
        let Some((Ok(major), Ok(minor))) = numbers else {
            return Ok(None);
        };
        let version = Self(major, minor);
        if version < OLDEST {
            return Err(ApiError::bad_request(format!(
                "client version {version} is too old. Minimum supported API version is {OLDEST}, please upgrade your client to a newer version"
            )));
        }
        if version > NEWEST {
            return Err(ApiError::bad_request(format!(
                "client version {version} is too new. Maximum supported API version is {NEWEST}"
            )));
        }
        Ok(Some(version))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_between_the_oldest_and_the_newest_are_served() {
        let of = |first| ApiVersion::of_path(first).map_err(|error| error.message);
        assert_eq!(of("v1.24"), Ok(Some(OLDEST)));
        assert_eq!(of("v1.50"), Ok(Some(NEWEST)));
        assert_eq!(of("version"), Ok(None));
        assert_eq!(of("volumes"), Ok(None));
        assert!(
            of("v1.9")
                .unwrap_err()
                .starts_with("client version 1.9 is too old.")
        );
        assert_eq!(
            of("v1.51").unwrap_err(),
            "client version 1.51 is too new. Maximum supported API version is 1.50"
        );
    }
}
