//! A simulated cluster in which tests prepare situations. The real orchestrator and scheduler run it.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager::dry_run::{DryRun, healthy_agent};
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ContainerStatus, Hop, HopKind, JobSchedule, Mount, MountType, Node, NodeAvailability,
    NodeState, Reason, ReplicatedJob, ReplicatedMode, Resources, RestartCondition, Service,
    ServiceMode, ServiceSpec, StoreAction, Task, TaskSpec, TaskState, TaskStatus, TaskStatusUpdate,
    store_action,
};
use swarm_store::testing::{cluster, create, network, node, observe, service, update};
use swarm_store::{Member, State};

use crate::replica::is_running;
use crate::report::{Facts, HostFacts};
use crate::testing::{NOW, volume};

pub(super) const HOSTS: [&str; 4] = ["h1", "h2", "h3", "h4"];
pub(super) const NODE_SIZE: Resources = Resources {
    nano_cpus: 2_000_000_000,
    memory_bytes: 8 << 30,
};

/// The managers h1 to h3 and the worker h4, with the stack "shop": "web" has four replicas, and "db"
/// has one with a volume on h4. Both are on the network "back". IDs equal names.
pub(super) struct World {
    run: DryRun,
    pub(super) now: Duration,
    pub(super) facts: Facts,
    /// Services whose new tasks never finish pulling their image.
    pub(super) pulling: BTreeSet<&'static str>,
    /// Services whose old tasks never finish stopping.
    pub(super) stopping: BTreeSet<&'static str>,
}

pub(super) fn task_spec(spec: &mut ServiceSpec) -> &mut TaskSpec {
    spec.task.get_or_insert_default()
}

pub(super) fn set_mode(spec: &mut ServiceSpec, mode: Mode) {
    spec.mode = Some(ServiceMode { mode: Some(mode) });
}

pub(super) fn set_replicas(spec: &mut ServiceSpec, replicas: u64) {
    let (replicas, autoscale) = (Some(replicas), None);
    set_mode(
        spec,
        Mode::Replicated(ReplicatedMode {
            replicas,
            autoscale,
        }),
    );
}

pub(super) fn constrain(spec: &mut ServiceSpec, constraint: &str) {
    let placement = task_spec(spec).placement.get_or_insert_default();
    placement.constraints.push(constraint.to_owned());
}

impl World {
    pub(super) fn new() -> Self {
        let members = HOSTS[..3].iter().zip(1..).map(|(id, raft_id)| Member {
            raft_id,
            node_id: (*id).into(),
            addr: String::new(),
            voter: true,
            reachable: true,
            round_trip: None,
        });
        let mut world = Self {
            run: DryRun::new(State::default(), NOW),
            now: NOW,
            facts: Facts {
                members: members.collect(),
                hosts: HOSTS
                    .map(|id| (id.to_owned(), Ok(HostFacts::default())))
                    .into(),
                ..Facts::default()
            },
            pulling: BTreeSet::new(),
            stopping: BTreeSet::new(),
        };
        let mut cluster = cluster("c");
        // Only a cluster in an upgrade has no setting.
        cluster.spec.get_or_insert_default().encrypt_overlays = Some(false);
        world.write(create(cluster));
        for id in HOSTS {
            let mut node = node(id, "192.168.2.1");
            node.description.get_or_insert_default().feature_level = LEVEL;
            node.description.get_or_insert_default().resources = Some(NODE_SIZE);
            node.volumes_recorded = true;
            world.write(create(node));
        }
        world.write(create(network("back", "back", "10.1.0.0/24")));
        world.write(create(volume("h4")));
        let in_stack = |spec: &mut ServiceSpec| {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(STACK_LABEL.to_owned(), "shop".to_owned());
        };
        world.deploy("web", &["back"], |spec| {
            in_stack(spec);
            set_replicas(spec, 4);
        });
        world.deploy("db", &["back"], |spec| {
            in_stack(spec);
            let container = task_spec(spec).container.get_or_insert_default();
            container.mounts.push(Mount {
                r#type: MountType::Volume.into(),
                source: "data".to_owned(),
                target: "/data".to_owned(),
                ..Mount::default()
            });
        });
        world.wait(600);
        world
    }

    pub(super) fn state(&self) -> &State {
        self.run.state()
    }

    /// Applies an action, and lets the managers and agents react.
    pub(super) fn write(&mut self, action: StoreAction) {
        self.run.write([action]).unwrap();
        self.wait(0);
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        let agent = |task: &Task| {
            let is_pulling = self.pulling.contains(task.service_id.as_str());
            let is_stopping = self.stopping.contains(task.service_id.as_str());
            healthy_agent(task).filter(|next| match next {
                TaskState::Ready => !is_pulling,
                TaskState::Shutdown => !is_stopping,
                _ => true,
            })
        };
        let span = Duration::from_secs(seconds);
        self.run.settle_for(span, &agent).unwrap();
        self.now += span;
    }

    pub(super) fn deploy(
        &mut self,
        name: &str,
        networks: &[&str],
        edit: impl FnOnce(&mut ServiceSpec),
    ) {
        let mut service = service(name, name, networks);
        edit(service.spec.get_or_insert_default());
        self.write(create(service));
    }

    /// Deploys a job that runs every minute and is not retried, and waits for its first run.
    pub(super) fn scheduled_job(&mut self, name: &str) {
        self.deploy(name, &[], |spec| {
            set_mode(spec, Mode::ReplicatedJob(ReplicatedJob::default()));
            let restart = task_spec(spec).restart.get_or_insert_default();
            restart.set_condition(RestartCondition::None);
            spec.schedule = Some(JobSchedule {
                cron: "* * * * *".to_owned(),
                ..JobSchedule::default()
            });
        });
        self.wait(60);
    }

    /// Gives a service a new image.
    pub(super) fn update_image(&mut self, name: &str) {
        let mut service = Service::clone(self.state().service(name).unwrap());
        let task = task_spec(service.spec.get_or_insert_default());
        task.container.get_or_insert_default().image = "next".to_owned();
        service.revision = service.revision.max(1) + 1;
        self.write(update(service));
    }

    /// Ends the tasks that `chosen` selects, with a reason code and an exit code. Their log is "oops".
    pub(super) fn end_tasks(&mut self, chosen: impl Fn(&Task) -> bool, code: &str, exit_code: i32) {
        let tasks: Vec<_> = self
            .state()
            .tasks()
            .filter(|task| chosen(task))
            .cloned()
            .collect();
        assert!(!tasks.is_empty());
        for task in tasks {
            let state = match (code, task.state()) {
                ("", _) => TaskState::Complete,
                (_, TaskState::Running) => TaskState::Failed,
                _ => TaskState::Rejected,
            };
            let status = TaskStatus {
                state: state.into(),
                err: code.to_owned(),
                reason: Some(Reason {
                    code: code.to_owned(),
                    ..Reason::default()
                }),
                container: Some(ContainerStatus {
                    exit_code,
                    ..ContainerStatus::default()
                }),
                ..TaskStatus::default()
            };
            let logs = &mut self.host(&task.node_id).logs;
            logs.insert(task.id.clone(), vec!["oops".to_owned()]);
            let report = store_action::Action::TaskStatus(TaskStatusUpdate {
                task_id: task.id.clone(),
                status: Some(status),
            });
            self.run
                .write([StoreAction {
                    action: Some(report),
                }])
                .unwrap();
        }
        self.wait(0);
    }

    /// Ends the running tasks of a service. An empty `code` means success.
    pub(super) fn exit(&mut self, name: &str, code: &str, exit_code: i32) {
        self.end_tasks(
            |task| task.service_id == name && is_running(task),
            code,
            exit_code,
        );
    }

    /// Rejects the tasks that are pulling their image.
    pub(super) fn reject(&mut self, code: &str) {
        self.end_tasks(|task| task.state() == TaskState::Preparing, code, 0);
    }

    pub(super) fn host(&mut self, id: &str) -> &mut HostFacts {
        self.facts.hosts.get_mut(id).unwrap().as_mut().unwrap()
    }

    pub(super) fn drain(&mut self, id: &str) {
        let mut node = Node::clone(self.state().node(id).unwrap());
        let spec = node.spec.get_or_insert_default();
        spec.set_availability(NodeAvailability::Drain);
        spec.rolling_drain = true;
        self.write(update(node));
        self.wait(60);
    }

    pub(super) fn set_availability(&mut self, id: &str, availability: NodeAvailability) {
        let mut node = Node::clone(self.state().node(id).unwrap());
        node.spec
            .get_or_insert_default()
            .set_availability(availability);
        self.write(update(node));
    }

    /// Makes `id` and each other node report `hop` about the path between them.
    pub(super) fn report_paths(&mut self, id: &str, hop: &Hop) {
        let others = HOSTS.into_iter().filter(|other| *other != id);
        for (from, to) in others.flat_map(|other| [(id, other), (other, id)]) {
            if let Some(Ok(host)) = self.facts.hosts.get_mut(from) {
                host.network_faults.push(Hop {
                    peer_id: to.to_owned(),
                    ..hop.clone().on("back")
                });
            }
        }
    }

    pub(super) fn block(&mut self, id: &str, kind: HopKind) {
        self.report_paths(id, &kind.broken("no response", "open the firewall"));
    }

    /// Switches a host off. The managers have not marked it as down yet.
    pub(super) fn power_off(&mut self, id: &str) {
        self.facts
            .hosts
            .insert(id.to_owned(), Err("no response".to_owned()));
        self.block(id, HopKind::Path);
        self.block(id, HopKind::Encryption);
        for member in &mut self.facts.members {
            member.reachable &= member.node_id.as_str() != id;
        }
    }

    /// Switches a host off, and waits until the managers have reacted.
    pub(super) fn lose(&mut self, id: &str) {
        self.power_off(id);
        self.facts.hosts.remove(id);
        self.write(observe(id, NodeState::Down));
        self.wait(60);
    }

    pub(super) fn lose_quorum(&mut self) {
        self.power_off("h2");
        self.power_off("h3");
        "the managers have lost their quorum".clone_into(&mut self.facts.outdated);
    }
}
