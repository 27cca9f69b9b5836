//! The phases of a task in a replacement, and the transitions between them.
//!
//! A task on a down node is *stranded*: it stays desired, so that it runs on if its node returns. Its
//! slot gets a *stand-in* on another node. If the two may run side by side, the original is *covered*
//! until the stand-in has proven itself. Otherwise it is given up when the stand-in gets a node.

use super::wanted::is_wanted;
use crate::v1::{Relief, Task, TaskState};

/// Where a task stands in the replacement of its slot's tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// It holds its slot, or is the successor in an update or a move.
    Regular,
    /// It may run beside a stranded task, which stays until this one has proven itself.
    StandIn,
    /// It has no node yet. Its assignment shuts a stranded task down.
    ExclusiveStandIn,
    /// Its node is down, and no stand-in has a node.
    Stranded,
    /// It is stranded, and its clients have been sent to the other replicas.
    Abandoned,
    /// Its node is down, and a [`Self::StandIn`] has a node.
    Covered,
    /// It has been told to stop while it was covered.
    Relieved,
    /// It has been told to stop while it was stranded, but not covered.
    GivenUp,
    /// It has been told to stop outside an outage.
    Retired,
}

/// Each phase, with the phases that may follow it. A new task is regular or a stand-in.
pub const TRANSITIONS: [(Phase, &[Phase]); 9] = {
    use Phase::{
        Abandoned, Covered, ExclusiveStandIn, GivenUp, Regular, Relieved, Retired, StandIn,
        Stranded,
    };
    [
        (Regular, &[StandIn, Stranded, Covered, Retired]),
        (StandIn, &[Regular, Stranded, Covered, Retired]),
        (ExclusiveStandIn, &[Regular, Retired]),
        (Stranded, &[Regular, Abandoned, Covered, GivenUp]),
        (Abandoned, &[Regular, Covered, GivenUp]),
        (Covered, &[Regular, Relieved, GivenUp]),
        (Relieved, &[]),
        (GivenUp, &[]),
        (Retired, &[]),
    ]
};

/// Whether one write may take a task from the phase `from` to the phase `to`.
#[must_use]
pub fn may_follow(from: Phase, to: Phase) -> bool {
    from == to
        || TRANSITIONS
            .iter()
            .any(|(phase, next)| *phase == from && next.contains(&to))
}

impl Phase {
    /// Whether the task's node is down, or was when the task was told to stop.
    #[must_use]
    pub fn is_stranded(self) -> bool {
        !matches!(
            self,
            Self::Regular | Self::StandIn | Self::ExclusiveStandIn | Self::Retired
        )
    }

    /// Whether the task keeps its traffic beside a stand-in.
    #[must_use]
    pub fn is_covered(self) -> bool {
        self == Self::Covered
    }
}

impl Task {
    /// Returns where the task stands in a replacement.
    #[must_use]
    pub fn phase(&self) -> Phase {
        if !is_wanted(self) {
            return match self.relief() {
                Relief::Complete => Phase::Relieved,
                Relief::Unspecified if !self.stranded => Phase::Retired,
                _ => Phase::GivenUp,
            };
        }
        match self.relief() {
            Relief::Pending => Phase::Covered,
            Relief::ByPeers => Phase::Abandoned,
            _ if self.stranded => Phase::Stranded,
            _ if self.defers => Phase::StandIn,
            _ if self.node_id.is_empty() && !self.stands_in_for.is_empty() => {
                Phase::ExclusiveStandIn
            }
            _ => Phase::Regular,
        }
    }

    /// Returns the ID of the stranded task that this one stands in for, or has stood in for.
    #[must_use]
    pub fn original_id(&self) -> Option<&str> {
        Some(self.stands_in_for.as_str()).filter(|id| !id.is_empty())
    }

    /// Whether the clients of this stranded task have somewhere else to go.
    #[must_use]
    pub fn has_relief(&self) -> bool {
        self.relief() != Relief::Unspecified
    }

    /// Makes the task the stand-in of `original`. Unless `may_overlap`, it is an exclusive one.
    pub fn stand_in_for(&mut self, original: &Task, may_overlap: bool) {
        self.stands_in_for.clone_from(&original.id);
        self.defers = may_overlap;
    }

    /// Makes a wanted task [`Phase::Regular`].
    pub fn make_regular(&mut self) {
        (self.stranded, self.defers) = (false, false);
        self.set_relief(Relief::Unspecified);
    }

    /// Makes the task [`Phase::Stranded`], unless it is in a later phase of an outage.
    pub fn strand(&mut self) {
        (self.stranded, self.defers) = (true, false);
    }

    /// Makes a stranded task [`Phase::Abandoned`].
    pub fn abandon(&mut self) {
        self.set_relief(Relief::ByPeers);
    }

    /// Makes a stranded task [`Phase::Covered`].
    pub fn cover(&mut self) {
        self.set_relief(Relief::Pending);
    }

    /// Sets the desired state. A covered task that is told to stop becomes [`Phase::Relieved`].
    pub fn desire(&mut self, state: TaskState) {
        if state > TaskState::Running && self.relief() == Relief::Pending {
            self.set_relief(Relief::Complete);
        }
        self.set_desired_state(state);
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    fn running() -> Task {
        Task {
            id: "old".to_owned(),
            node_id: "n".to_owned(),
            desired_state: TaskState::Running.into(),
            ..Task::default()
        }
    }

    /// Applies each step, and returns the phases that the task goes through.
    fn phases(mut task: Task, steps: &[fn(&mut Task)]) -> Vec<Phase> {
        let mut phases = vec![task.phase()];
        for step in steps {
            step(&mut task);
            phases.push(task.phase());
        }
        assert!(phases.windows(2).all(|it| may_follow(it[0], it[1])));
        phases
    }

    #[test]
    fn each_write_leads_to_its_phase() {
        use Phase::*;
        let stop = |task: &mut Task| task.desire(TaskState::Shutdown);
        assert_eq!(phases(running(), &[stop]), [Regular, Retired]);
        assert_eq!(
            phases(running(), &[Task::strand, Task::abandon, Task::cover, stop]),
            [Regular, Stranded, Abandoned, Covered, Relieved]
        );
        assert_eq!(
            phases(
                running(),
                &[Task::strand, Task::make_regular, Task::strand, stop]
            ),
            [Regular, Stranded, Regular, Stranded, GivenUp]
        );
        for (may_overlap, first) in [(true, StandIn), (false, ExclusiveStandIn)] {
            let mut stand_in = Task::default();
            stand_in.stand_in_for(&running(), may_overlap);
            assert_eq!(phases(stand_in, &[stop]), [first, Retired]);
        }
    }

    #[test]
    fn the_manual_draws_the_table() {
        let mut drawing = String::from("stateDiagram-v2\n");
        for (from, next) in TRANSITIONS {
            for to in next {
                writeln!(drawing, "    {from:?} --> {to:?}").unwrap();
            }
        }
        let page = include_str!("../../../docs/internals/tasks.md");
        assert!(page.contains(&format!("{drawing}```")), "{drawing}");
    }
}
