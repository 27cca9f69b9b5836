//! What the checks have found last.

use std::collections::VecDeque;
use std::time::Instant;

use swarm_proto::v1::{Hop, HopKind, HopState};

use crate::timing::MENDED_TOLD;

/// Of one kind; more tell nobody anything new.
const TOLD_MAX: usize = 32;

/// Of this node.
#[derive(Debug, Default)]
pub struct Findings {
    paths: Vec<Hop>,
    broken: Vec<Hop>,
    /// The oldest first.
    mended: VecDeque<(Instant, Hop)>,
}

/// Replaces what was known, and logs the faults that are new.
fn replace(known: &mut Vec<Hop>, found: Vec<Hop>) {
    for hop in found
        .iter()
        .filter(|hop| hop.state() != HopState::Well && !known.contains(hop))
    {
        tracing::warn!("{}", hop.text);
    }
    *known = found;
}

impl Findings {
    /// How each other node is reached.
    pub fn set_paths(&mut self, found: Vec<Hop>) {
        replace(&mut self.paths, found);
    }

    /// What an audit has found broken, and what it has mended.
    pub fn set_audited(&mut self, found: Vec<Hop>) {
        let (mended, mut broken): (Vec<_>, Vec<_>) = found
            .into_iter()
            .partition(|hop| hop.state() == HopState::Mended);
        broken.truncate(TOLD_MAX);
        replace(&mut self.broken, broken);
        self.mended
            .retain(|(at, hop)| at.elapsed() < MENDED_TOLD && !mended.contains(hop));
        for hop in mended {
            tracing::warn!("{}", hop.text);
            self.mended.push_back((Instant::now(), hop));
        }
        self.mended
            .drain(..self.mended.len().saturating_sub(TOLD_MAX));
    }

    /// So the last audit has found.
    pub fn name_server_is_silent(&self) -> bool {
        self.broken.iter().any(|hop| hop.kind() == HopKind::Name)
    }

    /// Also what is well.
    pub fn all(&self) -> Vec<Hop> {
        let mended = self.mended.iter().map(|(at, hop)| Hop {
            text: format!("{} ({} s ago)", hop.text, at.elapsed().as_secs()),
            ..hop.clone()
        });
        self.broken
            .iter()
            .cloned()
            .chain(mended)
            .chain(self.paths.iter().cloned())
            .collect()
    }

    /// What is not well.
    pub fn faults(&self) -> Vec<Hop> {
        self.all()
            .into_iter()
            .filter(|hop| hop.state() != HopState::Well)
            .collect()
    }
}
