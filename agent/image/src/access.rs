//! Decides whether a task of a user with limits may use an image that is on the node. Does no I/O.
//!
//! Without this check, such a user could run another team's private image by naming it.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use swarm_proto::v1::RegistryAuth;

/// Maximum number of credentials remembered for one image. The oldest are forgotten first.
const CREDENTIALS_MAX: usize = 32;

/// Who is known to have access to an image at its registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageAccess {
    /// The image was pulled with the node's credential helper, or stored by a release that did not
    /// record access.
    #[default]
    Unknown,
    /// The image came from an archive.
    Loaded,
    /// The image was pulled without credentials.
    Public,
    /// The image was pulled with credentials.
    Private {
        /// The random salt of the hashes.
        salt: String,
        /// A SHA-256 hash of each set of credentials that the registry has accepted.
        hashes: Vec<String>,
    },
}

/// What a failed pull has shown about the task's access to the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The registry served the manifest.
    Granted,
    /// The registry rejected the request.
    Denied,
    /// The registry reports that it does not have the image. Some say so of private images too.
    Absent,
    /// The registry could not be asked.
    Undecided,
}

impl ImageAccess {
    /// Returns the access of an image that was pushed to the cluster. The managers decide who may use
    /// it, so it admits nobody here.
    pub(crate) fn nobody() -> Self {
        Self::Private {
            salt: format!("{:032x}", rand::random::<u128>()),
            hashes: Vec::new(),
        }
    }

    pub(crate) fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }

    /// Returns whether `auth` gives access without a request to the registry.
    pub(crate) fn admits(&self, auth: Option<&RegistryAuth>) -> bool {
        match self {
            Self::Unknown | Self::Loaded => false,
            Self::Public => true,
            Self::Private { salt, hashes } => {
                auth.is_some_and(|auth| hashes.contains(&fingerprint(salt, auth)))
            }
        }
    }

    /// Returns whether a pull from the image's own repository that ended in `verdict` gives access.
    pub(crate) fn admits_after(&self, verdict: Verdict) -> bool {
        match verdict {
            Verdict::Granted => true,
            Verdict::Denied => false,
            Verdict::Absent => *self == Self::Loaded,
            Verdict::Undecided => matches!(self, Self::Unknown | Self::Loaded),
        }
    }

    /// Records that the registry has served the image to `auth`, or to an anonymous client.
    pub(crate) fn grant(&mut self, auth: Option<&RegistryAuth>) {
        match (&mut *self, auth) {
            (_, None) => *self = Self::Public,
            (Self::Public, _) => {}
            (Self::Unknown | Self::Loaded, Some(auth)) => {
                *self = Self::nobody();
                self.grant(Some(auth));
            }
            (Self::Private { salt, hashes }, Some(auth)) => {
                let hash = fingerprint(salt, auth);
                hashes.retain(|known| *known != hash);
                hashes.push(hash);
                hashes.drain(..hashes.len().saturating_sub(CREDENTIALS_MAX));
            }
        }
    }
}

/// Hashes credentials, so that they can be compared without being kept.
pub(crate) fn fingerprint(salt: &str, auth: &RegistryAuth) -> String {
    let mut hash = Sha256::new();
    for field in [salt, &auth.username, &auth.password, &auth.identity_token] {
        hash.update((field.len() as u64).to_be_bytes());
        hash.update(field);
    }
    hex::encode(hash.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auth(username: &str, password: &str) -> RegistryAuth {
        RegistryAuth {
            username: username.into(),
            password: password.into(),
            ..RegistryAuth::default()
        }
    }

    #[test]
    fn a_private_image_admits_only_the_credentials_that_pulled_it() {
        let mut access = ImageAccess::default();
        access.grant(Some(&auth("ann", "secret")));
        assert!(access.admits(Some(&auth("ann", "secret"))));
        assert!(!access.admits(Some(&auth("anns", "ecret"))) && !access.admits(None));
        assert!(!serde_json::to_string(&access).unwrap().contains("secret"));
        for number in 0..CREDENTIALS_MAX {
            access.grant(Some(&auth("bob", &number.to_string())));
        }
        assert!(!access.admits(Some(&auth("ann", "secret"))));
        access.grant(None);
        assert!(access.admits(None));
    }
}
