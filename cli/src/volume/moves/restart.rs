//! Finds the slots that moves stop, for the judge.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::task_model::fills_slot;
use swarm_proto::v1::{RunVerdict, VolumeBinding, VolumeMove};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::judge::{self, Judge, Slots};
use crate::retry;
use crate::volume::inventory;

/// How long a move waits for its turn before a failing replica ends the command.
pub(super) const GRACE: Duration = Duration::from_secs(60);

/// Returns the slots that start again after these moves. One that had ended for good does not.
pub(super) async fn awaited(daemon: &Daemon, moved: &[VolumeMove]) -> Result<Slots> {
    let bound = retry::across_failover(async || slots_of(daemon, moved).await).await?;
    let mut tasks = retry::across_failover(async || daemon.tasks(Default::default()).await).await?;
    tasks.retain(|task| {
        (fills_slot(task) || moved.iter().any(|it| it.target == task.node_id))
            && bound
                .iter()
                .any(|it| (&*it.service_name, it.slot) == (task.service_name(), task.slot))
    });
    Ok(tasks
        .iter()
        .map(|it| (it.service_name().to_owned(), it.slot))
        .collect())
}

/// Fails if a service for which these moves wait has a failing replica, or lacks a member.
pub(super) async fn check_awaited(daemon: &Daemon, waiting: &[VolumeMove]) -> Result {
    let slots = retry::across_failover(async || slots_of(daemon, waiting).await).await?;
    let services = BTreeSet::from_iter(slots.iter().map(|it| &*it.service_name));
    let services = Vec::from_iter(services.into_iter().map(judge::whole));
    let response = Judge::of_restart(daemon).with_past().ask(&services).await?;
    let absent = response
        .services
        .iter()
        .find(|it| !it.absent_member.is_empty());
    let cause = match absent {
        _ if response.verdict() == RunVerdict::Fails => &response.failure,
        Some(service) => &service.absent_member,
        None => return Ok(()),
    };
    let names = Vec::from_iter(waiting.iter().map(VolumeMove::names)).join(", ");
    Err(Failure::Lines(vec![
        format!("the move of {names} is paused, because other replicas are failing:"),
        format!("  {cause}"),
        "It resumes once they are healthy. To cancel it, run `swarm volume move --cancel NAME`."
            .to_owned(),
    ]))
}

/// Fetches the slots of the moves' volumes, except for those of jobs.
async fn slots_of(daemon: &Daemon, moved: &[VolumeMove]) -> Result<Vec<VolumeBinding>> {
    let mut slots = Vec::new();
    for volume in moved.iter().flat_map(|it| &it.volumes) {
        let records = inventory::volumes(daemon, inventory::named(&volume.id)).await?;
        slots.extend(records.into_iter().flat_map(|record| record.bindings));
    }
    let services = daemon.services(Default::default()).await?;
    slots.retain(|slot| {
        services
            .iter()
            .any(|it| it.name() == slot.service_name && !it.is_job())
    });
    Ok(slots)
}
