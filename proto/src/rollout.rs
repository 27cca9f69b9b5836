//! The one judge of whether services run. Pure.
//!
//! The leader derives a deployment's outcome from this, and managers serve it as `AssessServices`.
//! The CLI uses it for a stack's progress lines.

mod assessment;
mod awaited;
mod model;
mod needs;
mod objects;
mod request;
mod service;
mod slots;

use std::time::Duration;

pub use self::assessment::{Assessment, Phase, failure, worst};
pub use self::awaited::{Awaited, Overridden};
pub use self::model::is_scheduled;
pub use self::needs::{Excuse, excuse, excuse_of_hook, reached, stores};
pub use self::objects::{Listed, Objects, is_being_removed};
pub use self::request::judge;
pub use self::slots::{ATTEMPTS, OBSTACLE_MAX};
use crate::v1::DeploymentOutcome;

/// Maximum timeout of a deployment.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Checks the timeout of a deployment.
///
/// # Errors
/// Fails if it is zero or longer than a day.
pub fn check_timeout(timeout: Duration) -> Result<Duration, String> {
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        Err("the timeout must be more than 0s and at most 24h".to_owned())
    } else {
        Ok(timeout)
    }
}

impl DeploymentOutcome {
    /// The lowercase name, such as "rolled back"; empty if no outcome is recorded.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Unspecified => "",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::RollingBack => "rolling back",
            Self::RolledBack => "rolled back",
            Self::Superseded => "superseded",
        }
    }

    /// Whether the outcome will still change.
    #[must_use]
    pub fn is_open(self) -> bool {
        matches!(self, Self::Running | Self::RollingBack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_bounded() {
        let valid = [0, 1, 86_400, 86_401].map(|it| check_timeout(Duration::from_secs(it)).is_ok());
        assert_eq!(valid, [false, true, true, false]);
    }
}
