//! A blocking client for one network namespace's interfaces, addresses, routes, rules, neighbours
//! and tc filters, built on the `rtnetlink` crate.
//!
//! [`connection`] runs the requests. Each other module adds the methods for one kind of kernel
//! object to [`Route`], and [`monitor`] receives change notifications.

mod addresses;
mod connection;
mod devices;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzzing;
mod hops;
mod links;
mod monitor;
mod neighbours;
mod routes;
mod rules;
mod tc;
mod trim;

pub use connection::Route;
pub use devices::VethEnd;
pub use hops::NextHop;
pub use links::{Link, Mac, Vxlan};
pub use monitor::Monitor;
pub use routes::NewRoute;
pub use rules::{ListedRule, Mark, RoutingRule};

#[cfg(test)]
mod tests;
