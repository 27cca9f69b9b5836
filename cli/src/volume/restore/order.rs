//! Starts the replicas of a restored service in an order that is safe for a replicated store.
//!
//! Their backups are from different times. If the older members of etcd or ZooKeeper form a quorum,
//! they overwrite entries that a newer one has committed, and the members diverge. The newest majority
//! can elect only a member that has every committed entry, so the others wait until it runs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::v1::{ListTasksRequest, ObjectKind, TaskState, WantedData};

use crate::daemon::Daemon;
use crate::judge::{Judge, whole};
use crate::retry;

/// How long to wait. The first replicas may need the others, or another service, to become healthy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The number of a slot, and its host if it belongs to a global service.
type Replica<'a> = (u64, Option<&'a str>);

/// The replicas of each service that a restore covers, newest backup first.
pub(super) struct Order<'a>(BTreeMap<&'a str, Vec<Replica<'a>>>);

impl<'a> Order<'a> {
    pub(super) fn of(all: impl Iterator<Item = &'a WantedData>) -> Self {
        let mut all = Vec::from_iter(all);
        // The index orders the backups of one second.
        all.sort_by_key(|it| {
            let backup = it.source();
            let as_of = backup.claim.and_then(|it| it.as_of);
            Reverse((
                backup.time.map(|at| at.seconds),
                as_of.map(|point| point.index),
            ))
        });
        let mut services = BTreeMap::<_, Vec<_>>::new();
        for (service, replica) in all.into_iter().flat_map(replicas) {
            let known = services.entry(service).or_default();
            if !known.contains(&replica) {
                known.push(replica);
            }
        }
        Self(services)
    }

    /// Whether the volume belongs to a replica outside the newest majority.
    pub(super) fn is_late(&self, wanted: &WantedData) -> bool {
        replicas(wanted).any(|(service, replica)| {
            self.0
                .get(service)
                .is_some_and(|all| all[majority(all)..].contains(&replica))
        })
    }

    /// Waits a limited time until each majority runs, unless its service has no tasks to start.
    pub(super) async fn wait_for_majorities(&self, daemon: &Daemon) {
        let pending = async || {
            let mut pending = Vec::new();
            for (service, all) in self.0.iter().filter(|(_, all)| majority(all) < all.len()) {
                let request = ListTasksRequest {
                    services: vec![(*service).to_owned()],
                    desired_states: vec![TaskState::Ready.into(), TaskState::Running.into()],
                    ..ListTasksRequest::default()
                };
                // The service may not exist yet.
                let tasks = daemon.tasks(request).await.unwrap_or_default();
                let assessed = Judge::of_restart(daemon)
                    .ask(&[whole(service)])
                    .await?
                    .services;
                if tasks.len() >= all.len()
                    && assessed
                        .iter()
                        .any(|it| it.ready_slots < majority(all) as u64)
                {
                    pending.push(format!(
                        "Waiting for the replicas of {service} that have the newest data."
                    ));
                }
            }
            Ok(pending)
        };
        let follow = async || daemon.follow(&[ObjectKind::Task], false, &pending).await;
        let _ = tokio::time::timeout(TIMEOUT, retry::across_failover(follow)).await;
    }
}

fn majority(all: &[Replica<'_>]) -> usize {
    all.len() / 2 + 1
}

fn replicas(wanted: &WantedData) -> impl Iterator<Item = (&str, Replica<'_>)> {
    let host = |slot| (slot == 0).then_some(wanted.host.as_str());
    wanted
        .slots
        .iter()
        .map(move |it| (&*it.service_name, (it.slot, host(it.slot))))
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ClaimedSlot, DataCopy};

    use super::*;

    /// Returns the late ones of slots 1, 2, …, whose backups are from these seconds.
    fn late(seconds: &[i64]) -> Vec<u64> {
        let all = Vec::from_iter(seconds.iter().zip(1..).map(|(&seconds, slot)| {
            let service_name = "etcd".to_owned();
            WantedData {
                source: Some(DataCopy {
                    time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
                    ..DataCopy::default()
                }),
                slots: vec![ClaimedSlot { service_name, slot }],
                ..WantedData::default()
            }
        }));
        let order = Order::of(all.iter());
        let late = all.iter().filter(|it| order.is_late(it));
        late.map(|it| it.slots[0].slot).collect()
    }

    #[test]
    fn the_oldest_minority_is_late() {
        assert!(late(&[1]).is_empty() && late(&[1, 2]).is_empty());
        assert_eq!(late(&[2, 1, 3]), [2]);
        assert_eq!(late(&[5, 1, 3, 4, 2]), [2, 5]);
    }
}
