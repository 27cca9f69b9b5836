//! The replicated cluster state, with its transactions, address allocation and change watches.
//!
//! [`State`] is an immutable value. [`State::apply`] is a pure function from a state and a
//! transaction to the next state and its events. It uses no clock, randomness or I/O, so every
//! manager computes the same state from the same log. It also allocates addresses, VNIs and VIPs.
//! [`Store`] holds the latest state and notifies watchers of changes. [`Consensus`] is the
//! interface to the Raft group; [`testing::LocalConsensus`] replaces it in tests.

mod allocator;
mod apply;
pub mod consensus;
mod draft;
mod epoch;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod history;
mod index;
mod kinds;
mod level;
mod migrations;
mod objects;
mod ports;
mod rehearsal;
mod rejection;
mod revocation;
mod snapshot;
pub mod state;
pub mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use consensus::{Consensus, Leadership, Member, MembershipError, ProposeError, ReadError};
pub use kinds::{ResolveError, files_of, uses};
pub use objects::{AnyObject, Event};
pub use snapshot::{DecodeError, PIECE_MAX, split};
pub use state::{Applied, State};
pub use store::{Change, ChangeHold, Store, Watch, WatchError};
pub use swarm_proto::v1::{ObjectKind, Rejection};

#[cfg(test)]
mod tests;
