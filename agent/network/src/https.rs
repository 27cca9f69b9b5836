//! Runs the HTTPS proxy (`swarmd https`, [`server`]) while a service has a route.
//!
//! `swarmd` binds ports 80 and 443, and sends the sockets, the routes with their backends ([`plan`])
//! and the certificates to that process ([`client`], [`control`]). The process keeps serving while
//! `swarmd` restarts. It reaches the tasks over the node's ingress interface.

mod client;
mod control;
mod plan;
pub(crate) mod server;

pub use self::client::Https;
pub use self::plan::routes;
