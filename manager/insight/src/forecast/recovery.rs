//! What would bring the managers and the volumes back after a simulated loss. Pure.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use swarm_manager::dry_run::DryRun;
use swarm_manager::orchestrator::view::is_lost;
use swarm_manager::volumes::inventory;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    BackupRecord, Cause, ClusterVolume, CopyState, Node, PlanRestoreRequest, RestoreScope,
    RestoreStepKind, StandbyAge,
};
use swarm_store::State;

use super::{Outcome, SPAN, Slots, instant_agent, slots};
use crate::report::standbys;

/// Adds what `swarm node restore` could do for each waiting replica, and what must come before it.
pub(super) fn add(outcome: &mut Outcome, now: Duration) -> Result<(), String> {
    let state = outcome.dry_run.state();
    if let Some(quorum) = &mut outcome.quorum {
        *quorum = format!("{quorum}. {}", of_managers(state));
    }
    let restored = LazyCell::new(|| with_volumes_restored(&outcome.dry_run));
    let mut promised = Promised::default();
    for service in state.services() {
        let replicas = outcome.slots.get_mut(&service.id).into_iter().flatten();
        for (key, slot) in replicas.filter(|(key, slot)| key.0 != 0 && !slot.runs) {
            let bound = state.volumes_of_service(service.name()).map(|it| &**it);
            let lost = bound.filter(|it| it.is_bound_to(service.name(), key.0));
            let lost = Vec::from_iter(lost.filter(|it| needs_restore(state, it)));
            if lost.is_empty() {
                continue;
            }
            slot.standbys = Vec::from_iter(lost.iter().filter_map(|it| promoted(state, it, now)));
            let later = restored.as_ref().map_err(String::clone)?.get(&service.id);
            // A restore replaces a task that stays on its lost node.
            let obstacle = later
                .and_then(|it| it.get(key))
                .filter(|it| !it.runs && it.cause != Cause::NotReplaced);
            let is_pinned = slot.standbys.iter().any(|it| !it.pinned_service.is_empty());
            if let Some(obstacle) = obstacle.filter(|_| !is_pinned) {
                slot.standbys.clear();
                if obstacle.waits != slot.waits {
                    slot.waits = format!(
                        "a restore of its volumes would not be enough: {}",
                        obstacle.waits
                    );
                }
            }
            if let Err(conflict) = promised.add(&slot.standbys) {
                slot.standbys.clear();
                slot.waits = conflict.to_string();
            }
            for volume in lost {
                if let Some(fate) = volume.last_backup.as_ref().and_then(|it| fate(state, it)) {
                    slot.waits = format!(
                        "{}; the last backup of {} {fate}",
                        slot.waits,
                        volume.name()
                    );
                }
            }
        }
    }
    Ok(())
}

/// The promotions that a forecast has promised: by node and volume name, the host that has lost the volume.
#[derive(Default)]
struct Promised(BTreeMap<(String, String), String>);

impl Promised {
    /// Adds the standbys of one replica. Fails if another replica's need their names.
    fn add(&mut self, standbys: &[StandbyAge]) -> Result<(), Box<NameTaken>> {
        let key = |it: &StandbyAge| (it.standby_node.clone(), it.volume.clone());
        for standby in standbys {
            if let Some(other) = self.0.get(&key(standby)).filter(|it| **it != standby.node) {
                return Err(Box::new(NameTaken {
                    standby: standby.clone(),
                    other: other.clone(),
                }));
            }
        }
        let added = standbys.iter().map(|it| (key(it), it.node.clone()));
        self.0.extend(added);
        Ok(())
    }
}

/// A standby whose node would get the volume of that name that the host `other` has lost.
struct NameTaken {
    standby: StandbyAge,
    other: String,
}

impl fmt::Display for NameTaken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, host) = (&self.standby.volume, &self.standby.standby_node);
        write!(
            f,
            "its standby of {name} is on {host}, like that of the volume of {}, and a node has only one volume of a name: it would need another node",
            self.other
        )
    }
}

/// Says how a cluster without a quorum gets one again.
fn of_managers(state: &State) -> String {
    let left = Vec::from_iter(state.nodes().filter(|it| !is_lost(it)));
    let managers = left.iter().filter(|it| it.manager_status.is_some());
    if let Some(host) = managers.map(|it| it.hostname()).min() {
        return format!("The first step would be `ssh root@{host} swarm recover`");
    }
    let backup = state.cluster().and_then(|it| it.last_backup.as_ref());
    let ways = match (backup, &left[..]) {
        (None, []) => return "The state has no backup, so it would be lost".to_owned(),
        (None, _) => "`swarm recover --from-agents`, because the state has no backup",
        (Some(_), []) => "`swarm restore LOCATION`",
        (Some(_), _) => "`swarm restore LOCATION`, or else `swarm recover --from-agents`",
    };
    let fate = backup.and_then(|it| fate(state, it));
    let fate = fate.map(|it| format!("; the last backup of the state {it}"));
    format!("The first step would be {ways}{}", fate.unwrap_or_default())
}

/// Describes a backup that was written into a directory of a lost host. Only admins may see its path.
fn fate(state: &State, backup: &BackupRecord) -> Option<String> {
    let (host, _) = backup.location.split_once(":/")?;
    let named: Vec<&Node> = state
        .nodes()
        .map(|it| &**it)
        .filter(|it| it.hostname() == host)
        .collect();
    (!named.is_empty() && named.into_iter().all(is_lost)).then(|| {
        format!("was written on {host}, and would be lost too unless its directory is shared")
    })
}

/// No restore brings back a bound directory.
fn needs_restore(state: &State, volume: &ClusterVolume) -> bool {
    !volume.is_directory()
        && (volume.missing || state.node(&volume.node_id).is_none_or(|it| is_lost(it)))
}

/// Returns the standby that `swarm node restore` would promote for the volume without a question.
fn promoted(state: &State, lost: &ClusterVolume, now: Duration) -> Option<StandbyAge> {
    lost.standby_copies.first()?;
    let inventory = inventory::named(state, lost.name());
    let namesakes = inventory.named(lost.name()).iter();
    let request = PlanRestoreRequest {
        scope: RestoreScope::Node.into(),
        node: lost.node_id.clone(),
        backups: namesakes.filter_map(swarm_restore::last_backup).collect(),
        ..PlanRestoreRequest::default()
    };
    let steps = swarm_restore::plan(&inventory, &request, now).into_iter();
    let changes = steps.filter(|it| it.kind() == RestoreStepKind::Change);
    let mut wanted = changes.filter_map(|it| it.data);
    let source = wanted.find(|it| it.instead_of == lost.id)?.source;
    let copy = source.filter(|it| it.state() == CopyState::Standby)?;
    let age = now.saturating_sub(since_epoch(&copy.time?));
    Some(standbys::describe(
        state,
        lost,
        (&copy.node_id, &copy.hostname),
        age,
    ))
}

/// Returns where the replicas would run if their lost volumes could be on any node.
fn with_volumes_restored(dry_run: &DryRun) -> Result<Slots, String> {
    let (state, mut later) = (dry_run.state(), dry_run.fork());
    for lost in state.volumes_after("") {
        if needs_restore(state, lost) {
            later.write([lost.removal()])?;
        }
    }
    later.settle_for(SPAN, &instant_agent)?;
    Ok(slots(later.state()))
}

#[cfg(test)]
mod tests {
    use swarm_proto::level::LEVEL;
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::{
        ForecastResponse, ManagerStatus, NodeAvailability, ReplicatedMode, Service, ServiceMode,
        StandbyCopy, StoreAction, SupersededCopy, TaskForecast, service_mode,
    };
    use swarm_store::testing::{create, node, transaction, update};

    use super::*;
    use crate::forecast::{Change, forecast};
    use crate::testing::{NOW, state_with, volume};

    fn apply(state: &State, action: StoreAction) -> State {
        let applied = state.apply(state.index() + 1, &transaction([action]));
        applied.unwrap().state
    }

    /// Builds the nodes h1 to h3, and a volume on h1 with a standby on h2.
    fn with_standby(change: impl FnOnce(&mut ClusterVolume)) -> State {
        let mut data = volume("h1");
        data.standby_copies.push(StandbyCopy {
            node_id: "h2".to_owned(),
            hostname: "h2".to_owned(),
            serial: 3,
            time: Some(timestamp(NOW - Duration::from_secs(40))),
            ..StandbyCopy::default()
        });
        change(&mut data);
        let mut third = node("h3", "192.168.2.3");
        third.description.get_or_insert_default().feature_level = LEVEL;
        third.volumes_recorded = true;
        apply(&state_with([data]), create(third))
    }

    fn change_nodes(mut state: State, hosts: &[&str], change: impl Fn(&mut Node)) -> State {
        for host in hosts {
            let mut node = Node::clone(state.node(host).unwrap());
            change(&mut node);
            state = apply(&state, update(node));
        }
        state
    }

    fn lose(state: &State, hosts: &[&str]) -> ForecastResponse {
        let down = Vec::from_iter(hosts.iter().map(|it| Change::Down((*it).to_owned())));
        forecast(state, NOW, &down).unwrap()
    }

    fn db(state: &State, hosts: &[&str]) -> TaskForecast {
        lose(state, hosts).services[0].tasks[0].clone()
    }

    #[test]
    fn a_standby_is_promised_only_if_a_restore_would_promote_it() {
        let state = with_standby(|_| {});
        let [standby] = &db(&state, &["h1"]).standbys[..] else {
            panic!("{:?}", db(&state, &["h1"]))
        };
        assert_eq!((&*standby.standby_node, standby.age_seconds), ("h2", 40));
        let both = db(&state, &["h1", "h2"]);
        assert!(both.standbys.is_empty(), "{both:?}");
        assert!(both.waits.contains("start h2"), "{both:?}");

        let mut other = volume("h2");
        other.bindings[0].service_name = "other".to_owned();
        assert_eq!(db(&apply(&state, create(other)), &["h1"]).standbys, []);

        let moved = with_standby(|data| {
            data.generation = 1;
            data.superseded.push(SupersededCopy {
                node_id: "h3".to_owned(),
                hostname: "h3".to_owned(),
                serial: Some(4),
                ..SupersededCopy::default()
            });
        });
        for hosts in [&["h1"][..], &["h1", "h3"]] {
            assert_eq!(db(&moved, hosts).standbys, [], "{hosts:?}");
        }
    }

    #[test]
    fn one_node_is_promised_only_one_volume_of_a_name() {
        let state = with_standby(|_| {});
        let first = state.volumes_after("").next().unwrap();
        let mut second = ClusterVolume {
            standby_copies: first.standby_copies.clone(),
            ..volume("h3")
        };
        second.bindings[0].slot = 2;
        let mut service = Service::clone(state.service_by_name("db").unwrap());
        let mode = service_mode::Mode::Replicated(ReplicatedMode {
            replicas: Some(2),
            ..ReplicatedMode::default()
        });
        service.spec.as_mut().unwrap().mode = Some(ServiceMode { mode: Some(mode) });
        let state = apply(&apply(&state, create(second)), update(service));
        let tasks = lose(&state, &["h1", "h3"]).services.remove(0).tasks;
        let promised = Vec::from_iter(tasks.iter().map(|it| it.standbys.len()));
        assert_eq!(promised, [1, 0], "{tasks:?}");
        assert!(tasks[1].waits.contains("another node"), "{tasks:?}");
    }

    #[test]
    fn a_standby_is_no_promise_if_no_node_could_run_the_task() {
        let state = change_nodes(with_standby(|_| {}), &["h2", "h3"], |node| {
            node.spec
                .get_or_insert_default()
                .set_availability(NodeAvailability::Pause);
        });
        let task = db(&state, &["h1"]);
        assert!(task.standbys.is_empty(), "{task:?}");
        assert!(task.waits.contains("would not be enough"), "{task:?}");
    }

    #[test]
    fn the_recovery_of_the_managers_comes_first() {
        let managed = |hosts: &[&str]| {
            hosts.iter().fold(with_standby(|_| {}), |state, host| {
                let mut manager = node(host, "192.168.2.9");
                manager.manager_status = Some(ManagerStatus::default());
                manager.description.get_or_insert_default().feature_level = LEVEL;
                apply(&state, create(manager))
            })
        };
        let quorum = lose(&managed(&["m1", "m2"]), &["m1"]).quorum;
        assert!(quorum.ends_with("`ssh root@m2 swarm recover`"), "{quorum}");
        let sole = managed(&["m1"]);
        let quorum = lose(&sole, &["m1"]).quorum;
        assert!(
            quorum.contains("--from-agents") && !quorum.contains("swarm restore"),
            "{quorum}"
        );
        assert_eq!(db(&sole, &["m1", "h1"]).standbys.len(), 1);

        let mut cluster = swarm_proto::v1::Cluster::clone(sole.cluster().unwrap());
        cluster.last_backup.get_or_insert_default().location = "m1:/b/state".to_owned();
        let quorum = lose(&apply(&sole, update(cluster)), &["m1"]).quorum;
        assert!(quorum.contains("`swarm restore LOCATION`"), "{quorum}");
        assert!(quorum.contains("was written on m1"), "{quorum}");
    }

    #[test]
    fn a_backup_on_a_lost_host_is_no_promise() {
        let state = with_standby(|data| {
            data.standby_copies.clear();
            data.last_backup.get_or_insert_default().location = "h3:/b/file".to_owned();
        });
        assert!(!db(&state, &["h1"]).waits.contains("lost too"));
        let waits = db(&state, &["h1", "h3"]).waits;
        assert!(waits.contains("data was written on h3"), "{waits}");
        assert!(!waits.contains("/b/"), "{waits}");
    }
}
