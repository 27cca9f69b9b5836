//! Helpers that build the rejection of a transaction.

use swarm_proto::v1::Rejection;
use swarm_proto::v1::rejection::Code;

/// Builds a rejection. `State::apply` fills in the index of the rejected action.
pub(crate) fn reject(code: Code, message: impl Into<String>) -> Rejection {
    Rejection {
        code: code.into(),
        message: message.into(),
        action: 0,
    }
}

pub(crate) fn not_found(kind: &str, id: &str) -> Rejection {
    reject(Code::NotFound, format!("{kind} {id} not found"))
}

/// Checks that an ID has 1 to 64 bytes, to keep keys small. Any characters are allowed.
pub(crate) fn check_id(kind: &str, id: &str) -> Result<(), Rejection> {
    if id.is_empty() || id.len() > 64 {
        let message = format!("the ID of the {kind} must be 1 to 64 bytes long");
        Err(reject(Code::Invalid, message))
    } else {
        Ok(())
    }
}
