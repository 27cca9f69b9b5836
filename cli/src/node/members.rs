//! Tracks the departures that wait for another member of their service, or of its siblings.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use swarm_proto::rollout::OBSTACLE_MAX;
use swarm_proto::task_model::is_serving;
use swarm_proto::v1::{ServiceAssessment, Task, TaskState};

/// The services that lack a member, by ID.
#[derive(Default)]
pub(super) struct Absences(BTreeMap<String, Absence>);

struct Absence {
    text: String,
    /// When the service has lacked a member for too long.
    deadline: Instant,
}

/// Why a task keeps running.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Wait {
    pub(super) text: String,
    /// The time until the command gives up; zero if it does so now.
    pub(super) left: Duration,
}

impl Absences {
    /// Replaces what is known with the managers' latest answer.
    pub(super) fn update(&mut self, services: &[ServiceAssessment], now: Instant) {
        let lacking = services.iter().filter(|it| !it.absent_member.is_empty());
        let absences = lacking.map(|service| {
            let known = self.0.get(&service.id);
            let absence = Absence {
                text: service.absent_member.clone(),
                deadline: known.map_or(now + OBSTACLE_MAX, |it| it.deadline),
            };
            (service.id.clone(), absence)
        });
        self.0 = absences.collect();
    }

    /// Returns the wait of `old`, if its successor `new` may not start before the member serves.
    pub(super) fn wait_of(&self, old: &Task, new: Option<&Task>, now: Instant) -> Option<Wait> {
        let absence = self.0.get(&old.service_id)?;
        let is_held = new.is_none_or(|new| new.desired_state() < TaskState::Running);
        (is_serving(old) && is_held).then(|| Wait {
            text: format!(
                "keeps running while {}, and moves once that member serves",
                absence.text
            ),
            left: absence.deadline.saturating_duration_since(now),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::tests::task;

    #[test]
    fn a_departure_waits_for_a_member_until_a_deadline_that_its_return_resets() {
        let mut old = task("old", 1, 1, TaskState::Running, "");
        old.status.get_or_insert_default().healthy = true;
        let (mut absences, began) = (Absences::default(), Instant::now());
        for (seconds, member, left) in [
            (0, "db.3 is on a node that is down", Some(30)),
            (20, "db.3 is failing", Some(10)),
            (40, "db.3 is failing", Some(0)),
            (41, "", None),
            (42, "db.3 is failing", Some(30)),
        ] {
            let service = ServiceAssessment {
                id: old.service_id.clone(),
                absent_member: member.to_owned(),
                ..ServiceAssessment::default()
            };
            let now = began + Duration::from_secs(seconds);
            absences.update(&[service], now);
            let wait = absences.wait_of(&old, None, now);
            assert_eq!(wait.map(|it| it.left.as_secs()), left);
            assert_eq!(absences.wait_of(&old, Some(&old), now), None);
        }
    }
}
