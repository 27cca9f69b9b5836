//! How clients reach the API: [`unix`] sockets, the [`link`] from Docker's own path, and [`tls`].

mod hijack_gate;
pub mod link;
pub mod tls;
pub mod unix;
