//! The restart policy of a standalone container.

use crate::keyword::Keyword as _;
use crate::v1::{RestartRule, RestartWhen};

impl RestartRule {
    /// Builds a rule from Docker's policy name and maximum retry count. An empty name means "no".
    ///
    /// # Errors
    /// Fails with Docker's message if the name is unknown or the count is invalid for it.
    pub fn new(name: &str, max_retries: i64) -> Result<Self, String> {
        let when = match name {
            "" => RestartWhen::No,
            name => RestartWhen::from_word(name).ok_or_else(|| {
                format!("invalid restart policy: unknown policy '{name}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'")
            })?,
        };
        if max_retries < 0 {
            return Err(
                "invalid restart policy: maximum retry count cannot be negative".to_owned(),
            );
        }
        if when != RestartWhen::OnFailure && max_retries != 0 {
            return Err(
                "invalid restart policy: maximum retry count can only be used with 'on-failure'"
                    .to_owned(),
            );
        }
        Ok(Self {
            when: when.into(),
            max_retries: max_retries.try_into().unwrap_or(u32::MAX),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_on_failure_has_a_retry_count() {
        assert_eq!(RestartRule::new("", 0), Ok(RestartRule::default()));
        let rule = RestartRule::new("on-failure", 3).unwrap();
        assert_eq!((rule.when(), rule.max_retries), (RestartWhen::OnFailure, 3));
        for (name, count, reason) in [
            ("sometimes", 0, "unknown policy 'sometimes'"),
            ("on-failure", -1, "cannot be negative"),
            ("always", 1, "can only be used with 'on-failure'"),
        ] {
            let error = RestartRule::new(name, count).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
