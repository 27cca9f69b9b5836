//! Builds cluster states with volumes for tests.

use std::time::Duration;

use swarm_manager::dry_run::{DryRun, healthy_agent};
use swarm_proto::level::LEVEL;
use swarm_proto::v1::{
    ClusterVolume, Mount, MountType, NodeAvailability, VolumeBinding, VolumeDetails,
};
use swarm_store::State;
use swarm_store::testing::{cluster, create, node, service, transaction, update};

/// The time of all simulated states.
pub(crate) const NOW: Duration = Duration::from_secs(1_000_000);

/// Builds a local volume "data" on `host`, to which db.1 returns.
pub(crate) fn volume(host: &str) -> ClusterVolume {
    ClusterVolume {
        id: format!("data-{host}"),
        node_id: host.to_owned(),
        hostname: host.to_owned(),
        details: Some(VolumeDetails {
            name: "data".to_owned(),
            ..VolumeDetails::default()
        }),
        bindings: vec![VolumeBinding {
            service_name: "db".to_owned(),
            slot: 1,
            service_id: "db".to_owned(),
            ..VolumeBinding::default()
        }],
        last_backup: Some(swarm_proto::v1::BackupRecord::default()),
        ..ClusterVolume::default()
    }
}

/// Builds the settled state of the nodes h1 and h2, these volumes, and a service "db" with one
/// replica that mounts "data".
pub(crate) fn state_with(volumes: impl IntoIterator<Item = ClusterVolume>) -> State {
    let nodes = ["h1", "h2"].map(|id| {
        let mut node = node(id, "192.168.2.1");
        node.description.get_or_insert_default().feature_level = LEVEL;
        node.volumes_recorded = true;
        create(node)
    });
    let mut db = service("db", "db", &[]);
    let task = db.spec.get_or_insert_default().task.get_or_insert_default();
    task.container.get_or_insert_default().mounts.push(Mount {
        r#type: MountType::Volume.into(),
        source: "data".to_owned(),
        target: "/data".to_owned(),
        ..Mount::default()
    });
    let made = [create(cluster("c")), create(db)].into_iter().chain(nodes);
    let made = transaction(made.chain(volumes.into_iter().map(create)));
    settled(State::default().apply(1, &made).unwrap().state)
}

/// Starts a rolling drain of `host`, and returns the settled state.
pub(crate) fn drained(state: &State, host: &str) -> State {
    let mut node = state.node(host).unwrap().as_ref().clone();
    let spec = node.spec.get_or_insert_default();
    spec.set_availability(NodeAvailability::Drain);
    spec.rolling_drain = true;
    let applied = state.apply(state.index() + 1, &transaction([update(node)]));
    settled(applied.unwrap().state)
}

/// Runs the managers' loops until nothing changes.
pub(crate) fn settled(state: State) -> State {
    let mut dry_run = DryRun::new(state, NOW);
    dry_run.settle(&healthy_agent).unwrap();
    dry_run.state().clone()
}
