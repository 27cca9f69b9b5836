//! HTTP building blocks that the Docker API server and the dashboard share.
//!
//! Both translate HTTP requests to gRPC requests ([`Services`]). Errors are therefore gRPC
//! statuses, which [`response::http_status`] maps to HTTP. This crate opens no socket and does not
//! depend on the agent.

mod query;
pub mod response;
mod services;

pub use query::Query;
pub use services::{Services, on_behalf_of};
