//! The client that runs services with volumes, and moves, removes and forgets those volumes.

use std::sync::Arc;

use swarm_engine::copies::VolumeCopies as _;
use swarm_proto::standby;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::volume_control_client::VolumeControlClient;
use swarm_proto::v1::volume_moves_client::VolumeMovesClient;
use swarm_proto::v1::{
    ClusterVolume, ContainerSpec, CreateServiceRequest, EvacuateVolumesRequest,
    ForgetVolumeRequest, GlobalMode, Mount, MountConsistency, MountType, MoveRequest,
    MoveVolumeRequest, NodeAvailability, RemoveServiceRequest, ReplicatedMode, RestartPolicy,
    ServiceMode, ServiceSpec, StackHead, TaskSpec, UndoStackRequest, UpdateServiceRequest,
    VolumeRef, VolumeRole,
};
use swarm_store::State;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::spec::duration;
use super::{Client, DONE, Outcome, REQUEST_TIMEOUT, marked};
use crate::units::{HostId, MILLI, SECOND};
use crate::volumes::{content, ledger};
use crate::{check, pairs, scenario, world};

/// A service's name, its maximum number of replicas (0 for a global service) and its volumes.
pub(super) type Template = (&'static str, u64, &'static [&'static str]);

/// A volume on a file server.
const SHARED: &str = "uploads";
/// The volume of the global service. It is never moved, because its slot could not follow.
const PER_NODE: &str = "spool";
/// The service with two volumes.
pub(super) const DB: Template = ("db", 1, &["db-data", "db-log"]);
/// The service with a volume for each slot.
pub(super) const SHARDS: Template = ("shards", 3, &["shard-{{.Task.Slot}}"]);
/// Another program on a volume of [`DB`]. Its second replica must be refused.
const CRON: Template = ("db-cron", 2, &["db-data"]);
/// Replicas that share a volume of [`DB`] with `consistency=overlap`.
const WORKERS: Template = ("db-workers", 2, &["db-data"]);
/// The services that are created and removed at random, always under these names.
const SERVICES: [Template; 6] = [
    DB,
    CRON,
    WORKERS,
    SHARDS,
    ("web", 2, &[SHARED]),
    ("collector", 0, &[PER_NODE]),
];
/// The stack whose only service is renamed.
pub(super) const STACK: &str = "mail";
/// The names of that service. The ledger ignores their last digit.
pub(super) const NAMES: [&str; 3] = ["mail_queue1", "mail_queue2", "mail_queue3"];
/// The service whose volume must move once the faults have ended.
const LAST: Template = ("last", 1, &["last"]);
/// Largest cluster that runs the global service.
const GLOBAL_MAX: u64 = 8;
/// Mean delay between two requests, in nanoseconds.
const PAUSE: u64 = 700 * MILLI;

/// What the client does.
#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Deploy,
    RemoveService,
    /// Removes a service and creates it again while its tasks stop.
    Recreate,
    /// Deploys [`STACK`] with its service under any of its names, sometimes without pruning.
    Rename,
    /// Rolls that stack back.
    Undo,
    Drain,
    Move,
    Cancel,
    Evacuate,
    Forget,
    RemoveVolume,
}

/// Base weights of the operations, which each seed then randomizes.
pub const OPERATIONS: [(Operation, u64); 11] = [
    (Operation::Recreate, 4),
    (Operation::Rename, 12),
    (Operation::Undo, 4),
    (Operation::Drain, 3),
    (Operation::Deploy, 10),
    (Operation::RemoveService, 6),
    (Operation::Move, 20),
    (Operation::Cancel, 6),
    (Operation::Evacuate, 6),
    (Operation::Forget, 2),
    (Operation::RemoveVolume, 4),
];

impl Client {
    /// Issues random requests about volumes until faults end. Then moves one more volume, and keeps
    /// doing what the cluster leaves to its user.
    pub async fn use_volumes(mut self, seed: u64) {
        let mut operations = pairs::weights(seed, &mut self.rng, &OPERATIONS);
        operations.extend([
            (Operation::Deploy, 8),
            (Operation::Move, 8),
            (Operation::Recreate, 10),
        ]);
        while !scenario::healing() {
            world::sleep(self.rng.around(PAUSE)).await;
            if let Some(state) = check::newest() {
                let operation = self.rng.weighted(&operations);
                if self.operate(operation, &SERVICES, &state).await.is_some() {
                    pairs::begin(operation);
                }
            }
            if let Some(state) = check::newest().filter(|_| self.rng.once_in(3)) {
                self.tend_volumes(&state).await;
            }
        }
        loop {
            world::sleep(SECOND / 2).await;
            if let Some(state) = check::newest() {
                // A node may have left before it could report the removal of its volume.
                for volume in state.volumes_after("").filter(|it| it.missing) {
                    self.forget(volume).await;
                }
                self.tend_volumes(&state).await;
                self.reunite(&state).await;
                self.move_last(&state).await;
            }
        }
    }

    /// Performs one operation on objects from `state`. Returns `None` if there are none.
    pub(super) async fn operate(
        &mut self,
        operation: Operation,
        services: &[Template],
        state: &State,
    ) -> Option<()> {
        match operation {
            Operation::Deploy => {
                let template = *self.rng.pick(services)?;
                self.deploy(template, state).await;
            }
            Operation::RemoveService | Operation::Recreate => {
                let template = *self.rng.pick(services)?;
                // The name of a missing service may be the prefix of another one's ID.
                let r#ref = state.service_by_name(template.0)?.id.clone();
                let request = RemoveServiceRequest { r#ref, version: 0 };
                self.write(|mut client| async move { client.remove_service(request).await })
                    .await;
                if let Operation::Recreate = operation {
                    self.deploy(template, &*check::newest()?).await;
                }
            }
            Operation::Rename => {
                let name = *self.rng.pick(&NAMES)?;
                let prune = !self.rng.once_in(5);
                let outcome = self.deploy_stack_with(name, prune).await;
                if matches!(outcome, Outcome::Done(())) && !prune {
                    check_not_doubled(name, state);
                }
            }
            Operation::Undo => {
                let request = UndoStackRequest {
                    name: STACK.to_owned(),
                    ..Default::default()
                };
                self.write(|mut client| async move { client.undo_stack(request).await })
                    .await;
            }
            Operation::Drain => {
                let node = state.node(&self.some_volume(state)?.node_id)?;
                let mut spec = node.spec.clone()?;
                spec.set_availability(NodeAvailability::Drain);
                self.update_node(node, spec).await;
            }
            Operation::Move => {
                let volume = self.some_volume(state)?;
                self.move_volume(&volume, state).await;
            }
            Operation::Cancel => {
                let active = state.volume_moves().filter(|moving| moving.is_active());
                let ids: Vec<&String> = active.map(|moving| &moving.id).collect();
                let id = String::clone(self.rng.pick(&ids)?);
                let request = MoveRequest { id };
                self.write_on_channel(async |to| {
                    VolumeMovesClient::new(to).cancel_move(request).await
                })
                .await;
            }
            Operation::Evacuate => {
                let node = self.some_volume(state)?.node_id.clone();
                let request = EvacuateVolumesRequest { node };
                self.write_on_channel(async |to| {
                    VolumeMovesClient::new(to).evacuate_volumes(request).await
                })
                .await;
            }
            Operation::Forget => {
                let volume = self.some_volume(state)?;
                self.forget(&volume).await;
            }
            Operation::RemoveVolume => {
                let host = self.rng.below(scenario::machines()) as HostId;
                let volumes = scenario::machine_of(host).volumes.volumes();
                remove_volume(host, self.rng.pick(&volumes)?.name.clone());
            }
        }
        Some(())
    }

    /// Deploys [`STACK`] with its service under this name.
    pub(super) async fn deploy_stack_with(
        &mut self,
        name: &'static str,
        prune: bool,
    ) -> Outcome<()> {
        let head = StackHead {
            name: STACK.to_owned(),
            prune,
            ..StackHead::default()
        };
        let service = self.draw((name, 2, &["queue-{{.Task.Slot}}"]));
        self.send(vec![Part::Head(head), Part::Service(service)])
            .await
    }

    /// Takes the next step towards moving the volume of [`LAST`], or reports that it has moved.
    async fn move_last(&mut self, state: &State) {
        if state.service_by_name(LAST.0).is_none() {
            self.deploy(LAST, state).await;
            return;
        }
        let mut volumes = state.volumes_named(LAST.0);
        let Some(volume) = volumes.find(|volume| !volume.bindings.is_empty()) else {
            return;
        };
        if volume.generation > 0 {
            DONE.with_borrow_mut(|done| done.insert(self.name.clone(), true));
        }
        let is_done = DONE.with_borrow(|done| done[&self.name]);
        if !is_done && state.active_move_of(&volume.id).is_none() {
            self.move_volume(volume, state).await;
        }
    }

    /// Brings the volumes of [`DB`] to one node. While the service did not exist, each could move
    /// on its own, and its task then waits for the user.
    async fn reunite(&mut self, state: &State) {
        let (service, _, names) = DB;
        let needed = |name| needed_by(state, service, name);
        let (Some(data), Some(log)) = (needed(names[0]), needed(names[1])) else {
            return;
        };
        let is_moving = |volume: &ClusterVolume| state.active_move_of(&volume.id).is_some();
        if data.node_id == log.node_id || is_moving(data) || is_moving(log) {
            return;
        }
        if state
            .volumes_named(log.name())
            .any(|other| other.node_id == data.node_id)
        {
            self.forget(log).await;
        } else {
            self.move_to(log, data.node_id.clone()).await;
        }
    }

    fn draw(&mut self, (name, replicas_max, volumes): Template) -> ServiceSpec {
        let mode = match replicas_max {
            0 => Mode::Global(GlobalMode {}),
            _ => Mode::Replicated(ReplicatedMode {
                replicas: Some(self.rng.between(1, replicas_max)),
                autoscale: None,
            }),
        };
        let mut mounts = Vec::from_iter(volumes.iter().copied().map(mount));
        if name == WORKERS.0 {
            mounts[0].set_consistency(MountConsistency::Overlap);
        }
        let task = TaskSpec {
            container: Some(ContainerSpec {
                image: format!("registry.example/app:{}", self.rng.below(2)),
                // Each service is another program, except under the names of a rename.
                args: vec![name.trim_end_matches(char::is_numeric).to_owned()],
                mounts,
                ..Default::default()
            }),
            restart: Some(RestartPolicy {
                delay: Some(duration(self.rng.between(50, 1500))),
                ..Default::default()
            }),
            ..Default::default()
        };
        ServiceSpec {
            annotations: marked(name, self.mark()),
            task: Some(task.into()),
            mode: Some(ServiceMode { mode: Some(mode) }),
            update: Some(self.update()),
            ..Default::default()
        }
    }

    /// Creates the service, or scales it and possibly replaces its tasks. Returns the refusal, if any.
    pub(super) async fn deploy(
        &mut self,
        template @ (name, replicas_max, _): Template,
        state: &State,
    ) -> Option<Status> {
        if replicas_max == 0 && scenario::machines() > GLOBAL_MAX {
            return None;
        }
        let spec = Some(self.draw(template));
        let refusal = if let Some(service) = state.service_by_name(name) {
            let request = UpdateServiceRequest {
                replace_route_options: true,
                service_id: service.id.clone(),
                version: service.version(),
                spec,
            };
            self.write(|mut client| async move { client.update_service(request).await })
                .await
                .refusal()
        } else {
            let request = CreateServiceRequest { spec };
            self.write(|mut client| async move { client.create_service(request).await })
                .await
                .refusal()
        };
        check_one_writer();
        refusal
    }

    /// Asks to move the volume to a random node, which the managers may refuse.
    async fn move_volume(&mut self, volume: &ClusterVolume, state: &State) {
        let others = state.nodes().filter(|node| node.id != volume.node_id);
        let targets: Vec<String> = others.map(|node| node.id.clone()).collect();
        if let Some(target) = self.rng.pick(&targets).cloned() {
            self.move_to(volume, target).await;
        }
    }

    pub(super) async fn move_to(&mut self, volume: &ClusterVolume, target: String) {
        let volume = by_id(volume.id.clone());
        let request = MoveVolumeRequest { volume, target };
        self.write_on_channel(async |to| VolumeMovesClient::new(to).move_volume(request).await)
            .await;
    }

    pub(super) async fn forget(&mut self, volume: &ClusterVolume) {
        ledger::forgetting(&volume.id);
        let volume = by_id(volume.id.clone());
        let request = ForgetVolumeRequest {
            volume,
            ..Default::default()
        };
        self.write_on_channel(async |to| VolumeControlClient::new(to).forget_volume(request).await)
            .await;
    }

    fn some_volume(&mut self, state: &State) -> Option<Arc<ClusterVolume>> {
        let volumes = state.volumes_after("").filter(|one| one.name() != PER_NODE);
        let volumes: Vec<_> = volumes.cloned().collect();
        self.rng.pick(&volumes).cloned()
    }

    /// Like [`Self::write`], for a service other than `Control`.
    pub(super) async fn write_on_channel<T, F>(&mut self, call: impl FnOnce(Channel) -> F)
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        if let Some(channel) = self.channel() {
            let response = tokio::time::timeout(REQUEST_TIMEOUT, call(channel)).await;
            let outcome = self.classify(response);
            self.wrote(&outcome);
        }
    }
}

/// Checks that [`CRON`] has not got its second replica.
fn check_one_writer() {
    let replicas = check::newest().and_then(|state| {
        let spec = state.service_by_name(CRON.0)?.spec.as_ref()?;
        spec.replicated()?.replicas
    });
    if replicas > Some(1) {
        check::report_violation(format!("{} has several writing replicas", CRON.0));
    }
}

/// Checks that a deployment has not added the service `name` beside one with another of the [`NAMES`].
fn check_not_doubled(name: &str, before: &State) {
    let Some(after) = check::newest().filter(|_| before.service_by_name(name).is_none()) else {
        return;
    };
    let names = NAMES
        .iter()
        .filter(|it| after.service_by_name(it).is_some());
    if names.count() > 1 {
        check::report_violation(format!("a rename to {name} was accepted without --prune"));
    }
}

/// Returns the volume called `name` that the service's first slot is bound to, or else will take.
fn needed_by<'a>(state: &'a State, service: &str, name: &str) -> Option<&'a ClusterVolume> {
    let copies = Vec::from_iter(state.volumes_named(name).map(|it| &**it));
    match copies[..] {
        [only] if state.service_by_name(service).is_some() => Some(only),
        _ => copies.iter().copied().find(|it| it.is_bound_to(service, 1)),
    }
}

fn mount(name: &str) -> Mount {
    let mut mount = Mount {
        r#type: MountType::Volume.into(),
        source: name.to_owned(),
        target: format!("/{}", world::digest(name.as_bytes())),
        ..Default::default()
    };
    if name == SHARED {
        let options = [("type", "nfs"), ("o", "addr=nfs"), ("device", ":/uploads")];
        mount.volume_options = options
            .map(|(key, value)| (key.into(), value.into()))
            .into();
    }
    if scenario::with(|scenario| scenario.wants_standbys) {
        mount.volume_labels = [(standby::LABEL.to_owned(), "2s".to_owned())].into();
    }
    mount
}

fn by_id(r#ref: String) -> Option<VolumeRef> {
    let node = String::new();
    Some(VolumeRef { r#ref, node })
}

/// Runs `swarm volume rm` on the host.
pub(super) fn remove_volume(host: HostId, name: String) {
    let store = Arc::clone(&scenario::machine_of(host).volumes);
    world::after(0, move |sim| {
        sim.spawn(host, async move {
            if let Some(removed) = store.remove(&name) {
                tracing::info!(volume = name, "a user has removed a volume");
                ledger::destroyed(host, &removed);
                if removed.role() != VolumeRole::Superseded {
                    content::may_release(&removed.id());
                }
            }
        });
    });
}
