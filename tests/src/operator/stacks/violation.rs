//! The rules that a run checks.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// An acknowledged record is on no disk, although no user or fault has destroyed it.
    Lost,
    /// A record is on a disk, but is not served, and no confirmed command has announced that.
    Unserved,
    /// Like [`Self::Unserved`], in a copy that a restore has passed over for older data.
    PassedOver,
    /// Tasks that mount one volume or directory have different copies of it.
    Split,
    /// A `VOLUME` without a mount has the files of an earlier image.
    Stale,
    /// Services that have always shared a volume have a finding for that.
    FalseAlarm,
    /// The volumes that were promoted for one task are from different instants.
    Torn,
    /// A task wrote to its data after its successor had begun.
    Overlap,
    /// Clients were refused while a service's only task was not yet asked to stop.
    Refused,
    /// A request has failed although its container stayed reachable.
    Dropped,
    /// A client waits to read on a connection whose other end is gone.
    Deaf,
    /// A deployment that had succeeded is no longer in effect.
    Reverted,
    /// A command has succeeded without its effect, or has failed without a cause.
    ExitStatus,
    /// `swarm status` was healthy while a slot was silent.
    Overlooked,
    /// A command that the product has printed does not work.
    Advice,
    /// The stack does not run after the repair of all faults.
    Stuck,
}

impl Rule {
    pub(super) fn broken(self, text: impl fmt::Display) -> Violation {
        Violation {
            rule: self,
            text: format!("{text:#}"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) rule: Rule,
    text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "violation {:?}: {}", self.rule, self.text)
    }
}

impl std::error::Error for Violation {}
