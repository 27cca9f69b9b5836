//! Errors as one line of text.

use std::error::Error;

/// Formats an error with its sources, where many libraries put the actual cause.
#[must_use]
pub fn chain(error: &dyn Error) -> String {
    with_causes(error.to_string(), error)
}

/// Appends each of the error's sources to `text`, unless `text` already contains it.
#[must_use]
pub fn with_causes(mut text: String, error: &dyn Error) -> String {
    let mut source = error.source();
    while let Some(cause) = source {
        let next = cause.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        source = cause.source();
    }
    text
}

/// Whether a node's request has failed because the peer's release lacks the method. A manager then
/// denies access to the method and names it, and a worker takes the request for a manager's.
#[must_use]
pub fn is_unknown_method(status: &tonic::Status) -> bool {
    match status.code() {
        tonic::Code::Unimplemented => true,
        tonic::Code::PermissionDenied => {
            let text = status.message();
            text.contains(" is not allowed to call /swarm.v1.")
                || (text.starts_with("/swarm.v1.") && text.contains(" is not a method that "))
        }
        _ => status
            .message()
            .starts_with("This node is not a swarm manager. Worker nodes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_denial_of_the_method_itself_means_an_old_peer() {
        let denied = |text| is_unknown_method(&tonic::Status::permission_denied(text));
        assert!(denied("worker a is not allowed to call /swarm.v1.A/B"));
        assert!(denied(
            "/swarm.v1.A/B is not a method that worker a may call"
        ));
        assert!(!denied("/swarm.v1.A/B is refused: the node was removed"));
        assert!(!denied("the task does not mount the requested volume"));
        assert!(is_unknown_method(&tonic::Status::unimplemented("")));
    }
}
