//! Computes the hostname under which other containers resolve a task.

use swarm_proto::template::Placeholders;
use swarm_proto::v1::{Node, Task};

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
    let hostname = from.expand(text, NAME_MAX).filter(|it| !it.is_empty())?;
    let domain = spec.host.as_ref().map_or("", |host| &host.domainname);
    Some(match domain.is_empty() || hostname.contains('.') {
        true => hostname,
        false => format!("{hostname}.{domain}"),
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::TaskSpec;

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
}
