//! The decisions by which a node routes around failures without a manager. Performs no I/O and
//! reads no clock, so that a simulation can drive it.
//!
//! [`FailureDetector`] decides when to probe other nodes, and which of them are unreachable.
//! [`skip_backends`] applies that result, and the failures that other nodes report, to an endpoint
//! table. Of the backends that remain, `nearby` selects those that a service prefers. `lost` names
//! the tasks whose connections are reset.

mod detector;
mod filter;
mod lost;
pub(crate) mod nearby;
mod transitions;

pub use self::detector::FailureDetector;
pub use self::filter::{skip_backends, with_last_resorts, without_fallbacks};
pub(crate) use self::lost::{Lost, Removed, Silent, is_given_up};
pub use self::transitions::{EndpointStates, Transitions};
