//! Property tests: the invariants that must hold after each of a series of random transactions.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use swarm_proto::defaults::REVISIONS;
use swarm_proto::jobs::RUNS_KEPT;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{
    AllocateRaftId, ApplyStaged, AssignTasks, Cluster, CreateTasks, EndpointMode, EndpointSpec,
    GlobalJob, JobRun, MovePhase, NewTask, NodeState, PortConfig, PublishMode, RunState,
    ServiceMode, StagedPart, StoreAction, SupersededCopy, Task, TaskAssignment, TaskState,
    service_mode, store_action,
};

use crate::kinds::holds_addresses;
use crate::testing::{
    cluster, create, network, node, observe, remove, report, service, task, transaction, update,
    volume, volume_move,
};
use crate::{AnyObject, Event, ObjectKind, State};

/// A random action of a user or component. The numbers select from a few IDs, so that steps
/// interact.
#[derive(Clone, Debug)]
enum Step {
    AddNetwork(u8, Option<u8>),
    /// Adds a subnet to a network.
    Grow(u8),
    /// Gives a service's first slot a static address on its first network.
    Pin(u8, u8),
    AddService(u8, Vec<u8>),
    ChangeService(u8, Vec<u8>, bool),
    /// Sets a service's ports, each as (number or 0 for any, bound to an address, host mode).
    Publish(u8, Vec<(u8, bool, bool)>),
    /// Turns a service into a job, or runs the job again.
    Force(u8),
    /// Stages a transaction part that creates a network. `ApplyStaged` applies all staged parts.
    Stage(u8, u8),
    ApplyStaged,
    AddIngress(u8),
    AddTask(u8, u8),
    /// Creates consecutive tasks: (first number, count, service).
    AddTasks(u8, u8, u8),
    Assign(u8, u8),
    /// Assigns consecutive tasks to consecutive nodes, some with an outdated version.
    AssignMany(u8, u8, u8),
    Desire(u8, TaskState),
    Report(u8, TaskState, i64),
    Routes(u8, u8),
    RaftId(u8),
    /// Creates or replaces a volume's record: (volume, node, bound slot).
    PutVolume(u8, u8, u8),
    /// Starts a move of a volume, or ends it: (move, volume).
    Move(u8, u8),
    Remove(ObjectKind, u8),
}

const STATES: [TaskState; 6] = [
    TaskState::Accepted,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Failed,
    TaskState::Orphaned,
];

fn step() -> impl Strategy<Value = Step> {
    let networks = || prop::collection::vec(0..3u8, 0..3);
    let ports = || prop::collection::vec((0..3u8, any::<bool>(), any::<bool>()), 0..3);
    let state = || prop::sample::select(&STATES[..]);
    let desired = prop::sample::select(&[TaskState::Ready, TaskState::Shutdown][..]);
    let kind = prop::sample::select(
        &[
            ObjectKind::Node,
            ObjectKind::Service,
            ObjectKind::Task,
            ObjectKind::Network,
            ObjectKind::ClusterVolume,
        ][..],
    );
    prop_oneof![
        2 => (0..3u8, prop::option::of(0..3u8)).prop_map(|(n, s)| Step::AddNetwork(n, s)),
        2 => (0..3u8, networks()).prop_map(|(s, n)| Step::AddService(s, n)),
        2 => (0..3u8, networks(), any::<bool>()).prop_map(|(s, n, vip)| Step::ChangeService(s, n, vip)),
        3 => (0..3u8, ports()).prop_map(|(s, p)| Step::Publish(s, p)),
        1 => (0..3u8).prop_map(Step::Grow),
        3 => (0..3u8, 0..6u8).prop_map(|(s, a)| Step::Pin(s, a)),
        2 => (0..3u8).prop_map(Step::AddIngress),
        2 => (0..3u8).prop_map(Step::Force),
        1 => (0..3u8, 0..3u8).prop_map(|(p, n)| Step::Stage(p, n)),
        1 => Just(Step::ApplyStaged),
        8 => (0..24u8, 0..3u8).prop_map(|(t, s)| Step::AddTask(t, s)),
        2 => (0..24u8, 1..6u8, 0..3u8).prop_map(|(t, n, s)| Step::AddTasks(t, n, s)),
        3 => (0..24u8, 0..3u8).prop_map(|(t, n)| Step::Assign(t, n)),
        3 => (0..24u8, 1..8u8, 0..3u8).prop_map(|(t, n, w)| Step::AssignMany(t, n, w)),
        1 => (0..24u8, desired).prop_map(|(t, d)| Step::Desire(t, d)),
        6 => (0..24u8, state(), 0..9i64).prop_map(|(t, s, at)| Step::Report(t, s, at)),
        1 => (0..3u8, 0..8u8).prop_map(|(n, r)| Step::Routes(n, r)),
        1 => (0..3u8).prop_map(Step::RaftId),
        2 => (0..3u8, 0..3u8, 0..3u8).prop_map(|(v, n, s)| Step::PutVolume(v, n, s)),
        1 => (0..3u8, 0..3u8).prop_map(|(m, v)| Step::Move(m, v)),
        3 => (kind, 0..24u8).prop_map(|(k, n)| Step::Remove(k, n)),
    ]
}

fn ids(prefix: &str, numbers: &[u8]) -> Vec<String> {
    let unique: BTreeSet<_> = numbers.iter().collect();
    unique
        .into_iter()
        .map(|number| format!("{prefix}{number}"))
        .collect()
}

/// Returns whether the task is still NEW, and so invisible to the scheduler and agents.
fn waits_for_address(task: &Task) -> bool {
    task.state() == TaskState::New
}

fn action(state: &State, step: &Step) -> Option<StoreAction> {
    let name = |prefix: &str, number: &u8| format!("{prefix}{number}");
    Some(match step {
        Step::AddNetwork(n, subnet) => {
            // Use small subnets, so that they get exhausted.
            let subnet =
                subnet.map_or_else(String::new, |s| format!("10.0.0.{}/29", s * 4 / 8 * 8));
            let mut made = network(&name("n", n), &name("net", n), &subnet);
            let spec = made.spec.as_mut()?;
            (spec.ipv6, spec.no_ipv4) = (*n > 0, *n == 2 && subnet.is_empty());
            create(made)
        }
        Step::Grow(n) => {
            let mut larger = (**state.network(&name("n", n))?).clone();
            larger.subnets.push(Default::default());
            update(Some(larger).filter(|larger| !larger.is(|spec| spec.no_ipv4))?)
        }
        Step::Pin(s, host) => {
            let mut changed = (**state.service(&name("s", s))?).clone();
            let wanted = changed.spec.as_mut()?.task.as_mut()?.networks.first_mut()?;
            let subnet = state.network(&wanted.target)?.cidrs().last()?;
            wanted.driver_opts.clear();
            wanted.add_slot_address(&subnet.hosts().nth((*host).into())?.to_string());
            update(changed)
        }
        Step::AddService(s, networks) => {
            let networks = ids("n", networks);
            let networks: Vec<_> = networks.iter().map(String::as_str).collect();
            create(service(&name("s", s), &name("svc", s), &networks))
        }
        Step::ChangeService(s, networks, vip) => {
            let networks = ids("n", networks);
            let networks: Vec<_> = networks.iter().map(String::as_str).collect();
            let mut changed = service(&name("s", s), &name("svc", s), &networks);
            changed.meta = state.service(&changed.id)?.meta;
            let mode = if *vip {
                EndpointMode::Vip
            } else {
                EndpointMode::Dnsrr
            };
            changed.spec.as_mut()?.endpoint = Some(EndpointSpec {
                mode: mode.into(),
                ports: Vec::new(),
            });
            update(changed)
        }
        Step::Publish(s, ports) => {
            let mut changed = (**state.service(&name("s", s))?).clone();
            let ports = ports.iter().map(|(number, at, host)| PortConfig {
                target_port: 80,
                published_port: number
                    .checked_sub(1)
                    .map_or(0, |number| 8000 + u32::from(number)),
                publish_mode: if *host {
                    PublishMode::Host.into()
                } else {
                    PublishMode::Ingress.into()
                },
                address: if *at {
                    "127.0.0.1".into()
                } else {
                    String::new()
                },
                ..PortConfig::default()
            });
            changed.spec.as_mut()?.endpoint = Some(EndpointSpec {
                ports: ports.collect(),
                ..EndpointSpec::default()
            });
            changed.revision += 1;
            update(changed)
        }
        Step::Force(s) => {
            let mut changed = (**state.service(&name("s", s))?).clone();
            let spec = changed.spec.as_mut()?;
            spec.mode = Some(ServiceMode {
                mode: Some(service_mode::Mode::GlobalJob(GlobalJob {})),
            });
            spec.task.get_or_insert_default().force_update += 1;
            update(changed)
        }
        Step::Stage(p, n) => create(StagedPart {
            id: name("p", p),
            actions: vec![create(network(&name("n", n), &name("net", n), ""))],
            ..StagedPart::default()
        }),
        Step::ApplyStaged => {
            let ids = state.staged_parts().map(|part| part.id.clone());
            let all = store_action::Action::ApplyStaged(ApplyStaged { ids: ids.collect() });
            StoreAction { action: Some(all) }
        }
        Step::AddIngress(n) => {
            let mut made = network(&name("n", n), "ingress", "");
            made.spec.as_mut()?.ingress = true;
            create(made)
        }
        Step::AddTask(t, s) => {
            let service = state.service(&name("s", s))?;
            let mut made = task(&name("t", t), &service.id, &[]);
            made.spec.clone_from(&service.spec.as_ref()?.task);
            create(made)
        }
        Step::AddTasks(t, count, s) => {
            let service = state.service(&name("s", s))?;
            let mut template = task("", &service.id, &[]);
            template.spec.clone_from(&service.spec.as_ref()?.task);
            let tasks = (*t..*t + *count).map(|number| NewTask {
                id: name("t", &number),
                slot: number.into(),
            });
            StoreAction {
                action: Some(store_action::Action::CreateTasks(CreateTasks {
                    template: Some(template),
                    tasks: tasks.collect(),
                })),
            }
        }
        Step::AssignMany(t, count, w) => {
            let assignments = (*t..*t + *count).map(|number| {
                let id = name("t", &number);
                let version = state.task(&id).and_then(|task| task.meta?.version);
                TaskAssignment {
                    task_id: id,
                    // Every fifth assignment has an outdated version.
                    expected_version: version.map_or(0, |version| version.index)
                        - u64::from(number % 5 == 4 && version.is_some()),
                    node_id: name("w", &((w + number) % 3)),
                    ..TaskAssignment::default()
                }
            });
            StoreAction {
                action: Some(store_action::Action::AssignTasks(AssignTasks {
                    named_like_containers: false,
                    assignments: assignments.collect(),
                })),
            }
        }
        Step::Assign(t, n) => {
            let mut changed = (**state.task(&name("t", t))?).clone();
            if waits_for_address(&changed) {
                return None;
            }
            changed.node_id = name("w", n);
            changed.status.as_mut()?.state = TaskState::Assigned.into();
            update(changed)
        }
        Step::Desire(t, desired) => {
            let mut changed = (**state.task(&name("t", t))?).clone();
            changed.desired_state = (*desired).into();
            update(changed)
        }
        Step::Report(t, reported, at) => {
            let id = name("t", t);
            if state.task(&id).is_none_or(|task| waits_for_address(task)) {
                return None;
            }
            report(&id, *reported, *at)
        }
        Step::Routes(n, r) => {
            let id = name("w", n);
            let mut changed = node(&id, "");
            changed.description.as_mut()?.routes = vec![format!("10.0.0.{}/29", r * 8)];
            match state.node(&id) {
                Some(known) => {
                    changed.meta = known.meta;
                    changed.manager_status.clone_from(&known.manager_status);
                    update(changed)
                }
                None => create(changed),
            }
        }
        Step::RaftId(n) => StoreAction {
            action: Some(store_action::Action::AllocateRaftId(AllocateRaftId {
                node_id: name("w", n),
                addr: "a:1".into(),
            })),
        },
        Step::PutVolume(v, n, slot) => {
            let slots = [("svc0", u64::from(*slot))];
            let mut new = volume(&name("v", v), "data", &name("w", n), &slots);
            let Some(old) = state.volume(&new.id) else {
                return Some(create(new));
            };
            new.meta = old.meta;
            new.superseded = vec![SupersededCopy {
                node_id: old.node_id.clone(),
                ..SupersededCopy::default()
            }];
            update(new)
        }
        Step::Move(m, v) => match state.volume_move(&name("m", m)) {
            Some(known) => {
                let mut ended = (**known).clone();
                ended.set_phase(MovePhase::Failed);
                update(ended)
            }
            None => {
                let moved = state.volume(&name("v", v))?;
                create(volume_move(&name("m", m), &moved.id, &moved.node_id, "w9"))
            }
        },
        Step::Remove(kind, n) => {
            let prefix = match kind {
                ObjectKind::Node => "w",
                ObjectKind::Service => "s",
                ObjectKind::Task => "t",
                ObjectKind::ClusterVolume => "v",
                _ => "n",
            };
            remove(*kind, &name(prefix, n))
        }
    })
}

/// Asserts that a slot has at most one volume of a name, and a volume at most one active move.
fn check_volumes(state: &State) {
    let mut slots = BTreeSet::new();
    for volume in state.volumes_after("") {
        for binding in &volume.bindings {
            let node = (binding.slot == 0).then_some(&volume.node_id);
            assert!(slots.insert((volume.name(), &binding.service_name, binding.slot, node)));
        }
        let moves = state.volume_moves().filter(|one| one.is_active());
        assert!(moves.filter(|one| one.includes(&volume.id)).count() <= 1);
    }
}

/// Asserts that each ingress port belongs to one service, and that revision histories are valid.
fn check_ports(state: &State) {
    let mut open: BTreeMap<(i32, u32, &str), &str> = BTreeMap::new();
    for service in state.services() {
        let endpoint = service.endpoint.as_ref().expect("filled in");
        for port in endpoint
            .ports
            .iter()
            .filter(|port| port.publish_mode() == PublishMode::Ingress)
        {
            assert_ne!(port.published_port, 0, "no number was chosen");
            for address in ["", "127.0.0.1"] {
                let key = (port.protocol, port.published_port, address);
                let other = open.get(&key).filter(|other| **other != service.id);
                assert_eq!(other, None, "{key:?} leads to two services");
            }
            open.insert(
                (port.protocol, port.published_port, &port.address),
                &service.id,
            );
        }
        assert_eq!(
            endpoint.ingress_network.is_empty(),
            !endpoint
                .ports
                .iter()
                .any(|port| port.publish_mode() == PublishMode::Ingress)
        );
        assert!(service.history.len() <= REVISIONS);
        let numbers: Vec<u64> = service
            .history
            .iter()
            .map(|revision| revision.number)
            .collect();
        assert!(numbers.is_sorted() && numbers.last().is_none_or(|last| *last < service.revision));
    }
    assert_eq!(state.publishes(), !open.is_empty());
}

/// Asserts that only a job's last run can be in progress, and that run numbers increase.
fn check_runs(state: &State) {
    for service in state.services() {
        let runs = &service.runs;
        let goes_on = |run: &JobRun| run.state() == RunState::Running;
        let earlier = runs.split_last().map_or(&[][..], |(_, earlier)| earlier);
        assert!(runs.len() <= RUNS_KEPT && !earlier.iter().any(goes_on));
        let numbers = runs.iter().map(|run| run.number);
        assert!(numbers.is_sorted_by(|a, b| a < b), "{runs:?}");
        let is_job = service.spec.as_ref().is_some_and(|spec| spec.is_job());
        assert!(!is_job || !runs.is_empty(), "a job without a run");
    }
}

/// Asserts that no address, VNI or subnet is allocated twice.
fn check_allocations(state: &State) {
    let mut held = BTreeSet::new();
    for node in state.nodes() {
        if let Some(attachment) = &node.ingress {
            let address = attachment.addresses.first().expect("it has one").clone();
            assert!(
                held.insert((attachment.network_id.clone(), address)),
                "{attachment:?} twice"
            );
        }
    }
    for service in state.services() {
        for vip in &service.endpoint.as_ref().expect("filled in").virtual_ips {
            assert!(
                held.insert((vip.network_id.clone(), vip.addr.clone())),
                "{vip:?} twice"
            );
        }
    }
    // The tasks of a slot share its static address.
    let mut slots = BTreeSet::new();
    for task in state.tasks().filter(|task| holds_addresses(task)) {
        let wanted = task.spec.iter().flat_map(|spec| &spec.networks);
        let own: Vec<_> = wanted.flat_map(|wanted| wanted.slot_addresses()).collect();
        for attachment in &task.networks {
            for address in &attachment.addresses {
                let key = (attachment.network_id.clone(), address.clone());
                let is_own =
                    own.contains(&(task.slot, swarm_proto::network::without_prefix(address)));
                let shared = is_own && !slots.insert((key.clone(), &task.service_id, task.slot));
                assert!(shared || held.insert(key), "{address} twice");
            }
        }
    }
    let mut vnis = BTreeSet::new();
    let mut subnets: Vec<ipnet::IpNet> = Vec::new();
    for network in state.networks() {
        for subnet in &network.subnets {
            assert!(vnis.insert(subnet.vni), "VNI {} twice", subnet.vni);
            let pool = subnet.pool.as_ref().expect("filled in");
            let net: ipnet::IpNet = pool.subnet.parse().expect("checked");
            for other in subnets.iter().filter(|_| !network.removing) {
                assert!(
                    !other.contains(&net) && !net.contains(other),
                    "{other} and {net}"
                );
            }
            assert!(
                !held.contains(&(network.id.clone(), format!("{}/29", pool.gateway))),
                "the gateway's address was given out"
            );
            if !network.removing {
                subnets.push(net);
            }
        }
    }
}

/// Asserts that each task either has its addresses or waits because a network is exhausted.
fn check_waiting(state: &State) {
    for task in state.tasks() {
        let wanted = task.spec.as_ref().map_or(0, |spec| spec.networks.len());
        // The task may also have an ingress attachment.
        let published = task
            .networks
            .iter()
            .filter(|attachment| attachment.ingress)
            .count();
        assert!(published <= 1);
        let wanted = wanted + published;
        match task.state() {
            TaskState::New => assert!(task.networks.is_empty()),
            state => assert!(task.networks.len() == wanted || is_terminal(state)),
        }
        if task.state() == TaskState::New && task.desired_state <= TaskState::Running as i32 {
            let status = task.status.as_ref().expect("filled in");
            assert_eq!(
                status.reason.as_ref().expect("says why").code,
                "address-pool-exhausted"
            );
        }
    }
}

fn check_events(events: &[Event], index: u64) {
    for event in events {
        if let Event::Task {
            old: Some(old),
            new: Some(new),
        } = event
        {
            assert!(new.state() as i32 >= old.state() as i32);
            assert!(new.desired_state >= old.desired_state);
            assert!(old.node_id.is_empty() || old.node_id == new.node_id);
            assert!(!is_terminal(old.state()) || old.status == new.status);
        }
        let version = |object: Option<AnyObject>| object.map(|object| object.version());
        let (old, new) = (version(event.before()), version(event.after()));
        assert!(new.is_none_or(|new| new == index));
        assert!(old.is_none_or(|old| old <= index));
    }
}

/// Returns all objects, keyed by kind and ID.
fn objects(state: &State) -> BTreeMap<(i32, String), AnyObject> {
    let key = |object: &AnyObject| (object.kind() as i32, object.id().to_owned());
    state
        .objects()
        .map(|object| (key(&object), object))
        .collect()
}

/// Asserts that applying `changes_since` to `before` yields the objects of `after`.
fn check_difference(before: &State, after: &State) {
    let mut reached = objects(before);
    for event in after.changes_since(before) {
        let key = (event.kind() as i32, event.id().to_owned());
        assert_ne!(event.before(), event.after(), "no difference");
        let was = match event.after() {
            Some(new) => reached.insert(key, new),
            None => reached.remove(&key),
        };
        assert_eq!(was, event.before());
    }
    assert_eq!(reached, objects(after));
    assert_eq!(after.count(), reached.len());
}

fn small_cluster() -> Cluster {
    Cluster {
        default_addr_pool: vec!["10.0.0.0/26".into()],
        subnet_size: 29,
        ..cluster("c")
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, ..ProptestConfig::default() })]

    #[test]
    fn whatever_is_proposed_the_invariants_hold(
        script in prop::collection::vec(prop::collection::vec(step(), 1..4), 1..80),
    ) {
        let first = transaction([create(small_cluster()), create(node("w0", ""))]);
        let mut state = State::default().apply(1, &first).expect("valid").state;
        let mut log = vec![first];
        let mut raft_ids: BTreeMap<u64, String> = BTreeMap::new();
        for (position, steps) in script.iter().enumerate() {
            let index = position as u64 + 2;
            let actions = steps.iter().filter_map(|step| action(&state, step));
            let transaction = transaction(actions);
            let before = state.encode();
            match state.apply(index, &transaction) {
                Ok(applied) => {
                    check_events(&applied.events, index);
                    for event in &applied.events {
                        if let Event::Node { new: Some(node), .. } = event
                            && let Some(status) = &node.manager_status
                        {
                            let owner = raft_ids.entry(status.raft_id).or_insert_with(|| node.id.clone());
                            prop_assert_eq!(&*owner, &node.id, "a raft ID was given out twice");
                        }
                    }
                    prop_assert_eq!(&before, &state.encode(), "the old state has changed");
                    state = applied.state;
                }
                Err(_) => {
                    prop_assert_eq!(&before, &state.encode());
                    state = state.after_rejection(index, &transaction);
                }
            }
            log.push(transaction);
            check_allocations(&state);
            check_ports(&state);
            check_runs(&state);
            check_volumes(&state);
            check_waiting(&state);
            // Indexes and free addresses rebuilt from a snapshot must equal the live ones.
            let written = state.encode();
            let read = State::decode(&written[..]).expect("just written");
            prop_assert!(read == state, "{read:#?}\n{state:#?}");
        }
        let middle = script.len() / 2 + 1;
        let mut replica = State::default();
        for (position, transaction) in log.iter().enumerate() {
            let index = position as u64 + 1;
            replica = match replica.apply(index, transaction) {
                Ok(applied) => applied.state,
                Err(_) => replica.after_rejection(index, transaction),
            };
            if position == middle {
                check_difference(&replica, &state);
            }
        }
        prop_assert_eq!(replica.encode(), state.encode());
    }
}

#[test]
fn a_status_observation_keeps_the_node_description() {
    let state = State::default();
    let made = transaction([create(node("w0", "192.0.2.1"))]);
    let state = state.apply(1, &made).expect("valid").state;
    let seen = transaction([observe("w0", NodeState::Down)]);
    let state = state.apply(2, &seen).expect("valid").state;
    let node = state.node("w0").expect("kept");
    assert_eq!(node.status.as_ref().expect("set").state(), NodeState::Down);
    assert_eq!(
        node.description.as_ref().expect("kept").data_path_addr,
        "192.0.2.1"
    );
    let again = state.apply(3, &seen).expect("valid");
    assert!(again.events.is_empty(), "nothing new was seen");
}
