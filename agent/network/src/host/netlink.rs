//! A minimal netlink transport for the families that `rtnetlink` does not cover: nftables,
//! conntrack, `sock_diag` and WireGuard. [`super::route`] also uses its error helpers.

mod error;
mod message;
mod socket;

#[cfg(any(test, feature = "testing"))]
pub use error::error_reply;
pub use error::{NLMSGERR_ATTR_MSG, code, explained_error, ignore_exists, ignore_gone};
#[cfg(feature = "testing")]
pub use message::replies;
pub use message::{
    HEADER, NLMSG_DONE, NLMSG_ERROR, Request, align, as_text, as_u32, attribute, attributes,
};
pub use rtnetlink::packet_core::{
    NLM_F_ACK as ACK, NLM_F_APPEND as APPEND, NLM_F_CREATE as CREATE, NLM_F_DUMP as DUMP,
};
pub use socket::Socket;
