//! What the managers would do: their own decisions, on a copy of the state. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager::orchestrator::view::{availability, is_lost, is_wanted};
use swarm_manager::rehearsal::{Rehearsal, without_trouble};
use swarm_proto::level::LEVEL;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ForecastResponse, Node, NodeAvailability, NodeDescription, NodeObservation, NodeSpec,
    NodeState, NodeStatus, Object, ReplicatedMode, Resources, Service, ServiceForecast,
    ServiceMode, StoreAction, Task, TaskForecast, TaskState, store_action,
};
use swarm_store::State;

use crate::words;

/// Larger clusters are not rehearsed: a manager has better things to do.
const TASKS_MAX: u64 = 20_000;
/// Time that passes in it: an update watches each task for some seconds.
const SPAN: Duration = Duration::from_secs(15 * 60);
/// Nodes times tasks that are rehearsed to find out whether each node may be lost.
const EACH_MAX: usize = 100_000;

/// Something that may happen.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// This node (ID) is lost.
    Down(String),
    /// A node with these resources comes.
    Add(Resources),
    /// A service (ID) gets this image, if any, and so many replicas, if any.
    Service {
        /// Which.
        id: String,
        /// Empty = as it is.
        image: String,
        /// `None` = as it is.
        replicas: Option<u64>,
    },
}

/// Where the task of a place is, or why it is nowhere.
#[derive(Clone, Debug, Default, PartialEq)]
struct Place {
    task: String,
    name: String,
    node: String,
    runs: bool,
    waits: String,
}

/// By service, and slot or node.
type Places = BTreeMap<String, BTreeMap<(u64, String), Place>>;

fn places(state: &State) -> Places {
    let mut places = Places::new();
    for task in state
        .tasks()
        .filter(|task| is_wanted(task) && task.run == 0)
    {
        let lost = state.node(&task.node_id).is_some_and(|node| is_lost(node));
        let by = if task.slot == 0 { &*task.node_id } else { "" };
        let of_service = places.entry(task.service_id.clone()).or_default();
        let place = of_service.entry((task.slot, by.to_owned())).or_default();
        let runs = task.state() == TaskState::Running && !lost;
        // While it is replaced, two have the place.
        if place.runs && !runs {
            continue;
        }
        let status = task.status.as_ref();
        *place = Place {
            task: task.id.clone(),
            name: words::task(state, task),
            node: task.node_id.clone(),
            runs,
            waits: match (task.node_id.is_empty(), status) {
                (true, Some(status)) => status.err.clone(),
                _ => String::new(),
            },
        };
    }
    places
}

/// Why the managers could not decide anything without these nodes; `None` = they could.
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
            "{left} of {} would be left, and {needed} are needed: nothing could be changed, and no task would be moved",
            words::count(all, "manager")
        )
    })
}

/// What would become of the tasks.
///
/// # Errors
/// The cluster is too large to be rehearsed, or refuses the change.
pub fn forecast(
    state: &State,
    now: Duration,
    changes: &[Change],
) -> Result<ForecastResponse, String> {
    let asked = changes.iter().map(|change| match change {
        Change::Service { replicas, .. } => replicas.unwrap_or_default(),
        _ => 0,
    });
    let tasks = asked.fold(state.tasks().count() as u64, u64::saturating_add);
    if tasks > TASKS_MAX {
        return Err(format!(
            "this would be {tasks} tasks: more than {TASKS_MAX} are not rehearsed"
        ));
    }
    let mut rehearsal = Rehearsal::new(state.clone(), now);
    // What is under way anyway.
    rehearsal.settle_for(SPAN, &without_trouble)?;
    let before = places(rehearsal.state());
    let lost = changes.iter().filter_map(|change| match change {
        Change::Down(id) => Some(id.as_str()),
        _ => None,
    });
    let quorum = quorum(state, &lost.collect::<Vec<_>>());
    for (at, change) in changes.iter().enumerate() {
        let action = action(rehearsal.state(), change, at)?;
        rehearsal.write([action])?;
    }
    if quorum.is_none() {
        rehearsal.settle_for(SPAN, &without_trouble)?;
    }
    let after = rehearsal.state();
    Ok(ForecastResponse {
        services: compare(after, &before, &places(after)),
        quorum: quorum.unwrap_or_default(),
    })
}

fn compare(state: &State, before: &Places, after: &Places) -> Vec<ServiceForecast> {
    let none = BTreeMap::new();
    let mut services = Vec::new();
    for service in state.services() {
        let old = before.get(&service.id).unwrap_or(&none);
        let new = after.get(&service.id).unwrap_or(&none);
        let host = |id: &str| match id {
            "" => String::new(),
            id => words::host(state, id).to_owned(),
        };
        let mut tasks = Vec::new();
        for (key, now) in new {
            let then = old.get(key);
            let same = then.is_some_and(|then| then.task == now.task && then.runs == now.runs);
            if same {
                continue;
            }
            tasks.push(TaskForecast {
                name: now.name.clone(),
                from: then.map_or_else(String::new, |then| host(&then.node)),
                to: if now.runs {
                    host(&now.node)
                } else {
                    String::new()
                },
                waits: match (now.runs, now.waits.as_str()) {
                    (true, _) => String::new(),
                    (false, "") => "its node is lost".to_owned(),
                    (false, waits) => waits.to_owned(),
                },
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
        let running = |places: &BTreeMap<(u64, String), Place>| {
            places.values().filter(|place| place.runs).count() as u64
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
    let wrap = |action| StoreAction {
        action: Some(action),
    };
    Ok(match change {
        Change::Down(id) => wrap(store_action::Action::NodeObservation(NodeObservation {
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
            wrap(store_action::Action::Create(Object::from(node)))
        }
        Change::Service {
            id,
            image,
            replicas,
        } => {
            let service = state.service(id).ok_or("the service is gone")?;
            let mut changed = Service::clone(service);
            let spec = changed.spec.get_or_insert_default();
            if let Some(replicas) = replicas {
                let mode = spec.mode.and_then(|mode| mode.mode);
                if !matches!(mode, None | Some(Mode::Replicated(_))) {
                    return Err(format!("service {} has no replicas", service.name()));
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
            wrap(store_action::Action::Update(Object::from(changed)))
        }
    })
}

/// Whether any one node may be lost, and everything that runs now runs again by itself; or why not.
pub fn survives_any_node(state: &State, now: Duration) -> Result<(), String> {
    let ready: Vec<_> = state.nodes().filter(|node| !is_lost(node)).collect();
    if ready.len() < 2 {
        return Err("there is only one node".to_owned());
    }
    for node in &ready {
        if node.manager_status.is_some() && quorum(state, &[&node.id]).is_some() {
            let managers = state.nodes().filter(|node| node.manager_status.is_some());
            return Err(match managers.count() {
                1 => format!(
                    "{} is the only manager: `swarm node promote` two others",
                    node.hostname()
                ),
                2 => "two managers need each other: `swarm node promote` a third one".to_owned(),
                _ => format!(
                    "without {} the managers would lose their quorum",
                    node.hostname()
                ),
            });
        }
    }
    let tasks = state.tasks().count();
    if tasks * ready.len() > EACH_MAX {
        return Err(format!(
            "{tasks} tasks on {} nodes are too many to try each: ask `swarm whatif --down NODE`",
            ready.len()
        ));
    }
    let holds = |node: &&&std::sync::Arc<Node>| {
        let drained = availability(node) == NodeAvailability::Drain;
        let mut tasks = state.tasks_on_node(&node.id);
        !drained && tasks.any(|task: &std::sync::Arc<Task>| is_wanted(task))
    };
    for node in ready.iter().filter(holds) {
        let answer = forecast(state, now, &[Change::Down(node.id.clone())])?;
        let mut tasks = answer.services.iter().flat_map(|service| &service.tasks);
        if let Some(stuck) = tasks.find(|task| !task.waits.is_empty() && !task.from.is_empty()) {
            return Err(format!(
                "without {} {} would wait: {}",
                node.hostname(),
                stuck.name,
                stuck.waits
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use swarm_store::testing::{cluster, create, node, service, transaction};

    use super::*;

    const NOW: Duration = Duration::from_secs(1_000_000);

    fn described(id: &str, memory: i64) -> Node {
        let mut node = node(id, "192.0.2.1");
        let description = node.description.get_or_insert_default();
        description.resources = Some(Resources {
            nano_cpus: 2_000_000_000,
            memory_bytes: memory,
        });
        description.feature_level = LEVEL;
        node
    }

    /// A cluster of three nodes with 4 GiB each, and a service "web" that reserves so much for each replica.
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
        let mut rehearsal = Rehearsal::new(state, NOW);
        rehearsal.settle(&without_trouble).unwrap();
        rehearsal.state().clone()
    }

    #[test]
    fn tasks_of_a_lost_node_go_elsewhere_or_say_why_not() {
        let state = running(3, 2 << 30);
        let down = [Change::Down("h2".to_owned())];
        let told = forecast(&state, NOW, &down).unwrap();
        let [web] = &told.services[..] else {
            panic!("{told:?}")
        };
        assert_eq!((web.running_before, web.running_after), (3, 3));
        let [moved] = &web.tasks[..] else {
            panic!("{web:?}")
        };
        assert_eq!(moved.from, "h2");
        assert!(["h1", "h3"].contains(&moved.to.as_str()), "{moved:?}");

        let state = running(3, 3 << 30);
        let told = forecast(&state, NOW, &down).unwrap();
        let stuck = &told.services[0].tasks[0];
        assert!(
            stuck.waits.contains("insufficient memory on 2 nodes"),
            "{stuck:?}"
        );
        // What is only asked changes nothing.
        assert!(state.tasks().all(|task| task.state() == TaskState::Running));
    }

    #[test]
    fn new_nodes_take_what_waits_and_more_replicas_find_their_nodes() {
        let state = running(4, 3 << 30);
        let new = Change::Add(Resources {
            nano_cpus: 4_000_000_000,
            memory_bytes: 8 << 30,
        });
        let told = forecast(&state, NOW, std::slice::from_ref(&new)).unwrap();
        assert_eq!(told.services[0].tasks[0].to, "new-1");
        let more = Change::Service {
            id: "web".to_owned(),
            image: String::new(),
            replicas: Some(5),
        };
        let told = forecast(&state, NOW, &[new, more]).unwrap();
        assert_eq!(
            (
                told.services[0].running_before,
                told.services[0].running_after
            ),
            (3, 5)
        );
    }

    #[test]
    fn another_image_replaces_each_task() {
        let state = running(3, 0);
        let change = Change::Service {
            id: "web".to_owned(),
            image: "web:2".to_owned(),
            replicas: None,
        };
        let told = forecast(&state, NOW, &[change]).unwrap();
        assert_eq!(told.services[0].tasks.len(), 3);
        assert_eq!(told.services[0].running_after, 3);
    }
}
