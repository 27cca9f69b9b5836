//! `swarm volume adopt` and `swarm volume forget`, which change the volume that a slot returns to.

use std::time::Duration;

use swarm_proto::confirmation;
use swarm_proto::task_model::fills_slot;
use swarm_proto::v1::{
    AdoptVolumeRequest, AssessedService, ClusterVolume, ForgetVolumeRequest, ListVolumesRequest,
    PlanRestoreRequest, RestoreScope, VolumeRef, VolumeScope, WantedData,
};

use super::advice;
use super::inventory::{
    Inventory, named, node_reference, nodes, refers_to_node, slot_names, volumes,
};
use super::locations::wait_for_record;
use super::restore::{Restorer, agreed};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::judge::{self, Judge};
use crate::output;

/// How long `adopt` waits for a node to report a new volume.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for the tasks.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// Make tasks use a node's volume, standby or superseded copy instead of another volume; deletes no data
///
/// If the tasks would lose newer data, the command shows both copies and asks, or fails. With --from, it
/// only warns.
#[derive(clap::Args, Clone, Debug)]
pub struct Adopt {
    /// Node whose volume is replaced; required if tasks use several other volumes of that name
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Name or ID of the volume or copy
    volume: String,
    /// Node whose volume the tasks use from now on
    node: String,
}

/// Stop waiting for a volume, so that its tasks may start with an empty one; deletes no data
#[derive(clap::Args, Clone, Debug)]
pub struct Forget {
    /// Node of the volume; required if several nodes have a volume of that name
    #[arg(long)]
    node: Option<String>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Volume name or ID, or the path of a bound directory
    volume: String,
}

/// Binds the slots of the replaced volume to the adopted one, and waits until they run there.
pub async fn adopt(flags: Adopt, daemon: &Daemon) -> Result {
    let node = node_reference(daemon, Some(flags.node)).await?;
    let from = node_reference(daemon, flags.from).await?;
    let request = PlanRestoreRequest {
        scope: RestoreScope::Copy.into(),
        name: flags.volume.clone(),
        node: node.clone(),
        from: from.clone(),
        ..PlanRestoreRequest::default()
    };
    let restorer = Restorer::connect(daemon).await?;
    let mut step = restorer.plan(request.clone()).await?.pop();
    if step
        .as_ref()
        .and_then(|it| it.data.as_ref())
        .is_none_or(|it| !it.source().is_volume())
    {
        // The volume may be so new that its node has not reported it yet. If it does not exist, the
        // request below explains that.
        let is_meant = |one: &ClusterVolume| refers_to_node(&node, &one.node_id, &one.hostname);
        let recorded = wait_for_record(daemon, &flags.volume, is_meant);
        let _ = tokio::time::timeout(REPORT_TIMEOUT, recorded).await;
        step = restorer.plan(request.clone()).await?.pop();
    }
    let is_copy = |it: &WantedData| !it.source().is_volume() || it.source().name != it.name;
    let wanted = match step {
        Some(step) => Some(agreed(&restorer, request, step).await?),
        None => None,
    };
    let adopted = match wanted.filter(is_copy) {
        Some(copy) => {
            let id = restorer.run(copy, None).await?;
            let recorded = volumes(daemon, named(&id)).await?.pop();
            recorded.ok_or("the volume has been removed meanwhile")?
        }
        None => {
            let volume = Some(VolumeRef {
                r#ref: flags.volume,
                node,
            });
            let slots = Vec::new();
            let request = AdoptVolumeRequest {
                volume,
                from,
                slots,
            };
            let adopted = daemon.volume_control().adopt_volume(request).await;
            adopted?.into_inner()
        }
    };
    let (name, host) = (adopted.name(), &adopted.hostname);
    output::line(&match slot_names(&adopted.bindings).as_str() {
        "" => format!("Adopted volume {name} on {host}."),
        slots => format!("Adopted volume {name} on {host} for {slots}."),
    })?;
    let obstacles = obstacles(daemon, &adopted).await?;
    for warning in obstacles.iter().filter_map(|it| still_needed(&adopted, it)) {
        output::warn(&warning);
    }
    let services = affected(daemon, &adopted, &obstacles).await?;
    let judge = Judge::of_restart(daemon);
    judge
        .wait(&services, "the volume is adopted", START_TIMEOUT, false)
        .await
}

/// Returns the volumes that are elsewhere, missing or disputed. A slot that has one of them beside the
/// adopted volume needs a further `adopt`.
async fn obstacles(daemon: &Daemon, adopted: &ClusterVolume) -> Result<Vec<ClusterVolume>> {
    let mut obstacles = volumes(daemon, Default::default()).await?;
    obstacles.retain(|it| {
        it.scope() == VolumeScope::Local
            && (it.node_id != adopted.node_id
                || it.missing
                || it.bindings.iter().any(|it| it.disputed))
    });
    Ok(obstacles)
}

/// Warns about the replicas that have both volumes.
fn still_needed(adopted: &ClusterVolume, obstacle: &ClusterVolume) -> Option<String> {
    let mut shared = obstacle.bindings.clone();
    shared.retain(|it| it.slot > 0 && adopted.is_bound_to(&it.service_name, it.slot));
    if shared.is_empty() || obstacle.id == adopted.id {
        return None;
    }
    Some(format!(
        "WARNING: {} also uses {} on {}, and starts only when it has both on one node; `swarm status` has the next step",
        slot_names(&shared),
        obstacle.name(),
        obstacle.hostname
    ))
}

/// Returns the replicas that now start with the volume.
async fn affected(
    daemon: &Daemon,
    adopted: &ClusterVolume,
    obstacles: &[ClusterVolume],
) -> Result<Vec<AssessedService>> {
    let node = nodes(daemon)
        .await?
        .remove(&adopted.node_id)
        .unwrap_or_default();
    let mut tasks = daemon.tasks(Default::default()).await?;
    tasks.retain(|task| {
        let holds = |it: &ClusterVolume| task.is_held_by(it, &node);
        fills_slot(task)
            && task.slot > 0
            && task.run == 0
            && holds(adopted)
            && !obstacles.iter().any(holds)
    });
    let mut services = judge::slots(
        &tasks
            .iter()
            .map(|it| (it.service_id.clone(), it.slot))
            .collect(),
    );
    tasks.retain(|it| !it.node_id.is_empty() && it.node_id != adopted.node_id);
    for service in &mut services {
        service
            .replaced_task_ids
            .extend(tasks.iter().map(|it| it.id.clone()));
    }
    Ok(services)
}

/// A volume as the prompt of `forget` shows it.
#[derive(PartialEq)]
struct Shown {
    line: String,
    fingerprint: String,
}

/// Returns the volumes that `name` and `node` may mean. Fails if there is none.
async fn meant(daemon: &Daemon, name: &str, node: &str) -> Result<Vec<Shown>> {
    let request = ListVolumesRequest {
        node: node.to_owned(),
        ..named(name)
    };
    let inventory = Inventory::fetch(daemon, request).await?;
    if inventory.volumes.is_empty() {
        return Err(Failure::Missing(match node {
            "" => format!("volume {name} not found"),
            node => format!("volume {name} not found on node {node}"),
        }));
    }
    let show = |volume: &ClusterVolume| {
        let users = match slot_names(&volume.bindings).as_str() {
            "" => "no task".to_owned(),
            slots => slots.to_owned(),
        };
        Shown {
            line: format!("{} on {}, used by {users}", volume.name(), volume.hostname),
            fingerprint: confirmation::of_volume(volume, inventory.nodes.get(&volume.node_id)),
        }
    };
    Ok(inventory.volumes.iter().map(show).collect())
}

/// Releases the volume's slots, after confirmation.
pub async fn forget(flags: Forget, daemon: &Daemon) -> Result {
    let (name, node) = (&flags.volume, node_reference(daemon, flags.node).await?);
    let shown = if flags.force {
        Vec::new()
    } else {
        meant(daemon, name, &node).await?
    };
    // Without the right to list them, the request below fails too.
    let warnings = advice::before_forgetting(daemon, name, &node).await;
    for warning in warnings.unwrap_or_default() {
        output::warn(&format!("WARNING: {warning}"));
    }
    let confirmed: Vec<String> = shown.iter().map(|it| it.fingerprint.clone()).collect();
    if !flags.force {
        let warning = format!(
            "WARNING! The tasks that use volume {name} will no longer return to it, and may start with an empty volume."
        );
        let lines: Vec<&str> = shown.iter().map(|it| it.line.as_str()).collect();
        if !output::confirmed_list(&warning, &lines)? {
            return Err(format!("volume {name} was not forgotten; confirm, or use --force").into());
        }
        // A manager below `Gate::ConfirmedPlans` ignores `confirmed`.
        if meant(daemon, name, &node).await? != shown {
            return Err(confirmation::outdated_message(&format!("volume {name}")).into());
        }
    }
    let request = ForgetVolumeRequest {
        volume: Some(VolumeRef {
            r#ref: name.clone(),
            node,
        }),
        confirmed,
    };
    let forgotten = daemon.volume_control().forget_volume(request).await;
    let released = forgotten?.into_inner().released;
    output::line(&match slot_names(&released).as_str() {
        "" => format!("Forgot volume {name}, which no task used."),
        slots => format!("Forgot volume {name}: {slots} may start with an empty volume."),
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{VolumeBinding, VolumeDetails};

    use super::*;

    fn volume(name: &str, host: &str, slot: u64) -> ClusterVolume {
        ClusterVolume {
            id: format!("{name}-{host}"),
            hostname: host.to_owned(),
            details: Some(VolumeDetails {
                name: name.to_owned(),
                ..VolumeDetails::default()
            }),
            bindings: vec![VolumeBinding {
                service_name: "db".to_owned(),
                slot,
                ..VolumeBinding::default()
            }],
            ..ClusterVolume::default()
        }
    }

    #[test]
    fn adopting_one_of_two_volumes_names_the_other() {
        let adopted = volume("data", "h3", 1);
        let warning = still_needed(&adopted, &volume("wal", "h2", 1)).unwrap();
        assert!(warning.contains("db.1 also uses wal on h2"), "{warning}");
        assert_eq!(still_needed(&adopted, &volume("data", "h2", 2)), None);
        assert_eq!(still_needed(&adopted, &adopted), None);
    }
}
