//! Converts `depends_on` and `links` into service dependencies, and detects cycles.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Dependency, DependencyCondition, RestartCondition, ServiceMode, ServiceSpec,
};

use super::deploy::job;
use super::fields::{Field, Fields};
use super::yaml::Value;

/// A converted service whose dependencies are resolved later, once all services are converted.
pub struct PendingService<'a> {
    pub spec: ServiceSpec,
    pub field: Field<'a>,
    pub dependencies: Vec<DependsOn<'a>>,
    /// Whether `deploy.mode` is unset. If so, the service becomes a job when another service waits
    /// for it to complete.
    pub has_default_mode: bool,
}

pub struct DependsOn<'a> {
    service: String,
    condition: DependencyCondition,
    is_required: bool,
    /// Whether it is written in the list form. `docker stack deploy` ignores those, so one that
    /// cannot be met is dropped with a warning.
    is_advisory: bool,
    field: Field<'a>,
}

/// Reads the dependencies of a service from `depends_on` and `links`.
pub fn dependencies<'a>(service: &Fields<'a>) -> Vec<DependsOn<'a>> {
    let mut dependencies = Vec::new();
    let started = |name: &str, field: Field<'a>| DependsOn {
        service: name.to_owned(),
        condition: DependencyCondition::Started,
        is_required: true,
        is_advisory: true,
        field,
    };
    if let Some(given) = service.get("depends_on") {
        match &given.node.value {
            Value::Map(_) => dependencies.extend(
                given
                    .entries()
                    .into_iter()
                    .map(|(name, field)| long(name, field)),
            ),
            _ => {
                for item in given.one_or_more() {
                    dependencies.extend(item.text().map(|name| started(name, item.clone())));
                }
            }
        }
    }
    let known: BTreeSet<String> = dependencies
        .iter()
        .map(|dependency| dependency.service.clone())
        .collect();
    for link in service.items("links") {
        let Some(text) = link.text() else { continue };
        let (name, alias) = text.split_once(':').unwrap_or((text, text));
        if name != alias {
            link.warn(format!(
                "the alias is ignored: give {name} the alias {alias} in its `networks`"
            ));
        }
        if !known.contains(name) {
            dependencies.push(started(name, link));
        }
    }
    dependencies
}

fn long<'a>(name: &str, field: Field<'a>) -> DependsOn<'a> {
    let fields = field.map(&["condition", "required", "restart"]);
    let condition = fields.get("condition").and_then(|field| {
        field.keyword(&[
            ("service_started", DependencyCondition::Started),
            ("service_healthy", DependencyCondition::Healthy),
            (
                "service_completed_successfully",
                DependencyCondition::Completed,
            ),
        ])
    });
    if let Some(restart) = fields
        .get("restart")
        .filter(|field| field.boolean() == Some(true))
    {
        restart.warn(format!(
            "has no effect: the service is not restarted when {name} is replaced"
        ));
    }
    let required = fields.get("required").and_then(|field| field.boolean());
    DependsOn {
        service: name.to_owned(),
        condition: condition.unwrap_or_default(),
        is_required: required.unwrap_or(true),
        is_advisory: false,
        field,
    }
}

/// Writes each service's dependencies into its spec. `inactive` lists the services that are left
/// out of the stack because none of their profiles is enabled.
pub fn resolve(services: &mut BTreeMap<String, PendingService<'_>>, inactive: &BTreeSet<String>) {
    let names: BTreeMap<String, String> = services
        .iter()
        .map(|(short, pending)| (short.clone(), pending.spec.name().to_owned()))
        .collect();
    let mut jobs = BTreeMap::new();
    for pending in services.values_mut() {
        pending
            .dependencies
            .retain(|dependency| exists(dependency, &names, inactive));
    }
    break_cycles(services);
    for pending in services.values_mut() {
        for dependency in &pending.dependencies {
            pending.spec.depends_on.push(Dependency {
                service: names[&dependency.service].clone(),
                condition: dependency.condition.into(),
            });
            if dependency.condition == DependencyCondition::Completed {
                jobs.insert(dependency.service.clone(), dependency.field.clone());
            }
        }
    }
    for (name, waiting) in jobs {
        if let Some(pending) = services.get_mut(&name) {
            as_job(&name, pending, &waiting);
        }
    }
    report_cycle(services);
}

fn exists(
    dependency: &DependsOn<'_>,
    names: &BTreeMap<String, String>,
    inactive: &BTreeSet<String>,
) -> bool {
    let name = &dependency.service;
    let exists = names.contains_key(name);
    if !exists && dependency.is_advisory && !inactive.contains(name) {
        let reason = format!("there is no service {name:?} in this stack");
        dependency.field.ignore(&reason);
    } else if !exists && dependency.is_required {
        dependency.field.problem(if inactive.contains(name) {
            format!("the service {name:?} is in an inactive profile: enable it with --profile, or set required: false")
        } else {
            format!("there is no service {name:?} in this stack")
        });
    }
    exists
}

/// Turns a service into a job, because another service waits for it to complete and only jobs can.
fn as_job(name: &str, pending: &mut PendingService<'_>, waiting: &Field<'_>) {
    let mode = pending.spec.mode.and_then(|mode| mode.mode);
    let replicas = match mode {
        Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)) => return,
        Some(Mode::Replicated(replicated)) if pending.has_default_mode => replicated.replicas,
        _ => {
            waiting.problem(format!(
                "cannot wait for {name} to complete, because it is not a job: set `deploy.mode: replicated-job` on that service"
            ));
            return;
        }
    };
    pending.spec.mode = Some(ServiceMode {
        mode: Some(job(replicas)),
    });
    let restart = pending.spec.task.as_ref().and_then(|task| task.restart);
    if restart.is_some_and(|policy| policy.condition() == RestartCondition::Any) {
        waiting.problem(format!(
            "cannot wait for {name} to complete, because it always restarts: set `restart: on-failure` on that service"
        ));
    }
    pending
        .field
        .warn("runs as a job, because another service waits for it to complete");
}

/// Drops each advisory dependency that closes a cycle, as found by a depth-first search.
fn break_cycles(services: &mut BTreeMap<String, PendingService<'_>>) {
    let mut closing = BTreeSet::new();
    let (mut seen, mut on_path) = (BTreeSet::new(), BTreeSet::new());
    for (root, pending) in services.iter() {
        if !seen.insert(root) {
            continue;
        }
        on_path.insert(root);
        let mut path = vec![(root, pending.dependencies.iter())];
        while let Some((name, dependencies)) = path.last_mut() {
            let name = *name;
            let Some(dependency) = dependencies.next() else {
                on_path.remove(name);
                path.pop();
                continue;
            };
            let next = &dependency.service;
            if seen.insert(next) {
                on_path.insert(next);
                path.push((next, services[next].dependencies.iter()));
            } else if on_path.contains(next) && dependency.is_advisory {
                let reason = format!("waiting for {next} would be a dependency cycle");
                dependency.field.ignore(&reason);
                closing.insert((name.clone(), next.clone()));
            }
        }
    }
    for (name, pending) in services {
        let closes = |on: &DependsOn<'_>| closing.contains(&(name.clone(), on.service.clone()));
        pending.dependencies.retain(|on| !closes(on));
    }
}

/// Reports a dependency cycle, if there is one.
fn report_cycle(services: &BTreeMap<String, PendingService<'_>>) {
    // Topological sort: repeatedly remove services whose dependencies are all removed.
    let mut missing: BTreeMap<&str, usize> = BTreeMap::new();
    let mut waiting: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, pending) in services {
        missing.insert(name, pending.dependencies.len());
        for dependency in &pending.dependencies {
            waiting.entry(&dependency.service).or_default().push(name);
        }
    }
    let mut free: Vec<&str> = missing
        .iter()
        .filter(|(_, count)| **count == 0)
        .map(|(name, _)| *name)
        .collect();
    while let Some(name) = free.pop() {
        missing.remove(name);
        for other in waiting.get(name).into_iter().flatten() {
            if let Some(count) = missing.get_mut(other) {
                *count -= 1;
                if *count == 0 {
                    free.push(other);
                }
            }
        }
    }
    // Each remaining service depends on another remaining one, so following dependencies must
    // lead into a cycle.
    let mut path: Vec<&str> = missing.keys().next().copied().into_iter().collect();
    while let Some(name) = path.last() {
        let next = services[*name]
            .dependencies
            .iter()
            .find(|dependency| missing.contains_key(dependency.service.as_str()));
        let Some(next) = next else { return };
        if let Some(start) = path.iter().position(|seen| *seen == next.service) {
            path.push(&next.service);
            let shown = path[start..].join(" → ");
            next.field.problem(format!("dependency cycle: {shown}"));
            return;
        }
        path.push(&next.service);
    }
}
