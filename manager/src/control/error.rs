//! Maps internal errors to the gRPC status codes that control.proto specifies.

use swarm_proto::metadata::{with_cause, with_field, with_missing};
use swarm_proto::v1::Cause;
use swarm_proto::v1::rejection::Code;
use swarm_store::{ProposeError, ReadError, ResolveError};
use tonic::Status;

use super::validate::Invalid;

const NO_LEADER: &str = "The swarm does not have a leader. It's possible that too few managers are online. \
     Make sure more than half of the managers are online.";

/// Converts the error of a write that was rejected, or whose outcome is unknown, to a gRPC status.
pub(super) fn propose(error: ProposeError) -> Status {
    let rejection = match error {
        ProposeError::Rejected(rejection) => rejection,
        ProposeError::NoLeader(reason) => return no_leader(&reason),
        ProposeError::Unknown(_) => return Status::unknown(error.to_string()),
        ProposeError::TooNew(_) => return Status::failed_precondition(error.to_string()),
        ProposeError::TooLarge { .. } => return Status::resource_exhausted(error.to_string()),
        ProposeError::Denied(_) | ProposeError::Stopping => {
            return Status::unavailable(error.to_string());
        }
    };
    let code = rejection.code();
    let message = rejection.message;
    match code {
        Code::OutOfSequence => out_of_sequence(),
        Code::NotFound => Status::not_found(message),
        Code::AlreadyExists => Status::already_exists(message),
        Code::NameTaken => with_field(Status::already_exists(message), "annotations.name"),
        Code::PoolExhausted => Status::resource_exhausted(message),
        Code::InUse => Status::failed_precondition(message),
        Code::SubnetOverlap => with_field(Status::failed_precondition(message), "ipam.configs"),
        Code::PortTaken => with_field(Status::failed_precondition(message), "endpoint.ports"),
        Code::Invalid => Status::invalid_argument(message),
        Code::StaleTerm => Status::unavailable(message),
        Code::Unspecified => Status::internal(message),
    }
}

pub(super) fn out_of_sequence() -> Status {
    Status::aborted("update out of sequence")
}

/// Converts the error of a linearizable read to a gRPC status.
pub(super) fn read(error: ReadError) -> Status {
    match error {
        ReadError::NoLeader(reason) => no_leader(&reason),
        ReadError::Stopping => Status::unavailable(error.to_string()),
    }
}

fn no_leader(reason: &str) -> Status {
    let status = Status::unavailable(format!("{NO_LEADER} ({reason})"));
    with_cause(status, Cause::NoLeader)
}

/// Converts the error for a name or ID that matches no object, or several, to a gRPC status.
pub(super) fn resolve(error: ResolveError) -> Status {
    match error {
        ResolveError::NotFound { ref reference, .. } => {
            with_missing(Status::not_found(error.to_string()), reference)
        }
        ResolveError::Ambiguous { .. } => Status::invalid_argument(error.to_string()),
    }
}

/// Converts a validation error to a gRPC status.
pub(super) fn invalid(error: Invalid) -> Status {
    match error {
        Invalid::Argument(message) => Status::invalid_argument(message),
        Invalid::Unsupported(message) => Status::unimplemented(message),
        Invalid::InField(path, error) => with_field(invalid(*error), &path),
    }
}

/// Returns a function that records `path` as the field of the spec that an error concerns.
pub(super) fn in_field(path: &'static str) -> impl Fn(Status) -> Status {
    move |status| with_field(status, path)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Rejection;
    use tonic::Code as Grpc;

    use super::*;

    #[test]
    fn rejections_map_to_the_documented_status_codes() {
        for (code, expected) in [
            (Code::OutOfSequence, Grpc::Aborted),
            (Code::NotFound, Grpc::NotFound),
            (Code::NameTaken, Grpc::AlreadyExists),
            (Code::PoolExhausted, Grpc::ResourceExhausted),
            (Code::SubnetOverlap, Grpc::FailedPrecondition),
            (Code::InUse, Grpc::FailedPrecondition),
            (Code::Invalid, Grpc::InvalidArgument),
        ] {
            let status = propose(ProposeError::Rejected(Rejection {
                code: code.into(),
                message: "because".to_owned(),
                action: 0,
            }));
            assert_eq!(status.code(), expected, "{code:?}");
        }
    }

    #[test]
    fn without_a_leader_the_caller_may_try_again() {
        let status = propose(ProposeError::NoLeader("no quorum".to_owned()));
        assert_eq!(status.code(), Grpc::Unavailable);
        assert!(
            status
                .message()
                .starts_with("The swarm does not have a leader.")
        );
    }
}
