//! Converts netlink errors, and classifies them by errno.

use std::io;

use super::message::{HEADER, as_text, attribute};

/// The extended ACK attribute that holds the kernel's message.
pub const NLMSGERR_ATTR_MSG: u16 = 1;

/// Converts an `NLMSG_ERROR` to an I/O error. `body` is the payload after the error code: the
/// request's header, then the extended ACK attributes. The socket must have `NETLINK_CAP_ACK` set.
pub fn error_reply(code: i32, body: &[u8]) -> io::Error {
    kernel_error(code, body.get(HEADER..).unwrap_or_default())
}

/// Converts a negative errno into an error, with the message in `extended_ack` if there is one.
pub fn kernel_error(code: i32, extended_ack: &[u8]) -> io::Error {
    explained_error(
        code,
        attribute(extended_ack, NLMSGERR_ATTR_MSG).map(as_text),
    )
}

/// Converts a negative errno into an error, with the kernel's message if there is one.
pub fn explained_error(code: i32, text: Option<String>) -> io::Error {
    let code = code.saturating_neg();
    let error = io::Error::from_raw_os_error(code);
    match text {
        Some(text) => io::Error::new(error.kind(), ExtAckError { code, text }),
        None => error,
    }
}

/// An errno with the kernel's extended ACK message.
#[derive(Debug, thiserror::Error)]
#[error("{} ({text})", io::Error::from_raw_os_error(self.code))]
struct ExtAckError {
    code: i32,
    text: String,
}

/// Returns the errno of an error, including one that carries an extended ACK message.
#[must_use]
pub fn code(error: &io::Error) -> Option<i32> {
    error.raw_os_error().or_else(|| {
        error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<ExtAckError>())
            .map(|ext_ack| ext_ack.code)
    })
}

/// Treats "not found" errors as success, which makes a removal idempotent.
pub fn ignore_gone(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error)
            if matches!(
                code(&error),
                Some(libc::ENOENT | libc::ENODEV | libc::ESRCH | libc::EADDRNOTAVAIL)
            ) =>
        {
            Ok(())
        }
        other => other,
    }
}

/// Treats `EEXIST` as success, which makes a creation idempotent.
pub fn ignore_exists(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if code(&error) == Some(libc::EEXIST) => Ok(()),
        other => other,
    }
}
