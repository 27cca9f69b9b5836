//! Stores the latest results of the network checks and logs new faults.

use std::collections::VecDeque;
use std::time::Instant;

use swarm_proto::v1::{Hop, HopKind, HopState};

use crate::timing::REPAIR_REPORT_TIME;

/// Maximum number of unrepaired faults to report. The same limit applies to repaired faults.
const REPORTED_MAX: usize = 32;

/// The latest check results of this node.
#[derive(Debug, Default)]
pub struct Findings {
    paths: Vec<Hop>,
    broken: Vec<Hop>,
    /// Recent repairs, oldest first.
    repaired: VecDeque<(Instant, Hop)>,
}

/// Replaces `known` with `found`, and logs the faults that are new.
fn replace(known: &mut Vec<Hop>, found: Vec<Hop>) {
    for hop in found
        .iter()
        .filter(|hop| hop.state() != HopState::Healthy && !known.contains(hop))
    {
        tracing::warn!("{}", hop.text);
    }
    *known = found;
}

impl Findings {
    /// Stores the probe results for the paths to other nodes.
    pub fn set_paths(&mut self, found: Vec<Hop>) {
        replace(&mut self.paths, found);
    }

    /// Stores the faults that an audit found or repaired.
    pub fn set_audited(&mut self, found: Vec<Hop>) {
        let (repaired, mut broken): (Vec<_>, Vec<_>) = found
            .into_iter()
            .partition(|hop| hop.state() == HopState::Repaired);
        broken.truncate(REPORTED_MAX);
        replace(&mut self.broken, broken);
        self.repaired
            .retain(|(at, hop)| at.elapsed() < REPAIR_REPORT_TIME && !repaired.contains(hop));
        for hop in repaired {
            tracing::warn!("{}", hop.text);
            self.repaired.push_back((Instant::now(), hop));
        }
        self.repaired
            .drain(..self.repaired.len().saturating_sub(REPORTED_MAX));
    }

    /// Whether the last audit found the DNS server unresponsive.
    pub fn dns_is_unresponsive(&self) -> bool {
        self.broken.iter().any(|hop| hop.kind() == HopKind::Name)
    }

    /// Returns all check results, including those that found no fault.
    pub fn all(&self) -> Vec<Hop> {
        let repaired = self.repaired.iter().map(|(at, hop)| Hop {
            text: format!("{} ({} s ago)", hop.text, at.elapsed().as_secs()),
            ..hop.clone()
        });
        self.broken
            .iter()
            .cloned()
            .chain(repaired)
            .chain(self.paths.iter().cloned())
            .collect()
    }

    /// Returns the current and the recently repaired faults.
    pub fn faults(&self) -> Vec<Hop> {
        self.all()
            .into_iter()
            .filter(|hop| hop.state() != HopState::Healthy)
            .collect()
    }
}
