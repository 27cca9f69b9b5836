//! `swarm whatif`: runs the real orchestrator and scheduler on a copy of the state. Pure.

mod recovery;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager::dry_run::{DryRun, healthy_agent};
use swarm_manager::images::kept;
use swarm_manager::orchestrator::view::{is_lost, is_wanted};
use swarm_proto::actions::{create, update};
use swarm_proto::defaults::NO_SUITABLE_NODE;
use swarm_proto::level::LEVEL;
use swarm_proto::task_model::is_counted;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    Cause, ForecastResponse, Node, NodeDescription, NodeObservation, NodeSpec, NodeState,
    NodeStatus, ReplicatedMode, Resources, Service, ServiceForecast, ServiceMode, StandbyAge,
    StoreAction, Task, TaskForecast, TaskState,
};
use swarm_store::State;

use crate::display;

/// Maximum number of tasks simulated, which bounds the load on the manager.
const TASKS_MAX: u64 = 20_000;
/// How much time is simulated. It must be long enough for a rolling update, which monitors each
/// task for some seconds.
const SPAN: Duration = Duration::from_secs(15 * 60);
/// Maximum cluster size (nodes × tasks) for which the loss of each node is simulated in turn.
const SURVIVAL_CHECK_MAX: usize = 100_000;
/// Maximum number of nodes, and of tasks per node, listed in a single-point-of-failure message.
const NAMES_SHOWN: usize = 3;
/// Why a task waits that stays on its lost node.
const KEPT: &str = "its node is down";
/// Why a task may not start whose image no other node can supply.
const NEEDS_LOGIN: &str = "it can start only if the registry still accepts the stored login, because no other node can supply its image";
/// Why a task cannot start whose pushed image is only on lost nodes.
const NEEDS_PUSH: &str =
    "all nodes that keep its image would be lost: it would have to be pushed again";

/// A hypothetical change to the cluster.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// The node with this ID goes down.
    Down(String),
    /// A node with these resources joins.
    Add(Resources),
    /// A service gets a new image, a new replica count, or both.
    Service {
        /// The service's ID.
        id: String,
        /// The new image; empty to keep the current one.
        image: String,
        /// The new replica count; `None` to keep the current one.
        replicas: Option<u64>,
    },
}

/// The placement of one replica's task: its node, or the reason why it is unscheduled.
#[derive(Clone, Debug, Default, PartialEq)]
struct SlotState {
    task: String,
    name: String,
    node: String,
    runs: bool,
    waits: String,
    cause: Cause,
    /// The bound directories with data on its node.
    directories: Vec<String>,
    /// The standbys whose promotion would let it run.
    standbys: Vec<StandbyAge>,
}

/// The placement of each replica, keyed by service ID and then by slot number or, for a global
/// service, node ID.
type Slots = BTreeMap<String, BTreeMap<(u64, String), SlotState>>;

fn slots(state: &State) -> Slots {
    let mut slots = Slots::new();
    for task in state
        .tasks()
        .filter(|task| is_counted(task) && task.run == 0)
    {
        let lost = state.node(&task.node_id).is_some_and(|node| is_lost(node));
        let by = if task.slot == 0 { &*task.node_id } else { "" };
        let of_service = slots.entry(task.service_id.clone()).or_default();
        let slot = of_service.entry((task.slot, by.to_owned())).or_default();
        let runs = task.state() == TaskState::Running && !lost;
        // During a replacement two tasks share the slot; prefer the running one.
        if slot.runs && !runs {
            continue;
        }
        let (waits, cause) = match &task.status {
            _ if runs => Default::default(),
            Some(status) if task.node_id.is_empty() && !status.err.is_empty() => {
                (status.err.clone(), task.diagnosis().cause())
            }
            _ => (KEPT.to_owned(), Cause::NotReplaced),
        };
        let directories = task
            .written_mounts()
            .filter(|it| it.is_data_directory(task.mount_facts()));
        *slot = SlotState {
            directories: directories
                .filter_map(|it| task.volume_name_on(it, state.node(&task.node_id)?))
                .collect(),
            task: task.id.clone(),
            name: display::task(state, task),
            node: task.node_id.clone(),
            runs,
            waits,
            cause,
            standbys: Vec::new(),
        };
    }
    slots
}

/// Describes how losing the nodes in `lost` would break quorum. Returns `None` if it would not.
#[must_use]
pub fn quorum(state: &State, lost: &[&str]) -> Option<String> {
    let managers = state.nodes().filter(|node| node.manager_status.is_some());
    let (mut all, mut left) = (0, 0);
    for node in managers {
        all += 1;
        left += usize::from(!is_lost(node) && !lost.contains(&node.id.as_str()));
    }
    let needed = all / 2 + 1;
    (left < needed && all > 0).then(|| {
        format!(
            "{left} of {} would be left, and quorum needs {needed}: no changes would be possible, and no task would be rescheduled",
            display::count(all, "manager")
        )
    })
}

/// Simulates `changes` and reports their effect on tasks.
///
/// # Errors
/// Fails if there are too many tasks to simulate, or if the store rejects a change.
pub fn forecast(
    state: &State,
    now: Duration,
    changes: &[Change],
) -> Result<ForecastResponse, String> {
    let added = changes.iter().map(|change| match change {
        Change::Service { replicas, .. } => replicas.unwrap_or_default(),
        _ => 0,
    });
    let baseline = Baseline::new(state, now, added.fold(0, u64::saturating_add))?;
    let mut outcome = baseline.simulate(changes)?;
    recovery::add(&mut outcome, now)?;
    Ok(baseline.describe(outcome))
}

/// The cluster after some changes.
struct Outcome {
    dry_run: DryRun,
    slots: Slots,
    /// The result of [`quorum`].
    quorum: Option<String>,
}

/// The cluster after pending scheduling and updates have finished. Forecasts start from it, so that
/// they do not report that work as an effect of their changes.
struct Baseline {
    dry_run: DryRun,
    slots: Slots,
}

impl Baseline {
    /// `added` is the number of tasks that a forecast may add.
    fn new(state: &State, now: Duration, added: u64) -> Result<Self, String> {
        let tasks = added.saturating_add(state.tasks().count() as u64);
        if tasks > TASKS_MAX {
            return Err(format!(
                "cannot simulate {tasks} tasks: whatif simulates at most {TASKS_MAX}"
            ));
        }
        let mut dry_run = DryRun::new(state.clone(), now);
        dry_run.settle_for(SPAN, &instant_agent)?;
        let slots = slots(dry_run.state());
        Ok(Self { dry_run, slots })
    }

    /// Returns the effect on tasks, without the ways to recover.
    fn forecast(&self, changes: &[Change]) -> Result<ForecastResponse, String> {
        Ok(self.describe(self.simulate(changes)?))
    }

    fn describe(&self, outcome: Outcome) -> ForecastResponse {
        ForecastResponse {
            services: compare(outcome.dry_run.state(), &self.slots, &outcome.slots),
            quorum: outcome.quorum.unwrap_or_default(),
        }
    }

    fn simulate(&self, changes: &[Change]) -> Result<Outcome, String> {
        let mut dry_run = self.dry_run.fork();
        let lost = changes.iter().filter_map(|change| match change {
            Change::Down(id) => Some(id.as_str()),
            _ => None,
        });
        let quorum = quorum(dry_run.state(), &lost.collect::<Vec<_>>());
        for (at, change) in changes.iter().enumerate() {
            let action = action(dry_run.state(), change, at)?;
            dry_run.write([action])?;
        }
        let before = dry_run.state().clone();
        if quorum.is_none() {
            dry_run.settle_for(SPAN, &instant_agent)?;
        }
        let (after, mut placed) = (dry_run.state(), slots(dry_run.state()));
        for slot in placed.values_mut().flat_map(BTreeMap::values_mut) {
            if slot.runs && lacks_image(&before, after, &slot.task) == Some(true) {
                (slot.runs, slot.cause) = (false, Cause::RegistryDenied);
                NEEDS_LOGIN.clone_into(&mut slot.waits);
            } else if slot.runs && lacks_pushed_image(&before, after, &slot.task) == Some(true) {
                (slot.runs, slot.cause) = (false, Cause::PushedImageUnavailable);
                NEEDS_PUSH.clone_into(&mut slot.waits);
            }
        }
        Ok(Outcome {
            dry_run,
            slots: placed,
            quorum,
        })
    }
}

/// Whether the task is new in `after`, and only lost nodes keep or run its pushed image.
fn lacks_pushed_image(before: &State, after: &State, id: &str) -> Option<bool> {
    let task = after.task(id).filter(|_| before.task(id).is_none())?;
    let named = &task.container().filter(|it| it.image_in_cluster)?.image;
    let image = before.images().find(|it| it.has_reference(named))?;
    let users = before.tasks_of_service(&task.service_id).filter(|it| {
        it.state() == TaskState::Running && it.container().is_some_and(|it| it.image == *named)
    });
    let mut sources = image.holders().chain(users.map(|it| it.node_id.as_str()));
    Some(sources.all(|id| after.node(id).is_none_or(|it| is_lost(it))))
}

/// Whether the task is new in `after`, and the cluster cannot supply an image that it has run before.
fn lacks_image(before: &State, after: &State, id: &str) -> Option<bool> {
    let task = after.task(id).filter(|_| before.task(id).is_none())?;
    let (image, node) = (&task.container()?.image, after.node(&task.node_id)?);
    let mut earlier = before
        .tasks_of_service(&task.service_id)
        .filter_map(|it| it.container());
    Some(kept::depends_on_login(before, task, node) && earlier.any(|it| it.image == *image))
}

/// A [`healthy_agent`] that skips the intermediate states of a start, because each report costs a
/// pass of the orchestrator over all services.
fn instant_agent(task: &Task) -> Option<TaskState> {
    let next = healthy_agent(task)?;
    Some(next.max(task.desired_state().min(TaskState::Running)))
}

fn compare(state: &State, before: &Slots, after: &Slots) -> Vec<ServiceForecast> {
    let none = BTreeMap::new();
    let mut services = Vec::new();
    for service in state.services() {
        let old = before.get(&service.id).unwrap_or(&none);
        let new = after.get(&service.id).unwrap_or(&none);
        let host = |id: &str| match id {
            "" => String::new(),
            id => state.hostname_of(id).to_owned(),
        };
        let mut tasks = Vec::new();
        for (key, now) in new {
            let then = old.get(key);
            let same = then.is_some_and(|then| then.task == now.task && then.runs == now.runs);
            if same {
                continue;
            }
            let left = then.filter(|then| now.runs && then.node != now.node);
            tasks.push(TaskForecast {
                standbys: now.standbys.clone(),
                left_behind: left
                    .map(|then| then.directories.clone())
                    .unwrap_or_default(),
                name: now.name.clone(),
                from: then.map_or_else(String::new, |then| host(&then.node)),
                to: if now.runs {
                    host(&now.node)
                } else {
                    String::new()
                },
                waits: now.waits.clone(),
                cause: now.cause.into(),
            });
        }
        for (key, then) in old {
            if !new.contains_key(key) {
                tasks.push(TaskForecast {
                    name: then.name.clone(),
                    from: host(&then.node),
                    ..TaskForecast::default()
                });
            }
        }
        let running = |slots: &BTreeMap<(u64, String), SlotState>| {
            slots.values().filter(|slot| slot.runs).count() as u64
        };
        if !tasks.is_empty() {
            services.push(ServiceForecast {
                name: service.name().to_owned(),
                tasks,
                running_before: running(old),
                running_after: running(new),
            });
        }
    }
    services.sort_by(|a, b| a.name.cmp(&b.name));
    services
}

fn action(state: &State, change: &Change, at: usize) -> Result<StoreAction, String> {
    Ok(match change {
        Change::Down(id) => StoreAction::from(Action::NodeObservation(NodeObservation {
            node_id: id.clone(),
            status: Some(NodeStatus {
                state: NodeState::Down.into(),
                ..NodeStatus::default()
            }),
            description: None,
        })),
        Change::Add(resources) => {
            let like = state.nodes().find_map(|node| node.description.as_ref());
            let name = format!("new-{}", at + 1);
            let node = Node {
                id: name.clone(),
                spec: Some(NodeSpec::default()),
                description: Some(NodeDescription {
                    hostname: name,
                    platform: like.and_then(|like| like.platform.clone()),
                    resources: Some(*resources),
                    feature_level: LEVEL,
                    ..NodeDescription::default()
                }),
                status: Some(NodeStatus {
                    state: NodeState::Ready.into(),
                    ..NodeStatus::default()
                }),
                ..Node::default()
            };
            create(node)
        }
        Change::Service {
            id,
            image,
            replicas,
        } => {
            let service = state.service(id).ok_or("the service no longer exists")?;
            let mut changed = Service::clone(service);
            let spec = changed.spec.get_or_insert_default();
            if let Some(replicas) = replicas {
                let mode = spec.mode.and_then(|mode| mode.mode);
                if !matches!(mode, None | Some(Mode::Replicated(_))) {
                    return Err(format!(
                        "service {} is not a replicated service",
                        service.name()
                    ));
                }
                spec.mode = Some(ServiceMode {
                    mode: Some(Mode::Replicated(ReplicatedMode {
                        replicas: Some(*replicas),
                        autoscale: None,
                    })),
                });
            }
            if !image.is_empty() {
                let task = spec.task.get_or_insert_default();
                image.clone_into(&mut task.container.get_or_insert_default().image);
            }
            update(changed)
        }
    })
}

/// Why the cluster would not survive the loss of some node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Weakness {
    /// The most important reason, as a sentence.
    pub because: String,
    /// Each node that is a single point of failure: "h4 (volume of shop_db)".
    pub points: Vec<String>,
}

/// Checks that the cluster keeps quorum and that all running tasks recover after the loss of any
/// one node.
///
/// # Errors
/// Fails if it would not, or if the cluster is too large to tell.
pub fn survives_any_node(state: &State, now: Duration) -> Result<(), Weakness> {
    let ready: Vec<_> = state.nodes().filter(|node| !is_lost(node)).collect();
    let (critical, others): (Vec<&&Arc<Node>>, Vec<_>) = ready
        .iter()
        .partition(|node| node.manager_status.is_some() && quorum(state, &[&node.id]).is_some());
    let points = critical
        .iter()
        .map(|node| format!("{} (quorum)", node.hostname()));
    let mut points: Vec<String> = points.collect();
    let tasks = state.tasks().count();
    let managers = state.nodes().filter(|node| node.manager_status.is_some());
    let is_too_large = tasks * ready.len() > SURVIVAL_CHECK_MAX;
    let mut because = match (critical.first().map(|node| node.hostname()), managers.count()) {
        _ if state.nodes().count() < 2 => Some("there is only one node".to_owned()),
        _ if ready.len() < 2 => Some("all other nodes are down".to_owned()),
        (Some(name), 1) => Some(format!(
            "{name} is the only manager: add two more with `swarm node promote`"
        )),
        (Some(_), 2) => Some(
            "with two managers, losing either breaks quorum: add a third with `swarm node promote`".to_owned(),
        ),
        (Some(name), _) => Some(format!("without {name} the managers would lose their quorum")),
        (None, _) => is_too_large.then(|| format!(
            "the swarm is too large ({tasks} tasks on {} nodes) to simulate the loss of each node: use `swarm whatif --down NODE`",
            ready.len()
        )),
    };
    let baseline = LazyCell::new(|| Baseline::new(state, now, 0));
    let mut reasons = Vec::new();
    for node in others {
        if is_too_large || !state.tasks_on_node(&node.id).any(|task| is_wanted(task)) {
            continue;
        }
        let down = [Change::Down(node.id.clone())];
        let baseline = baseline.as_ref().map_err(String::clone);
        let result = match baseline.and_then(|baseline| baseline.forecast(&down)) {
            Ok(result) => result,
            Err(error) => {
                because.get_or_insert(error);
                break;
            }
        };
        let (mut stuck, mut causes) = (Vec::new(), Vec::new());
        for service in &result.services {
            let tasks = service.tasks.iter();
            let mut tasks = tasks
                .filter(|task| !task.waits.is_empty() && !task.from.is_empty())
                .peekable();
            causes.extend(tasks.peek().map(|task| {
                if task.cause().is_volume_affinity() {
                    format!("volume of {}", service.name)
                } else {
                    format!("only place for {}", service.name)
                }
            }));
            stuck.extend(tasks);
        }
        if let Some(reason) = single_point_of_failure(node.hostname(), &stuck) {
            reasons.push(reason);
            let causes = display::short_list(&causes, NAMES_SHOWN);
            points.push(format!("{} ({causes})", node.hostname()));
        }
    }
    let simulated = (!reasons.is_empty()).then(|| display::short_list(&reasons, NAMES_SHOWN));
    match because.or(simulated).or_else(|| already_stranded(state)) {
        Some(because) => Err(Weakness { because, points }),
        None => Ok(()),
    }
}

/// Names the replicas that no node can run even now, which the simulation of a loss does not show.
fn already_stranded(state: &State) -> Option<String> {
    let has_no_node = |task: &Task| match state.node(&task.node_id) {
        Some(node) => task.slot != 0 && is_lost(node),
        None => task
            .status
            .iter()
            .flat_map(|status| &status.reason)
            .any(|reason| reason.code == NO_SUITABLE_NODE),
    };
    let replicas = slots(state).into_values().flat_map(BTreeMap::into_values);
    let stranded =
        replicas.filter(|slot| state.task(&slot.task).is_some_and(|task| has_no_node(task)));
    let mut names: Vec<String> = stranded.map(|slot| slot.name).collect();
    names.sort();
    let listed = display::short_list(&names, NAMES_SHOWN);
    (!names.is_empty()).then(|| format!("there is already no node for {listed}"))
}

/// Describes why the `stuck` tasks would not recover from the loss of `host`. Returns `None` if
/// there are none.
fn single_point_of_failure(host: &str, stuck: &[&TaskForecast]) -> Option<String> {
    // Use a separate message for tasks that cannot move because their volumes are on this node. The
    // scheduler's message suggests removing the node, which is wrong for a simulated failure.
    let (pinned, others): (Vec<&TaskForecast>, Vec<&TaskForecast>) = stuck
        .iter()
        .copied()
        .partition(|task| task.cause().is_volume_affinity());
    let names = |tasks: &[&TaskForecast]| {
        let names: Vec<String> = tasks.iter().map(|task| task.name.clone()).collect();
        display::short_list(&names, NAMES_SHOWN)
    };
    let mut causes = Vec::new();
    if !pinned.is_empty() {
        causes.push(format!("it stores the volumes of {}", names(&pinned)));
    }
    let (kept, others): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|task| task.cause() == Cause::NotReplaced);
    if !kept.is_empty() {
        causes.push(format!("{} would not be replaced", names(&kept)));
    }
    if let Some(first) = others.first() {
        causes.push(format!(
            "{} could not move: {}",
            names(&others),
            first.waits
        ));
    }
    (!causes.is_empty()).then(|| {
        format!(
            "{host} is a single point of failure ({})",
            causes.join("; ")
        )
    })
}

#[cfg(test)]
mod tests {
    use swarm_store::testing::{cluster, create, node, service, transaction};

    use super::*;

    const NOW: Duration = Duration::from_secs(1_000_000);

    fn described(id: &str, memory: i64) -> Node {
        let mut node = node(id, "192.168.2.1");
        let description = node.description.get_or_insert_default();
        description.resources = Some(Resources {
            nano_cpus: 2_000_000_000,
            memory_bytes: memory,
        });
        description.feature_level = LEVEL;
        node
    }

    /// Builds three nodes with 4 GiB each and a service "web" that reserves `reserved` bytes per
    /// replica.
    fn running(replicas: u64, reserved: i64) -> State {
        let mut web = service("web", "web", &[]);
        let spec = web.spec.as_mut().unwrap();
        spec.mode = Some(ServiceMode {
            mode: Some(Mode::Replicated(ReplicatedMode {
                replicas: Some(replicas),
                autoscale: None,
            })),
        });
        let task = spec.task.get_or_insert_default();
        let resources = task.resources.get_or_insert_default();
        resources.reservations = Some(Resources {
            nano_cpus: 0,
            memory_bytes: reserved,
        });
        let nodes = ["h1", "h2", "h3"].map(|id| create(described(id, 4 << 30)));
        let made = [create(cluster("c"))].into_iter().chain(nodes);
        let made = made.chain([create(web)]);
        let state = State::default().apply(1, &transaction(made)).unwrap().state;
        let mut dry_run = DryRun::new(state, NOW);
        dry_run.settle(&healthy_agent).unwrap();
        dry_run.state().clone()
    }

    #[test]
    fn tasks_of_a_lost_node_are_rescheduled_or_report_why_not() {
        let state = running(3, 2 << 30);
        let down = [Change::Down("h2".to_owned())];
        let result = forecast(&state, NOW, &down).unwrap();
        let [web] = &result.services[..] else {
            panic!("{result:?}")
        };
        assert_eq!((web.running_before, web.running_after), (3, 3));
        let [moved] = &web.tasks[..] else {
            panic!("{web:?}")
        };
        assert_eq!(moved.from, "h2");
        assert!(["h1", "h3"].contains(&moved.to.as_str()), "{moved:?}");

        let state = running(3, 3 << 30);
        let result = forecast(&state, NOW, &down).unwrap();
        let stuck = &result.services[0].tasks[0];
        assert!(
            stuck.waits.contains("insufficient memory on 2 nodes"),
            "{stuck:?}"
        );
        // A forecast does not modify the state.
        assert!(state.tasks().all(|task| task.state() == TaskState::Running));
    }

    #[test]
    fn a_task_does_not_move_without_its_pushed_image() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let mut dry_run = DryRun::new(running(0, 0), NOW);
        let mut web = Service::clone(dry_run.state().service("web").unwrap());
        let spec = web.spec.get_or_insert_default();
        spec.mode = None;
        let container = spec
            .task
            .get_or_insert_default()
            .container
            .get_or_insert_default();
        (container.image, container.image_in_cluster) = (format!("web:1@{digest}"), true);
        dry_run.write([update(web)]).unwrap();
        dry_run.settle(&healthy_agent).unwrap();
        let host = dry_run.state().tasks().next().unwrap().node_id.clone();
        let keeper = if host == "h1" { "h2" } else { "h1" };
        let mut image = swarm_proto::v1::ClusterImage {
            id: "image".to_owned(),
            name: "docker.io/library/web:1".to_owned(),
            digest,
            ..Default::default()
        };
        image.copies.entry(keeper.to_owned()).or_default().stored = true;
        dry_run.write([create(image)]).unwrap();
        let down = [host, keeper.to_owned()].map(Change::Down);
        let after = |down| forecast(dry_run.state(), NOW, down).unwrap().services[0].clone();
        assert_eq!(after(&down[..1]).running_after, 1);
        assert_eq!(after(&down).tasks[0].waits, NEEDS_PUSH);
    }

    #[test]
    fn forecasts_from_one_baseline_do_not_affect_each_other() {
        let state = running(4, 2 << 30);
        let baseline = Baseline::new(&state, NOW, 0).unwrap();
        for node in ["h1", "h2", "h3"] {
            let down = [Change::Down(node.to_owned())];
            let result = baseline.forecast(&down).unwrap();
            assert_eq!(result.services[0].running_after, 4);
            assert_eq!(Ok(result), forecast(&state, NOW, &down));
        }
    }

    #[test]
    fn a_simulated_task_reaches_its_desired_state_with_one_report() {
        let mut task = Task::default();
        for desired in [TaskState::Ready, TaskState::Running, TaskState::Shutdown] {
            task.set_desired_state(desired);
            task.status
                .get_or_insert_default()
                .set_state(TaskState::Assigned);
            assert_eq!(instant_agent(&task), Some(desired));
            task.status.get_or_insert_default().set_state(desired);
            assert_eq!(instant_agent(&task), None);
        }
    }

    #[test]
    fn new_nodes_take_pending_tasks_and_added_replicas() {
        let state = running(4, 3 << 30);
        let new = Change::Add(Resources {
            nano_cpus: 4_000_000_000,
            memory_bytes: 8 << 30,
        });
        let result = forecast(&state, NOW, std::slice::from_ref(&new)).unwrap();
        assert_eq!(result.services[0].tasks[0].to, "new-1");
        let more = Change::Service {
            id: "web".to_owned(),
            image: String::new(),
            replicas: Some(5),
        };
        let result = forecast(&state, NOW, &[new, more]).unwrap();
        assert_eq!(
            (
                result.services[0].running_before,
                result.services[0].running_after
            ),
            (3, 5)
        );
    }

    #[test]
    fn a_single_point_of_failure_is_named_without_advice_to_remove_it() {
        let task = |name: &str, waits: &str| TaskForecast {
            name: name.to_owned(),
            waits: waits.to_owned(),
            ..TaskForecast::default()
        };
        let mut db = task("db.1", "its volumes are on h4: `swarm node rm --force h4`");
        db.set_cause(Cause::VolumesOnNode);
        let web = task("web.2", "no suitable node");
        assert_eq!(single_point_of_failure("h4", &[]), None);
        assert_eq!(
            single_point_of_failure("h4", &[&db, &web]).unwrap(),
            "h4 is a single point of failure (it stores the volumes of db.1; web.2 could not move: no suitable node)"
        );
    }

    #[test]
    fn a_new_image_replaces_every_task() {
        let state = running(3, 0);
        let change = Change::Service {
            id: "web".to_owned(),
            image: "web:2".to_owned(),
            replicas: None,
        };
        let result = forecast(&state, NOW, &[change]).unwrap();
        assert_eq!(result.services[0].tasks.len(), 3);
        assert_eq!(result.services[0].running_after, 3);
    }
}
