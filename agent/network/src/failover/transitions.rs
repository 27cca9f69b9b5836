//! Whether an endpoint serves, in a form that orders the reports about it.

use std::collections::BTreeMap;

use swarm_proto::TaskId;

/// How often an endpoint has stopped or resumed serving. The count only grows, so the higher of two
/// reports is the newer one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Transitions(pub u32);

/// The endpoints that have stopped serving at least once.
pub type EndpointStates = BTreeMap<TaskId, Transitions>;

impl Transitions {
    /// The endpoint never serves again.
    pub const ENDED: Self = Self(u32::MAX);

    /// The endpoint serves after this many restarts.
    #[must_use]
    pub fn serving(restarts: u32) -> Self {
        Self(restarts.saturating_mul(2))
    }

    /// The endpoint has stopped serving after this many restarts, and may resume.
    #[must_use]
    pub fn stopped(restarts: u32) -> Self {
        Self(Self::serving(restarts).0 | 1)
    }

    /// Whether the endpoint must be skipped.
    #[must_use]
    pub fn is_down(self) -> bool {
        self.0 % 2 == 1
    }
}
