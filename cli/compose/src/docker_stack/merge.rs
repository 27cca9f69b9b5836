//! Finds the keys that `docker stack deploy` merges differently when it is given several files.

use std::collections::BTreeMap;

use crate::context::Context;
use crate::fields::Field;
use crate::yaml::{Mark, Node, Value};

/// Warns where Docker would merge `over` into `base` differently. Also removes from `base` each
/// port that `over` publishes again: Compose keeps both, which cannot be deployed.
pub fn reconcile(context: &Context<'_>, base: &mut Node, over: &Node) {
    let over = Field::new(context, over, "");
    for (section, members) in children(&over) {
        for (name, member) in children(&members) {
            let Some(old) = base.get_mut(section).and_then(|all| all.get_mut(name)) else {
                continue;
            };
            match section {
                "services" => service(old, &member),
                "networks" | "volumes" | "secrets" | "configs" => object(old, &member),
                _ => {}
            }
        }
    }
}

/// Returns the entries of a map, except those with a tag that turns merging off.
fn children<'a>(field: &Field<'a>) -> Vec<(&'a str, Field<'a>)> {
    let mut entries = if field.is_map() {
        field.entries()
    } else {
        Vec::new()
    };
    entries.retain(|(_, entry)| entry.node.mark == Mark::None);
    entries
}

fn warn(field: &Field<'_>, ours: &str, dockers: &str) {
    field.warn(format!(
        "{ours}, as in Compose; `docker stack deploy` {dockers}"
    ));
}

fn object(old: &Node, new: &Field<'_>) {
    if !covers(new.node, old) {
        let ours = "is merged with the definition in an earlier file";
        warn(new, ours, "replaces that definition");
    }
}

/// Returns whether merging `new` into `old` keeps nothing of `old`.
fn covers(new: &Node, old: &Node) -> bool {
    match &old.value {
        Value::Map(map) => map
            .iter()
            .all(|(key, old)| new.get(key).is_some_and(|new| covers(new, old))),
        Value::List(items) => items.iter().all(|old| {
            old.text().is_some() && new.items().iter().any(|new| new.text() == old.text())
        }),
        _ => true,
    }
}

fn service(base: &mut Node, over: &Field<'_>) {
    for (key, new) in children(over) {
        let Some(old) = base.get_mut(key) else {
            continue;
        };
        match key {
            "ports" => ports(old, &new),
            "secrets" | "configs" => files(old, &new),
            "networks" => aliases(old, &new),
            "environment" => environment(old, &new),
            "healthcheck" => {
                let test = children(&new).into_iter().find(|(key, _)| *key == "test");
                if let (Some((_, test)), Some(_)) = (test, old.get("test")) {
                    warn(&test, "replaces the earlier test", "concatenates the two");
                }
            }
            // Docker stores `init` as an optional value, so `false` does override it.
            "init" => {}
            _ => {
                let is_replaced = old.text().is_some() || matches!(key, "command" | "entrypoint");
                let was_set = !Field::new(new.context, old, "").is_empty_or_false();
                if is_replaced && was_set && new.is_empty_or_false() {
                    let dockers = "ignores an empty or false value in a later file";
                    warn(&new, "clears the earlier value", dockers);
                }
            }
        }
    }
}

fn environment(old: &Node, new: &Field<'_>) {
    let earlier = variables(old);
    for (name, value) in variables(new.node) {
        let value = value
            .map(str::to_owned)
            .or_else(|| (new.context.input.env)(name));
        if value.is_none_or(|value| value.is_empty())
            && matches!(earlier.get(name), Some(Some(old)) if !old.is_empty())
        {
            let ours = format!("clears the earlier value of {name}");
            warn(new, &ours, "ignores an empty value in a later file");
        }
    }
}

/// Returns the variables of a list or map, except those with a tag that turns merging off.
fn variables(node: &Node) -> BTreeMap<&str, Option<&str>> {
    let lines = node.items().iter().filter_map(Node::text);
    let lines = lines.map(|line| match line.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (line, None),
    });
    let entries = node.map().into_iter().flatten();
    let entries = entries.filter(|(_, node)| node.mark == Mark::None);
    let entries = entries.map(|(name, node)| (name.as_str(), node.text()));
    lines.chain(entries).collect()
}

/// The parts of a port mapping, as written.
#[derive(PartialEq, Eq)]
struct Port<'a> {
    address: &'a str,
    published: &'a str,
    target: &'a str,
    protocol: &'a str,
}

impl<'a> Port<'a> {
    fn of(node: &'a Node) -> Self {
        let Some(text) = node.text() else {
            let text = |key| node.get(key).and_then(Node::text);
            return Self {
                address: text("host_ip").unwrap_or_default(),
                published: text("published").unwrap_or_default(),
                target: text("target").unwrap_or_default(),
                protocol: text("protocol").unwrap_or("tcp"),
            };
        };
        let (text, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let mut parts = text.rsplitn(3, ':');
        let mut next = || parts.next().unwrap_or_default();
        let (target, published, address) = (next(), next(), next());
        Self {
            address,
            published,
            target,
            protocol,
        }
    }
}

fn ports(old: &mut Node, new: &Field<'_>) {
    let later = new.node.items().iter().map(Port::of);
    let later: BTreeMap<_, _> = later
        .map(|port| ((port.published, port.address, port.protocol), port))
        .collect();
    let Value::List(earlier) = &mut old.value else {
        return;
    };
    earlier.retain(|node| {
        let port = Port::of(node);
        match later.get(&(port.published, port.address, port.protocol)) {
            Some(same) if *same == port => return false,
            Some(_) if !port.published.is_empty() => {
                new.warn(format!(
                    "replaces the earlier mapping of port {}, as in `docker stack deploy`",
                    port.published
                ));
                return false;
            }
            _ => {}
        }
        let first = later.range((port.published, "", "")..).next();
        if first.is_some_and(|(_, other)| other.published == port.published) {
            let ours = format!("keeps the earlier mapping to port {}", port.target);
            warn(new, &ours, "keeps one mapping for each published port");
        }
        true
    });
}

fn files(old: &Node, new: &Field<'_>) {
    fn source_and_target(node: &Node) -> Option<(&str, &str)> {
        let source = node.text().or_else(|| node.get("source")?.text())?;
        let target = node.get("target").and_then(Node::text);
        Some((source, target.unwrap_or(source)))
    }
    let later = new.node.items().iter().filter_map(source_and_target);
    let later: BTreeMap<_, _> = later.collect();
    for (source, target) in old.items().iter().filter_map(source_and_target) {
        if later.get(source).is_some_and(|other| *other != target) {
            let ours = format!("keeps the earlier target of {source}");
            warn(new, &ours, "keeps one target for each source");
        }
    }
}

fn aliases(old: &Node, new: &Field<'_>) {
    for (name, network) in children(new) {
        let Some(earlier) = old.get(name).and_then(|old| old.get("aliases")) else {
            continue;
        };
        let later = network.node.get("aliases");
        if network.is_map() && !later.is_some_and(|later| covers(later, earlier)) {
            warn(&network, "keeps the earlier aliases", "replaces them");
        }
    }
}
