//! A Docker service as the source of an import, and how it is stopped and restored. Pure.
//!
//! One update stops a service, so `docker service rollback` undoes it. The update also stores what
//! it removes in a label, which makes Docker's own state the only record of an import's progress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::model::{Service, Task};
use crate::stack::NAMESPACE;

/// The label of a stopped service. Its value is a [`Saved`] as JSON.
const STOPPED: &str = "swarm.import.stopped";
/// A constraint that no node meets, which stops a global service.
const NO_NODE: &str = "node.id==swarm-import-stopped";
/// A constraint that every node meets. It marks the specs from [`Source::return_steps`].
const RETURNING: &str = "node.id!=swarm-import-returning";
/// Maximum time for Docker to stop a task, beyond its grace period.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// A service with two failed tasks within this time counts as crashing.
const CRASH_WINDOW: Duration = Duration::from_secs(120);
/// Maximum number of slots of a service without volumes that start where they ran, on either side.
pub const STEERED_MAX: usize = 200;

/// What Docker forgets when a service is stopped.
#[derive(Debug, Serialize, Deserialize)]
struct Saved {
    mode: Value,
    placement: Value,
    endpoint_spec: Value,
    ports: Value,
    slots: BTreeMap<u64, Option<String>>,
    /// See [`Source::stopped_after`].
    deployment: Option<u64>,
    #[serde(default)]
    images: BTreeSet<String>,
    #[serde(default)]
    is_down: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Docker runs its tasks, or would if it had replicas.
    Active,
    /// An import has stopped it.
    Stopped,
    /// Its tasks have ended, and Docker starts no new ones.
    Finished,
}

#[derive(Clone, Debug)]
pub struct Source {
    pub id: String,
    /// The spec as it is without the changes of an import.
    pub spec: Value,
    /// The published ports, with the numbers that Docker has assigned.
    pub ports: Value,
    /// Docker's slots, each with the ID of the node on which it last ran. Empty for a global
    /// service. A service without replicas has the slot that it would start first.
    pub slots: BTreeMap<u64, Option<String>>,
    pub phase: Phase,
    /// Whether Docker's spec has an import's changes. They outlive a `docker service scale`.
    pub is_changed: bool,
    /// Whether an update or a rollback has not completed, and tasks still run another version.
    pub is_half_updated: bool,
    /// The number of the stack's latest deployment in this cluster when an import stopped the
    /// service, or 0 if there was none. A later deployment shows that the import got to its end.
    pub stopped_after: Option<u64>,
    /// The IDs of the images that its last tasks ran.
    pub images: BTreeSet<String>,
    /// Whether some of its tasks do not run in Docker, or did not when an import stopped it.
    pub is_down: bool,
    /// The slots at the time of the stop, until all have been started again.
    data_nodes: BTreeMap<u64, Option<String>>,
    /// How many of those have been started again.
    returned: u64,
}

impl Source {
    /// `tasks` are the service's own.
    pub fn new(service: Service, tasks: &[&Task]) -> Self {
        let label = service.spec["Labels"][STOPPED].as_str();
        let saved: Option<Saved> = label.and_then(|text| serde_json::from_str(text).ok());
        let mut source = Self {
            is_half_updated: is_half_updated(&service, tasks),
            id: service.id,
            spec: service.spec,
            ports: service.endpoint["Ports"].clone(),
            slots: BTreeMap::new(),
            phase: Phase::Active,
            is_changed: saved.is_some(),
            stopped_after: None,
            images: BTreeSet::new(),
            is_down: false,
            data_nodes: BTreeMap::new(),
            returned: 0,
        };
        if let Some(saved) = saved {
            source.restore(saved);
        }
        if source.phase == Phase::Active {
            // Docker creates a task's successor as soon as it decides to restart it.
            let has_ended = |task: &&Task| {
                task.state() == "complete"
                    || (source.gives_up()
                        && source.replicas() > 0
                        && task.desired_state != "remove")
            };
            let has_ended = source.is_job() || tasks.iter().any(has_ended);
            if has_ended && !tasks.iter().any(|task| task.is_live()) {
                source.phase = Phase::Finished;
            } else {
                source.is_down = source.lacks_tasks(tasks);
            }
            if !source.is_global() {
                source.slots = slots(tasks, source.replicas().max(1));
            }
        }
        source
    }

    /// Whether the restart policy can leave a slot without a task.
    pub fn gives_up(&self) -> bool {
        let policy = &self.spec["TaskTemplate"]["RestartPolicy"];
        policy["Condition"] == "none" || policy["MaxAttempts"].as_u64().is_some_and(|it| it > 0)
    }

    fn lacks_tasks(&self, tasks: &[&Task]) -> bool {
        if self.is_global() {
            tasks
                .iter()
                .any(|it| matches!(&*it.desired_state, "ready" | "running") && !it.is_serving())
        } else {
            (tasks.iter().filter(|it| it.is_serving()).count() as u64) < self.replicas()
        }
    }

    /// Counts a service that keeps crashing as down, although its tasks may run at this moment.
    pub fn note_crashes(&mut self, tasks: &[&Task], now: jiff::Timestamp) {
        let is_recent = |task: &&&Task| {
            task.state() == "failed"
                && now.duration_since(task.created()).unsigned_abs() < CRASH_WINDOW
        };
        self.is_down |= self.phase == Phase::Active && tasks.iter().filter(is_recent).count() > 1;
    }

    fn restore(&mut self, saved: Saved) {
        let constraints = &self.spec["TaskTemplate"]["Placement"]["Constraints"];
        let has = |text| {
            constraints
                .as_array()
                .is_some_and(|all| all.contains(&json!(text)))
        };
        let (is_excluded, is_returning) = (has(NO_NODE), has(RETURNING));
        if is_excluded || is_returning {
            set(&mut self.spec["TaskTemplate"], "Placement", saved.placement);
        }
        if is_excluded || self.replicas() == 0 {
            (self.phase, self.slots) = (Phase::Stopped, saved.slots.clone());
            (self.stopped_after, self.is_down) = (saved.deployment, saved.is_down);
        } else {
            self.returned = self.replicas();
        }
        if self.phase == Phase::Stopped || is_returning {
            set(&mut self.spec, "Mode", saved.mode);
            (self.data_nodes, self.images) = (saved.slots, saved.images);
        }
        if self.spec["EndpointSpec"]["Ports"].is_null() {
            set(&mut self.spec, "EndpointSpec", saved.endpoint_spec);
            self.ports = saved.ports;
        }
        set(&mut self.spec["Labels"], STOPPED, Value::Null);
    }

    /// Returns the spec with the label that [`Self::restore`] reads.
    fn labelled_spec(
        &self,
        slots: &BTreeMap<u64, Option<String>>,
        deployment: Option<u64>,
        is_down: bool,
    ) -> Value {
        let mut spec = self.spec.clone();
        let saved = json!(Saved {
            mode: spec["Mode"].clone(),
            placement: spec["TaskTemplate"]["Placement"].clone(),
            endpoint_spec: spec["EndpointSpec"].clone(),
            ports: self.ports.clone(),
            slots: slots.clone(),
            deployment,
            images: self.images.clone(),
            is_down,
        });
        spec["Labels"][STOPPED] = saved.to_string().into();
        spec
    }

    /// Returns the spec that stops the service's tasks and frees its ports. `deployment` becomes
    /// [`Self::stopped_after`].
    pub fn stopped_spec(&self, deployment: Option<u64>) -> Value {
        let mut spec = self.labelled_spec(&self.slots, deployment, self.is_down);
        if self.is_global() {
            spec["TaskTemplate"]["Placement"]["Constraints"] = json!([NO_NODE]);
        } else {
            spec["Mode"] = json!({"Replicated": {"Replicas": 0}});
        }
        if let Some(endpoint) = spec.get_mut("EndpointSpec") {
            set(endpoint, "Ports", Value::Null);
        }
        spec
    }

    /// Returns the specs that start the slots one by one where they last ran, each with its number
    /// of replicas. `nodes` are the IDs of all Docker nodes.
    ///
    /// Docker does not return a task to its volume by itself. Each step admits the node of one more
    /// slot, which Docker prefers because it has no task yet. Running tasks are kept, because their
    /// nodes still meet the constraints.
    pub fn return_steps(&self, nodes: &[&str]) -> impl Iterator<Item = (u64, Value)> {
        let data_nodes = self.data_nodes();
        let last = self.replicas().min(data_nodes.len() as u64);
        (self.returned + 1..=last).map(move |replicas| {
            let mut spec = self.labelled_spec(&self.data_nodes, None, false);
            spec["Mode"] = json!({"Replicated": {"Replicas": replicas}});
            let constraints = &mut spec["TaskTemplate"]["Placement"]["Constraints"];
            let mut all = constraints.as_array().cloned().unwrap_or_default();
            let others = nodes
                .iter()
                .filter(|id| !data_nodes[..replicas as usize].contains(id));
            all.extend(others.map(|id| json!(format!("node.id!={id}"))));
            all.push(RETURNING.into());
            *constraints = all.into();
            (replicas, spec)
        })
    }

    /// Returns the Docker node of each slot that [`Self::return_steps`] starts, in order.
    pub fn data_nodes(&self) -> Vec<&str> {
        self.data_nodes
            .values()
            .filter_map(Option::as_deref)
            .collect()
    }

    /// Whether the constraints of [`Self::return_steps`] leave Docker a choice for some slot. It
    /// picks any admitted node with the fewest tasks.
    pub fn leaves_choice(&self) -> bool {
        let mut tasks: BTreeMap<&str, u64> = BTreeMap::new();
        self.data_nodes().into_iter().any(|home| {
            let before = tasks.remove(home).unwrap_or_default();
            let has_rival = tasks.values().any(|other| *other <= before);
            tasks.insert(home, before + 1);
            has_rival
        })
    }

    /// Returns the first slot that gets another number on the way back, because Docker numbers new
    /// slots without gaps.
    pub fn first_renumbered_slot(&self) -> Option<u64> {
        let ran = self.slots.iter().filter(|(_, home)| home.is_some());
        let mut pairs = (1..).zip(ran.map(|(slot, _)| *slot));
        pairs.find_map(|(number, slot)| (number != slot).then_some(slot))
    }

    /// Returns the spec that undoes the changes of an import.
    pub fn restored_spec(&self) -> Value {
        let mut spec = self.spec.clone();
        // Send an empty placement, as Docker's client does, for Docker to compare with the tasks'.
        if spec["TaskTemplate"]["Placement"].is_null() {
            spec["TaskTemplate"]["Placement"] = json!({});
        }
        spec
    }

    /// Returns the maximum time for Docker to stop the service's tasks.
    pub fn stop_timeout(&self) -> Duration {
        let grace = self.spec["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"].as_u64();
        STOP_TIMEOUT + Duration::from_nanos(grace.unwrap_or_default())
    }

    pub fn name(&self) -> &str {
        self.spec["Name"].as_str().unwrap_or_default()
    }

    pub fn stack(&self) -> Option<&str> {
        self.spec["Labels"][NAMESPACE].as_str()
    }

    pub fn image(&self) -> &str {
        self.spec["TaskTemplate"]["ContainerSpec"]["Image"]
            .as_str()
            .unwrap_or_default()
    }

    /// Returns the IDs or names of the networks that the service is attached to.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        let lists = [
            &self.spec["TaskTemplate"]["Networks"],
            &self.spec["Networks"],
        ];
        let attachments = lists.into_iter().filter_map(Value::as_array).flatten();
        attachments.filter_map(|attachment| attachment["Target"].as_str())
    }

    /// Whether the service is a job. Docker runs a job again after any update.
    pub fn is_job(&self) -> bool {
        self.has_mode(["ReplicatedJob", "GlobalJob"])
    }

    pub fn is_global(&self) -> bool {
        self.has_mode(["Global", "GlobalJob"])
    }

    /// Returns the number of replicas; 1 for other modes.
    pub fn replicas(&self) -> u64 {
        self.spec["Mode"]["Replicated"]["Replicas"]
            .as_u64()
            .unwrap_or(1)
    }

    /// Whether Docker runs tasks of the service, or may start one at any time.
    pub fn may_run(&self) -> bool {
        self.phase == Phase::Active && self.replicas() > 0
    }

    /// Returns each slot's number in Docker, its number here, and the Docker node on which it last
    /// ran. Our slots are numbered from 1 without gaps.
    pub fn numbered_slots(&self) -> impl Iterator<Item = (u64, u64, Option<&str>)> {
        let count = self.slots.len() as u64;
        let mut free = (1..=count).filter(|slot| !self.slots.contains_key(slot));
        self.slots.iter().map(move |(&theirs, node)| {
            let ours = if (1..=count).contains(&theirs) {
                theirs
            } else {
                free.next().unwrap_or(theirs)
            };
            (theirs, ours, node.as_deref())
        })
    }

    /// Whether a slot last ran on this Docker node.
    pub fn has_slot_on(&self, node_id: &str) -> bool {
        self.slots.values().flatten().any(|id| id == node_id)
    }

    fn has_mode(&self, modes: [&str; 2]) -> bool {
        modes.iter().any(|mode| !self.spec["Mode"][mode].is_null())
    }
}

/// Looks at the tasks too, because a paused update keeps its status after they have been replaced.
fn is_half_updated(service: &Service, tasks: &[&Task]) -> bool {
    let is_unfinished = matches!(
        service.update_status["State"].as_str(),
        Some("updating" | "paused" | "rollback_started" | "rollback_paused")
    );
    let wanted = &service.spec["TaskTemplate"]["ContainerSpec"];
    let is_outdated = |task: &&Task| task.is_serving() && task.spec["ContainerSpec"] != *wanted;
    is_unfinished && tasks.iter().any(is_outdated)
}

/// Sets a field of an object; `null` removes it.
fn set(object: &mut Value, key: &str, value: Value) {
    match (object.as_object_mut(), value) {
        (Some(object), Value::Null) => drop(object.shift_remove(key)),
        (Some(object), value) => drop(object.insert(key.to_owned(), value)),
        (None, _) => {}
    }
}

/// Returns the `count` current slots, each with the node on which it last ran. Docker's slot
/// numbers can have gaps, and its history can include slots that were scaled away.
fn slots(tasks: &[&Task], count: u64) -> BTreeMap<u64, Option<String>> {
    let mut tasks = tasks.to_vec();
    tasks.retain(|task| task.desired_state != "remove");
    tasks.sort_by_key(|task| Reverse((task.desired_state != "shutdown", task.created())));
    let last_node = |slot: u64| {
        let ran = tasks
            .iter()
            .filter(|task| task.slot == slot && task.has_run());
        // After a failed start-first update, the older task is the one that still runs.
        ran.max_by_key(|task| (task.is_serving(), task.created()))
            .map(|task| task.node_id.clone())
    };
    let mut slots = BTreeMap::new();
    for slot in tasks.iter().map(|task| task.slot).chain(1..=count) {
        if slots.len() as u64 == count {
            break;
        }
        slots.entry(slot).or_insert_with(|| last_node(slot));
    }
    slots
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(spec: Value, endpoint: Value, tasks: &[Task]) -> Source {
        let service = Service {
            spec,
            endpoint,
            ..Service::default()
        };
        Source::new(service, &tasks.iter().collect::<Vec<_>>())
    }

    fn task(slot: u64, node: &str, second: u8, state: &str) -> Task {
        let desired = if state == "running" {
            state
        } else {
            "shutdown"
        };
        Task {
            slot,
            node_id: node.to_owned(),
            created_at: format!("2026-01-01T00:00:{second:02}Z"),
            desired_state: desired.to_owned(),
            status: json!({"State": state, "ContainerStatus": {"ContainerID": "c"}}),
            ..Task::default()
        }
    }

    fn spec(mode: Value) -> Value {
        json!({"Name": "db", "Labels": {}, "TaskTemplate": {"Unknown": 1}, "Mode": mode,
            "EndpointSpec": {"Ports": [{"TargetPort": 80}]}})
    }

    fn replicas(count: u64) -> Value {
        json!({"Replicated": {"Replicas": count}})
    }

    #[test]
    fn a_stopped_service_yields_its_original_spec_ports_and_slots() {
        for mode in [json!({"Global": {}}), replicas(2)] {
            let ports = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 30001}]});
            let running = source(spec(mode), ports, &[task(1, "a", 0, "running")]);
            assert!(running.stopped_spec(None)["EndpointSpec"]["Ports"].is_null());
            let stopped = source(running.stopped_spec(None), Value::Null, &[]);
            assert_eq!(stopped.phase, Phase::Stopped);
            assert_eq!(
                (stopped.spec, stopped.ports, stopped.slots),
                (running.spec, running.ports, running.slots)
            );
        }
    }

    #[test]
    fn slots_return_to_their_nodes_one_by_one_and_after_a_crash() {
        let tasks = [task(1, "b", 0, "running"), task(3, "a", 0, "running")];
        let running = source(spec(replicas(2)), Value::Null, &tasks);
        let steps = |source: &Source| Vec::from_iter(source.return_steps(&["a", "b", "c"]));
        assert_eq!(steps(&running), []);
        let all = steps(&source(running.stopped_spec(None), Value::Null, &[]));
        let constraints = all
            .iter()
            .map(|(_, spec)| &spec["TaskTemplate"]["Placement"]["Constraints"]);
        assert_eq!(
            json!(Vec::from_iter(constraints)),
            json!([
                ["node.id!=a", "node.id!=c", RETURNING],
                ["node.id!=c", RETURNING]
            ])
        );
        let halfway = source(all[0].1.clone(), Value::Null, &tasks[..1]);
        assert_eq!(steps(&halfway), all[1..]);
        assert_eq!((halfway.phase, halfway.spec), (Phase::Active, running.spec));
    }

    #[test]
    fn a_slot_that_never_ran_does_not_keep_the_others_from_their_nodes() {
        let tasks = [task(1, "a", 0, "rejected"), task(2, "b", 0, "running")];
        let running = source(spec(replicas(2)), Value::Null, &tasks);
        let stopped = source(running.stopped_spec(None), Value::Null, &[]);
        let (_, first) = stopped.return_steps(&["a", "b"]).next().unwrap();
        assert_eq!(
            first["TaskTemplate"]["Placement"]["Constraints"],
            json!(["node.id!=a", RETURNING])
        );
    }

    #[test]
    fn a_stopped_service_that_a_user_scaled_up_is_active() {
        let mut scaled = source(spec(replicas(2)), Value::Null, &[]).stopped_spec(None);
        scaled["Mode"] = replicas(3);
        let found = source(scaled, Value::Null, &[]);
        assert_eq!(
            (found.phase, found.spec),
            (Phase::Active, spec(replicas(3)))
        );
    }

    #[test]
    fn a_slot_is_where_its_last_started_task_ran() {
        let tasks = [
            task(1, "old", 0, "failed"),
            task(1, "a", 1, "running"),
            task(2, "scaled-away", 2, "shutdown"),
            task(3, "b", 3, "failed"),
            task(3, "no-image", 4, "rejected"),
            task(1, "failed-update", 5, "failed"),
        ];
        let expected = [(1, Some("a".to_owned())), (3, Some("b".to_owned()))];
        assert_eq!(
            source(spec(replicas(2)), Value::Null, &tasks).slots,
            expected.into()
        );
    }

    #[test]
    fn a_task_that_the_restart_policy_has_given_up_is_finished() {
        for (policy, phase) in [
            (json!({"Condition": "none"}), Phase::Finished),
            (json!({"MaxAttempts": 3}), Phase::Finished),
            (json!({"Condition": "any", "MaxAttempts": 0}), Phase::Active),
        ] {
            let mut spec = spec(replicas(1));
            spec["TaskTemplate"]["RestartPolicy"] = policy;
            let failed = task(1, "a", 0, "failed");
            let ended = source(spec.clone(), Value::Null, std::slice::from_ref(&failed));
            assert_eq!(ended.phase, phase);
            let retried = source(spec, Value::Null, &[failed, task(1, "a", 1, "ready")]);
            assert_eq!((retried.phase, retried.is_down), (Phase::Active, true));
        }
    }

    #[test]
    fn a_service_that_keeps_crashing_is_down_also_after_its_stop() {
        let states = [(0, "failed"), (10, "failed"), (20, "running")];
        let tasks = states.map(|(second, state)| task(1, "a", second, state));
        for (now, is_down) in [("00:00:30", true), ("01:00:00", false)] {
            let mut found = source(spec(replicas(1)), Value::Null, &tasks);
            let now = format!("2026-01-01T{now}Z").parse().unwrap();
            found.note_crashes(&tasks.each_ref(), now);
            let stopped = source(found.stopped_spec(None), Value::Null, &[]);
            assert_eq!([found.is_down, stopped.is_down], [is_down; 2]);
        }
    }
}
