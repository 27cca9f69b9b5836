//! The client that creates the generated service of [`crate::updates`] and changes it.

use std::sync::Arc;

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ContainerSpec, CreateServiceRequest, EndpointSpec, FailureAction, GlobalMode, NodeAvailability,
    NodeSpec, Placement, PortConfig, PublishMode, RemoveServiceRequest, ReplicatedMode,
    ResourceRequirements, Resources, RestartPolicy, ServiceMode, ServiceSpec, TaskSpec,
    UpdateConfig, UpdateServiceRequest, UpdateState,
};
use swarm_store::State;

use super::spec::duration;
use super::{Client, DONE, marked};
use crate::fakes::CRASHING_IMAGE;
use crate::units::{MILLI, SECOND};
use crate::updates::ledger::{self, Progress};
use crate::updates::model::{Defect, Model, NAME};
use crate::updates::rollout::Rollout;
use crate::{check, world};

/// Limit of changes per seed.
const CHANGES_MAX: usize = 5;
/// Time after which no further change begins.
const TIME_BUDGET: u64 = 12 * SECOND;
/// Time for which a failed update is observed, to check that it replaces no further slot.
const OBSERVATION: u64 = SECOND;
/// Interval between two attempts, or two looks at the ledger.
const PAUSE: u64 = 50 * MILLI;
/// A port that no other client publishes.
const HOST_PORT: u32 = 900;

impl Client {
    /// Creates, changes and removes the service. The administrator then ends its drain.
    pub async fn run_updates(mut self) {
        self.apply_changes().await;
        ledger::finish();
        while next_state().await.service_by_name(NAME).is_some() {
            let request = RemoveServiceRequest {
                r#ref: NAME.to_owned(),
                version: 0,
            };
            self.write(|mut client| async move { client.remove_service(request).await })
                .await;
        }
        DONE.with_borrow_mut(|done| done.insert(self.name.clone(), true));
    }

    async fn apply_changes(&mut self) {
        let until = world::now() + TIME_BUDGET;
        let nodes = next_state().await.nodes().map(|it| it.id.clone()).collect();
        let mut model = Model::generate(&mut self.rng, nodes);
        for node in &model.pool {
            self.edit_node(node, |spec| {
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert(NAME.to_owned(), "yes".to_owned());
            })
            .await;
        }
        self.roll_out(&model, &model).await;
        for _ in 0..CHANGES_MAX {
            if world::now() > until || ledger::progress() == Progress::Abandoned {
                return;
            }
            let next = model.change(&mut self.rng);
            self.roll_out(&model, &next).await;
            if next.defect.is_none() {
                model = next;
            } else if next.outcome() != UpdateState::RollbackCompleted {
                return world::sleep(OBSERVATION).await;
            }
        }
    }

    /// Requests a change and waits for its end, which the time limit for convergence bounds.
    async fn roll_out(&mut self, from: &Model, to: &Model) {
        let before = next_state().await;
        if ledger::progress() == Progress::Abandoned {
            return;
        }
        tracing::info!(?to, "changing the generated service");
        let revision = before.service_by_name(NAME).map(|it| it.revision);
        ledger::begin(Rollout::new(from, to, before));
        if let (None, Some(node)) = (&from.drained, &to.drained) {
            self.edit_node(node, |spec| {
                spec.set_availability(NodeAvailability::Drain);
                spec.rolling_drain = true;
            })
            .await;
        } else {
            self.revise(revision, to).await;
        }
        while ledger::progress() == Progress::Running {
            world::sleep(PAUSE).await;
        }
    }

    /// Creates or updates the service, and retries until it has left `revision`.
    async fn revise(&mut self, revision: Option<u64>, model: &Model) {
        loop {
            let service = next_state().await.service_by_name(NAME).cloned();
            if service.as_ref().map(|it| it.revision) != revision {
                return;
            }
            let spec = Some(service_spec(model, self.mark()));
            if let Some(service) = service {
                let request = UpdateServiceRequest {
                    replace_route_options: true,
                    service_id: service.id.clone(),
                    version: service.version(),
                    spec,
                };
                self.write(|mut client| async move { client.update_service(request).await })
                    .await;
            } else {
                let request = CreateServiceRequest { spec };
                self.write(|mut client| async move { client.create_service(request).await })
                    .await;
            }
        }
    }

    /// Edits a node's spec, and retries until that has taken effect or the node is gone.
    async fn edit_node(&mut self, id: &str, edit: fn(&mut NodeSpec)) {
        while let Some(node) = next_state().await.node(id).cloned() {
            let mut spec = node.spec.clone().unwrap_or_default();
            edit(&mut spec);
            if node.spec.as_ref() == Some(&spec) {
                return;
            }
            self.update_node(&node, spec).await;
        }
    }
}

/// Returns the newest state after a pause.
async fn next_state() -> Arc<State> {
    loop {
        world::sleep(PAUSE).await;
        if let Some(state) = check::newest() {
            return state;
        }
    }
}

fn service_spec(model: &Model, mark: u64) -> ServiceSpec {
    let mode = match model.replicas {
        None => Mode::Global(GlobalMode {}),
        Some(replicas) => Mode::Replicated(ReplicatedMode {
            replicas: Some(replicas as u64),
            autoscale: None,
        }),
    };
    let config = |action: FailureAction| UpdateConfig {
        parallelism: model.parallelism as u64,
        order: model.order.into(),
        monitor: Some(duration(300)),
        failure_action: action.into(),
        ..Default::default()
    };
    ServiceSpec {
        annotations: marked(NAME, mark),
        task: Some(task_spec(model).into()),
        mode: Some(ServiceMode { mode: Some(mode) }),
        endpoint: model.has_host_port.then(|| EndpointSpec {
            ports: vec![PortConfig {
                target_port: 80,
                published_port: HOST_PORT,
                publish_mode: PublishMode::Host.into(),
                ..Default::default()
            }],
            ..Default::default()
        }),
        update: Some(config(model.failure_action)),
        rollback: Some(config(FailureAction::Pause)),
        ..Default::default()
    }
}

fn task_spec(model: &Model) -> TaskSpec {
    let mut constraints = vec![format!("node.labels.{NAME} == yes")];
    constraints.extend(model.excluded.iter().map(|id| format!("node.id != {id}")));
    if model.defect == Some(Defect::Constraint) {
        constraints.push("node.labels.missing == yes".to_owned());
    }
    TaskSpec {
        container: Some(ContainerSpec {
            image: match model.defect {
                Some(Defect::Crash) => CRASHING_IMAGE.to_owned(),
                _ => format!("registry.example/app:{}", model.tag),
            },
            stop_grace_period: Some(duration(500)),
            ..Default::default()
        }),
        restart: Some(RestartPolicy {
            delay: Some(duration(500)),
            ..Default::default()
        }),
        resources: Some(ResourceRequirements {
            reservations: Some(Resources {
                nano_cpus: 0,
                memory_bytes: model.memory,
            }),
            ..Default::default()
        }),
        placement: Some(Placement {
            constraints,
            max_replicas: model.max_per_node.unwrap_or(0) as u64,
            ..Default::default()
        }),
        ..Default::default()
    }
}
