//! Lets the [members](crate::orchestrator::members) of a group take turns, so that planned disruption
//! counts the unplanned.

use swarm_proto::v1::Task;

use super::Pass;
use crate::orchestrator::members::{self, Absence, Member, QUORUM_MIN};
use crate::orchestrator::view::{is_serving, on_departing_node, on_lost_node};
use crate::orchestrator::{budget, dirty};

impl Pass<'_> {
    /// Whether `task` may stop before its successor serves. If so, it counts as stopped for the rest
    /// of the pass. Otherwise the pass notes which member it waits for.
    pub(super) fn take_turn(&mut self, task: &Task) -> bool {
        let state = self.state;
        if !is_serving(task) || on_lost_node(state, task) || on_departing_node(state, task) {
            return true;
        }
        let group = members::group(state, self.service);
        let mut absent = self.absent_members(&group, |it| it.id == task.id);
        let config = self.service.rollout_config();
        if group.is_empty() || budget::remaining(&config, absent.len() + self.stopped_members) > 0 {
            self.stopped_members += 1;
            self.decision.takes_turn |= group.iter().any(|it| it.service.id != task.service_id);
            return true;
        }
        self.awaited_member = absent.pop();
        false
    }

    /// Returns the members of `group` that count against the parallelism, with the lasting absences
    /// last. Leaves out those with a task that `is_exempt`.
    pub(crate) fn absent_members(
        &mut self,
        group: &[Member<'_>],
        is_exempt: impl Fn(&Task) -> bool,
    ) -> Vec<Absence> {
        let (state, mut absent) = (self.state, Vec::new());
        for member in group {
            let monitor = dirty::monitor(member.service);
            if member.tasks.iter().any(|task| is_exempt(task))
                || member
                    .serving(state)
                    .any(|task| self.has_survived(task, monitor) && self.has_settled(task))
            {
                continue;
            }
            let absence = member.absence(state);
            // Two members have no majority to keep. As separate services, they still take turns.
            let is_sibling = member.service.id != self.service.id;
            if group.len() >= QUORUM_MIN || (is_sibling && !absence.is_lasting()) {
                self.decision
                    .waits_for
                    .push(member.service.name().to_owned());
                absent.push(absence);
            }
        }
        absent.sort_by_key(Absence::is_lasting);
        absent
    }
}
