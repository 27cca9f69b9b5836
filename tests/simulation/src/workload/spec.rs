//! Generates random service specs.

use std::time::Duration;

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ContainerSpec, EndpointSpec, FailureAction, FileReference, GlobalJob, GlobalMode,
    NetworkAttachmentConfig, Placement, PortConfig, PublishMode, ReplicatedJob, ReplicatedMode,
    RestartCondition, RestartPolicy, ServiceMode, ServiceSpec, TaskSpec, UpdateConfig, UpdateOrder,
};

use super::{Client, marked};
use crate::fakes::JOB_IMAGE;
use crate::{scenario, world};

/// Largest cluster in which global services attach to networks; a default network has 61 addresses.
const GLOBAL_MAX: u64 = 8;

/// The mode of a service, which never changes after creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServiceKind {
    Replicated,
    Global,
    ReplicatedJob,
    GlobalJob,
}

impl ServiceKind {
    /// Returns the mode of an existing service.
    pub(super) fn of(spec: Option<&ServiceSpec>) -> Self {
        let mode = spec.and_then(|spec| spec.mode.as_ref());
        match mode.and_then(|mode| mode.mode) {
            Some(Mode::Replicated(_)) | None => Self::Replicated,
            Some(Mode::Global(_)) => Self::Global,
            Some(Mode::ReplicatedJob(_)) => Self::ReplicatedJob,
            Some(Mode::GlobalJob(_)) => Self::GlobalJob,
        }
    }

    fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob | Self::GlobalJob)
    }

    fn is_global(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }
}

impl Client {
    /// Picks a random mode for a new service.
    pub(super) fn shape(&mut self) -> ServiceKind {
        match self.rng.below(10) {
            0..6 => ServiceKind::Replicated,
            6..8 => ServiceKind::Global,
            8 => ServiceKind::ReplicatedJob,
            _ => ServiceKind::GlobalJob,
        }
    }

    /// Generates a schedulable spec that uses the client's own networks and secrets.
    pub(super) fn spec(&mut self, name: &str, mark: u64, shape: ServiceKind) -> ServiceSpec {
        let (networks, tasks_max) = self.place(shape);
        // The name decides, because a rollback to a version with the port keeps the number of replicas.
        let may_have_port = shape == ServiceKind::Replicated && port_of(name).is_multiple_of(3);
        let port = (may_have_port && self.rng.once_in(2)).then(|| PortConfig {
            target_port: 80,
            // Use a distinct port per service, so that port conflicts never prevent scheduling.
            published_port: port_of(name),
            publish_mode: PublishMode::Host.into(),
            ..Default::default()
        });
        // Ingress ports come from a small range, to provoke conflicts; 0 lets the cluster choose.
        let everywhere = (!shape.is_job() && self.rng.once_in(3)).then(|| PortConfig {
            target_port: 81,
            published_port: match self.rng.below(12) {
                0 => 0,
                number => 1000 + number as u32,
            },
            ..Default::default()
        });
        // With a host port, one replica fits even during a start-first update with a node excluded.
        let replicas_max = if may_have_port { 1 } else { tasks_max };
        let mode = match shape {
            ServiceKind::Global => Mode::Global(GlobalMode {}),
            ServiceKind::GlobalJob => Mode::GlobalJob(GlobalJob {}),
            ServiceKind::Replicated => Mode::Replicated(ReplicatedMode {
                replicas: Some(self.rng.between(0, replicas_max)),
                autoscale: None,
            }),
            ServiceKind::ReplicatedJob => Mode::ReplicatedJob(ReplicatedJob {
                total_completions: Some(self.rng.between(1, 5)),
                max_concurrent: Some(self.rng.between(1, tasks_max)),
            }),
        };
        let update = (!shape.is_job()).then(|| self.update());
        let machines = scenario::machines();
        let constraint = self.rng.once_in(5);
        let constraint =
            constraint.then(|| format!("node.hostname != h{}", self.rng.below(machines)));
        let image = if shape.is_job() {
            JOB_IMAGE
        } else {
            "registry.example/app"
        };
        let restart = RestartPolicy {
            delay: Some(duration(self.rng.between(50, 1500))),
            condition: if shape.is_job() {
                RestartCondition::OnFailure.into()
            } else {
                RestartCondition::default().into()
            },
            ..Default::default()
        };
        ServiceSpec {
            annotations: marked(name, mark),
            task: Some(
                TaskSpec {
                    container: Some(ContainerSpec {
                        image: format!("{image}:{}", self.rng.below(3)),
                        secrets: self.some_secret(),
                        ..Default::default()
                    }),
                    restart: Some(restart),
                    networks,
                    force_update: self.rng.below(3),
                    placement: constraint.map(|constraint| Placement {
                        constraints: vec![constraint],
                        ..Default::default()
                    }),
                    ..Default::default()
                }
                .into(),
            ),
            endpoint: (!shape.is_job()).then(|| EndpointSpec {
                ports: port.into_iter().chain(everywhere).collect(),
                ..Default::default()
            }),
            mode: Some(ServiceMode { mode: Some(mode) }),
            update,
            rollback: update,
            ..Default::default()
        }
    }

    /// Picks at most one of the client's networks, and returns it with its limit of concurrent
    /// tasks.
    fn place(&mut self, shape: ServiceKind) -> (Vec<NetworkAttachmentConfig>, u64) {
        let live = self.networks.iter();
        let live = live.filter(|(_, owned)| !owned.maybe_removed && owned.known != 0);
        let live: Vec<String> = live.map(|(name, _)| name.clone()).collect();
        let small = |name: &&String| self.networks[*name].replicas_max.is_some();
        let crowded = live
            .iter()
            .find(small)
            .filter(|_| self.prefers_small_network);
        if self.rng.once_in(4) {
            return (Vec::new(), 6);
        }
        let Some(target) = crowded.or(self.rng.pick(&live)) else {
            return (Vec::new(), 6);
        };
        let replicas_max = self.networks[target].replicas_max;
        let attached = NetworkAttachmentConfig {
            target: target.clone(),
            ..Default::default()
        };
        // Global services need one address per node, which small networks cannot provide.
        let too_many =
            shape.is_global() && (replicas_max.is_some() || scenario::machines() > GLOBAL_MAX);
        let networks = if too_many { Vec::new() } else { vec![attached] };
        (networks, replicas_max.unwrap_or(6))
    }

    pub(super) fn update(&mut self) -> UpdateConfig {
        let order = if self.rng.once_in(4) {
            UpdateOrder::StartFirst
        } else {
            UpdateOrder::StopFirst
        };
        // Continue on failure, because a paused update would need an operator.
        UpdateConfig {
            parallelism: self.rng.between(0, 2),
            order: order.into(),
            monitor: Some(duration(500)),
            failure_action: FailureAction::Continue.into(),
            ..Default::default()
        }
    }

    /// Picks one of the client's secrets half of the time.
    fn some_secret(&mut self) -> Vec<FileReference> {
        let live = self.secrets.iter();
        let live = live.filter(|(_, owned)| owned.is_live() && owned.known != 0);
        let live: Vec<String> = live.map(|(name, _)| name.clone()).collect();
        let wants = self.rng.once_in(2);
        let chosen = self.rng.pick(&live).filter(|_| wants).cloned();
        let reference = |name| FileReference {
            name,
            ..Default::default()
        };
        chosen.map(reference).into_iter().collect()
    }
}

fn port_of(name: &str) -> u32 {
    let hash = world::digest(name.as_bytes());
    1024 + (hash % 60_000) as u32
}

pub(super) fn duration(millis: u64) -> prost_types::Duration {
    let duration = Duration::from_millis(millis);
    prost_types::Duration {
        seconds: duration.as_secs() as i64,
        nanos: duration.subsec_nanos() as i32,
    }
}
