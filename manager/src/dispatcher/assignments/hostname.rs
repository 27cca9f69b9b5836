//! Computes the hostnames under which other containers resolve a task, and the slots of a service.

use swarm_proto::template::{Field, Input, Placeholders, Template};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{Node, Service, SlotHostnames, Task, TaskSpec};
use swarm_store::State;

/// Maximum length of a DNS name, in bytes.
const NAME_MAX: usize = 253;

/// Returns the task's hostname with its templates expanded, and with the task's domain name unless
/// it has a domain already. Returns `None` for the task's own ID, and for an invalid one.
pub(super) fn of(task: &Task, node: &Node) -> Option<String> {
    let spec = task.spec.as_ref()?;
    let text = match spec.container.as_ref()?.hostname.as_str() {
        "" => &task.kept_hostname,
        text => text,
    };
    let from = Placeholders::of(task, &node.id, Some(node.description.as_ref()?));
    qualified(from.expand(text, NAME_MAX)?, spec)
}

/// Returns the hostnames that the service's slots have with or without a task. Returns `None` for
/// the default hostname, and for one that depends on a task's ID or node.
pub(super) fn of_slots(state: &State, service: &Service) -> Option<SlotHostnames> {
    let template = template_of(service)?;
    if template.depends_on(Input::Task) || template.depends_on(Input::Node) {
        return None;
    }
    let last_slot = if template.depends_on(Input::Slot) {
        last_slot(state, service)?
    } else {
        0
    };
    let from = Placeholders {
        service_id: &service.id,
        ..Placeholders::sample(service.spec.as_ref()?.annotations.as_ref())
    };
    let pattern = template.expand(NAME_MAX, |field| match field {
        Field::Slot => "*".into(),
        field => from.value(field),
    })?;
    let mut pattern = qualified(pattern, service.task_spec()?)?;
    // A service that is scaled to zero must not hide the public name that it had as its hostname.
    if matches!(service.mode(), Mode::Replicated(mode) if mode.replicas == Some(0)) {
        pattern.truncate(pattern.find('.').unwrap_or(pattern.len()));
    }
    Some(SlotHostnames { pattern, last_slot })
}

/// Whether [`of_slots`] can change when a task of the service is created or deleted.
pub(super) fn depends_on_tasks(service: &Service) -> bool {
    template_of(service).is_some_and(|template| template.depends_on(Input::Slot))
}

fn template_of(service: &Service) -> Option<Template<'_, Field>> {
    Template::parse(&service.spec.as_ref()?.container()?.hostname).ok()
}

/// Returns the highest slot number, at least 1; `None` if the service's slots are nodes. Scaling
/// down can leave gaps, so the number of replicas is only a lower bound.
fn last_slot(state: &State, service: &Service) -> Option<u64> {
    let wanted = match service.mode() {
        Mode::Replicated(mode) => mode.replicas,
        Mode::ReplicatedJob(job) => job.total_completions.or(job.max_concurrent),
        Mode::Global(_) | Mode::GlobalJob(_) => return None,
    };
    let used = state.tasks_of_service(&service.id).map(|task| task.slot);
    Some(used.chain(wanted).fold(1, u64::max))
}

/// Appends the spec's domain name to a hostname that has none. Returns `None` for an empty one.
fn qualified(hostname: String, spec: &TaskSpec) -> Option<String> {
    let domain = spec.host.as_ref().map_or("", |host| &host.domainname);
    if hostname.is_empty() {
        None
    } else if domain.is_empty() || hostname.contains('.') {
        Some(hostname)
    } else {
        Some(format!("{hostname}.{domain}"))
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::NetworkId;
    use swarm_store::Store;
    use swarm_store::testing::{create, network, service, task, transaction};

    use super::super::{delta::Delta, touched::Row};
    use super::*;

    fn hostname(text: &str, domain: &str) -> Option<String> {
        let mut spec = TaskSpec::default();
        spec.container.get_or_insert_default().hostname = text.to_owned();
        spec.host.get_or_insert_default().domainname = domain.to_owned();
        let task = Task {
            slot: 2,
            spec: Some(spec.into()),
            ..Task::default()
        };
        let mut node = Node::default();
        node.description.get_or_insert_default().hostname = "h1".to_owned();
        of(&task, &node)
    }

    #[test]
    fn a_hostname_is_expanded_and_qualified() {
        for (text, domain, expected) in [
            ("rmq{{.Task.Slot}}", "", Some("rmq2")),
            ("{{.Node.Hostname}}", "example.com", Some("h1.example.com")),
            ("db.lan", "example.com", Some("db.lan")),
            ("", "example.com", None),
            ("{{.Unknown}}", "", None),
            (&"{{.Node.Hostname}}".repeat(200), "", None),
        ] {
            assert_eq!(hostname(text, domain).as_deref(), expected, "{text}");
        }
    }

    fn service_with(hostname: &str, replicas: u64) -> Service {
        let mut service = service("s", "db", &["n"]);
        let spec = service.spec.as_mut().unwrap();
        let task = spec.task.as_mut().unwrap();
        task.container.get_or_insert_default().hostname = hostname.to_owned();
        if let Some(Mode::Replicated(mode)) = &mut spec.mode.as_mut().unwrap().mode {
            mode.replicas = Some(replicas);
        }
        service
    }

    #[test]
    fn slots_have_hostnames_unless_those_depend_on_the_task_or_its_node() {
        for (text, replicas, expected) in [
            ("member{{.Task.Slot}}", 3, Some(("member*", 3))),
            ("member{{.Task.Slot}}", 0, Some(("member*", 1))),
            (
                "{{.Service.Name}}-{{.Task.Slot}}.lan",
                2,
                Some(("db-*.lan", 2)),
            ),
            ("mail", 3, Some(("mail", 0))),
            ("git.example.com", 1, Some(("git.example.com", 0))),
            ("git.example.com", 0, Some(("git", 0))),
            ("{{.Node.Hostname}}", 3, None),
            ("{{.Task.Name}}", 3, None),
            ("", 3, None),
        ] {
            let found = of_slots(&State::default(), &service_with(text, replicas));
            let found = found.as_ref().map(|it| (it.pattern.as_str(), it.last_slot));
            assert_eq!(found, expected, "{text}");
        }
    }

    #[test]
    fn nodes_learn_of_a_slot_above_the_number_of_replicas() {
        let service = service_with("member{{.Task.Slot}}", 2);
        let store = Store::new(State::default());
        let network = create(network("n", "net", "10.9.0.0/24"));
        let _ = store.commit(1, &transaction([network, create(service.clone())]));
        let prior = store.state();
        let pending = Task {
            slot: 5,
            ..task("t", "s", &["n"])
        };
        let _ = store.commit(2, &transaction([create(pending)]));
        assert_eq!(of_slots(&store.state(), &service).unwrap().last_slot, 5);
        let change = swarm_store::Change::between(&prior, store.state());
        let delta = Delta::new(&prior, &[change]).unwrap();
        assert!(delta.rows[&NetworkId::from("n")].contains(&Row::Service("s".into())));
    }
}
