//! Test fixture: a state with three nodes, to which decisions are applied.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    BindVolumeRequest, ClusterVolume, Mount, MountType, MovePhase, MovedVolume, Node,
    NodeObservation, Reason, ReplicatedJob, Service, ServiceMode, StoreAction, Task, TaskState,
    TaskStatus, VolumeCopy, VolumeDetails, VolumeMove, VolumeReport, service_mode,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::State;
use swarm_store::testing::{cluster, create, node, transaction, update, volume};
use tonic::Status;

use super::bind::{Bind, Verdict};
use super::report::{Outcome, Report};
use crate::control::testing::service_spec;
use crate::scheduler::volume_affinity::next_task;

pub(crate) fn pairs(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    pairs.iter().map(owned).collect()
}

pub(crate) fn host(id: &str, hostname: &str) -> Node {
    let mut node = node(id, "");
    hostname.clone_into(&mut node.description.get_or_insert_default().hostname);
    node
}

/// Returns the action with which the node's agent reports its feature level.
pub(crate) fn advertise(id: &str, feature_level: u32) -> StoreAction {
    let mut description = host(id, id).description;
    description.get_or_insert_default().feature_level = feature_level;
    StoreAction {
        action: Some(Action::NodeObservation(NodeObservation {
            node_id: id.to_owned(),
            status: None,
            description,
        })),
    }
}

/// Like [`service`], for a job.
pub(crate) fn job(name: &str, source: &str) -> Service {
    let mut job = service(name, source);
    let mode = Some(service_mode::Mode::ReplicatedJob(ReplicatedJob::default()));
    job.spec.as_mut().unwrap().mode = Some(ServiceMode { mode });
    job.begin_run(None, None);
    job
}

pub(crate) fn copy(identity: &str, name: &str) -> VolumeCopy {
    VolumeCopy {
        identity: identity.to_owned(),
        details: Some(VolumeDetails {
            name: name.to_owned(),
            ..VolumeDetails::default()
        }),
        ..VolumeCopy::default()
    }
}

/// Returns `copy` with a changed description.
pub(crate) fn with(mut copy: VolumeCopy, change: impl FnOnce(&mut VolumeDetails)) -> VolumeCopy {
    change(copy.details.get_or_insert_default());
    copy
}

/// Builds a service with the ID "NAME-id" that mounts the volume `source`.
pub(crate) fn service(name: &str, source: &str) -> Service {
    let mut service = Service {
        id: format!("{name}-id"),
        spec: Some(service_spec(name)),
        ..Service::default()
    };
    *mounts(&mut service) = vec![Mount {
        r#type: MountType::Volume.into(),
        source: source.to_owned(),
        target: "/data".to_owned(),
        ..Mount::default()
    }];
    service
}

pub(crate) fn mounts(service: &mut Service) -> &mut Vec<Mount> {
    let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
    &mut task.container.as_mut().unwrap().mounts
}

pub(crate) fn constrained(mut service: Service, constraint: &str) -> Service {
    let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
    task.placement.get_or_insert_default().constraints = vec![constraint.to_owned()];
    service
}

pub(crate) fn with_replicas(mut service: Service, replicas: u64) -> Service {
    service.spec.as_mut().unwrap().replicate(replicas, None);
    service
}

pub(crate) fn one_per_node(mut service: Service) -> Service {
    let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
    task.placement.get_or_insert_default().max_replicas = 1;
    service
}

/// Returns the service with a changed first mount.
pub(crate) fn with_mount(mut service: Service, change: impl FnOnce(&mut Mount)) -> Service {
    change(&mut mounts(&mut service)[0]);
    service
}

/// Builds a task that is assigned to `node`.
pub(crate) fn task(id: &str, service: &Service, slot: u64, node: &str) -> Task {
    Task {
        id: id.to_owned(),
        node_id: node.to_owned(),
        desired_state: TaskState::Running.into(),
        status: Some(TaskStatus {
            state: TaskState::Assigned.into(),
            ..TaskStatus::default()
        }),
        ..next_task(service, slot)
    }
}

pub(crate) struct World {
    pub(crate) state: State,
}

impl World {
    /// Creates a cluster with the nodes n1, n2 and n3.
    pub(crate) fn new() -> Self {
        let mut world = Self {
            state: State::default(),
        };
        let mut cluster = cluster("c");
        cluster.root_ca.get_or_insert_default().key_pem = "key".into();
        world.write([create(cluster)]);
        world.write(["n1", "n2", "n3"].map(|id| create(host(id, id))));
        world
    }

    /// Like [`Self::new`], with the service "db". Its task "t1" on n1 has bound slot 1 to the
    /// volume "data", whose identity is "a".
    pub(crate) fn with_database() -> Self {
        let mut world = Self::new();
        let db = service("db", "data");
        world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
        world.bind("t1", Some(copy("a", "data")), true).unwrap();
        world
    }

    /// Like [`Self::with_database`], after a move to n2 that has left a superseded copy on n1.
    pub(crate) fn with_moved_database() -> Self {
        let mut world = Self::with_database();
        world.write([update(ClusterVolume {
            node_id: "n2".to_owned(),
            hostname: "n2".to_owned(),
            generation: 1,
            ..world.volume("a")
        })]);
        world.report("n1", [copy("a", "data")]);
        world
    }

    pub(crate) fn write(&mut self, actions: impl IntoIterator<Item = StoreAction>) {
        let applied = self
            .state
            .apply(self.state.index() + 1, &transaction(actions));
        self.state = applied.unwrap().state;
    }

    /// Records a local volume with a slot, whatever other copies its name has.
    pub(crate) fn add_copy(&mut self, identity: &str, name: &str, node: &str, slot: (&str, u64)) {
        let mut record = volume(&volume_id(identity), name, node, &[slot]);
        record.hostname = node.to_owned();
        record.bindings[0].service_id = format!("{}-id", slot.0);
        self.write([create(record)]);
    }

    pub(crate) fn has(&self, identity: &str) -> bool {
        self.state.volume(&volume_id(identity)).is_some()
    }

    pub(crate) fn volume(&self, identity: &str) -> ClusterVolume {
        ClusterVolume::clone(self.state.volume(&volume_id(identity)).unwrap())
    }

    pub(crate) fn report(
        &mut self,
        node: &str,
        copies: impl IntoIterator<Item = VolumeCopy>,
    ) -> Outcome {
        let report = VolumeReport {
            copies: copies.into_iter().collect(),
            ..VolumeReport::default()
        };
        self.send(node, report)
    }

    pub(crate) fn send(&mut self, node: &str, report: VolumeReport) -> Outcome {
        let (node, report) = (
            Node::clone(self.state.node(node).unwrap()),
            Report::new(report).unwrap(),
        );
        let mut has_more = true;
        while has_more {
            let pass = report.decide_spares(&self.state, &node);
            has_more = pass.has_more;
            pass.transactions
                .into_iter()
                .for_each(|actions| self.write(actions));
        }
        let outcome = report.decide(&self.state, &node);
        for actions in &outcome.transactions {
            self.write(actions.clone());
        }
        outcome
    }

    /// Binds a task to `copy`, or asks whether its node may create the volume "data".
    pub(crate) fn bind(
        &mut self,
        task: &str,
        copy: Option<VolumeCopy>,
        created: bool,
    ) -> Result<Option<Reason>, Status> {
        let details = copy.as_ref().and_then(|copy| copy.details.as_ref());
        let request = BindVolumeRequest {
            task_id: task.to_owned(),
            name: details.map_or("data", |details| &details.name).to_owned(),
            copy,
            created,
            takes_hostname: true,
            ..BindVolumeRequest::default()
        };
        self.ask(request)
    }

    pub(crate) fn ask(&mut self, request: BindVolumeRequest) -> Result<Option<Reason>, Status> {
        let task = self.state.task(&request.task_id).unwrap();
        let node = self.state.node(&task.node_id);
        match Bind::new(request)?.decide(&self.state, node.unwrap())? {
            Verdict::Granted(actions, warning) => {
                self.write(actions);
                Ok(warning)
            }
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn start_move(&mut self, identity: &str, target: &str, phase: MovePhase) {
        let volume = self.volume(identity);
        self.write([create(VolumeMove {
            id: "move".to_owned(),
            volumes: vec![MovedVolume {
                id: volume.id.clone(),
                name: volume.name().to_owned(),
            }],
            source: volume.node_id,
            target: target.to_owned(),
            phase: phase.into(),
            ..VolumeMove::default()
        })]);
    }

    /// Restores the state on the new manager "m", optionally without the other nodes.
    pub(crate) fn restore(&mut self, forget_nodes: bool) {
        let (founder, now) = (host("m", "m"), Duration::from_secs(1000));
        let restored = self
            .state
            .begin_epoch(&founder, "m:2377", |_| forget_nodes, now);
        self.state = restored.unwrap();
    }
}

/// The report of a node that has only this standby.
pub(crate) fn with_standby(standby: VolumeCopy) -> VolumeReport {
    VolumeReport {
        standbys: vec![standby],
        ..VolumeReport::default()
    }
}

impl World {
    /// Returns the copy of the volume "data" with this identity and the claim that its node is assigned.
    pub(crate) fn claiming(&self, identity: &str) -> VolumeCopy {
        let cluster = self.state.cluster().unwrap();
        VolumeCopy {
            claim: super::claims::signed(cluster, &self.volume(identity)),
            ..copy(identity, "data")
        }
    }
}
