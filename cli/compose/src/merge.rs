//! Merges several Compose files, or a service with the service that it extends. No I/O.
//!
//! Maps are merged key by key, lists are concatenated, and other values are replaced. Some keys
//! have special rules.

use std::collections::BTreeSet;

use swarm_proto::secret_env;

use super::yaml::{Map, Mark, Node, Value};

/// Selects the merge rule for a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    File,
    Services,
    Service,
    /// A top-level `networks`, `volumes`, `secrets` or `configs` section.
    Objects,
    Object,
    Ipam,
    Deploy,
    Health,
    Logging,
    Other,
    /// The later value replaces the earlier one entirely.
    Whole,
    /// A list of "KEY=value", or a map.
    Pairs,
    /// A map whose values are each replaced entirely.
    Limits,
    /// A list of names, or a map keyed by name.
    Names,
    /// A list in which an item replaces an earlier item with the same identity.
    Set(Identity),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    Text,
    /// Items have the form "name:address" or "name=address". A name may have several addresses.
    Host,
    /// Items have the form "source:target" and are identified by the target.
    Target,
    /// Items are secrets or configs, identified by their variable or target, or else their source.
    File,
    /// Items are IPAM pools, identified by their `subnet` key.
    Subnet,
}

impl Kind {
    fn below(self, key: &str) -> Self {
        match (self, key) {
            (Self::File, "services") => Self::Services,
            (Self::File, "networks" | "volumes" | "secrets" | "configs") => Self::Objects,
            (Self::Services, _) => Self::Service,
            (Self::Objects, _) => Self::Object,
            (Self::Object | Self::Deploy, "labels") => Self::Pairs,
            (Self::Health, "test") | (Self::Pairs | Self::Limits, _) => Self::Whole,
            (Self::Object, "ipam") => Self::Ipam,
            (Self::Ipam, "config") => Self::Set(Identity::Subnet),
            (Self::Service, key) => Self::of_service(key),
            _ => Self::Other,
        }
    }

    fn of_service(key: &str) -> Self {
        match key {
            "command" | "entrypoint" => Self::Whole,
            "environment" | "labels" | "annotations" | "sysctls" => Self::Pairs,
            "networks" | "depends_on" => Self::Names,
            "ulimits" => Self::Limits,
            "deploy" => Self::Deploy,
            "healthcheck" => Self::Health,
            "logging" => Self::Logging,
            "extra_hosts" => Self::Set(Identity::Host),
            "volumes" | "devices" | "tmpfs" => Self::Set(Identity::Target),
            "secrets" | "configs" => Self::Set(Identity::File),
            "cap_add" | "cap_drop" | "dns" | "dns_opt" | "dns_search" | "env_file" | "expose"
            | "group_add" | "label_file" | "profiles" | "security_opt" => Self::Set(Identity::Text),
            _ => Self::Other,
        }
    }
}

/// Merges `over` into `base`. Returns `None` if `!reset` removes the value.
pub fn merged(base: Node, over: Node, kind: Kind) -> Option<Node> {
    match over.mark {
        Mark::Reset => return None,
        Mark::Override => return apply_marks(over),
        Mark::None => {}
    }
    // A null override keeps the base value, except for values that are replaced whole, such as
    // `command` or one variable. There, null restores the default.
    if over.is_null() && kind != Kind::Whole {
        return Some(base);
    }
    let (base, over) = (converted(base, kind), converted(over, kind));
    let other_driver = || {
        let driver = |node: &Node| node.map()?.get("driver")?.text().map(str::to_owned);
        matches!((driver(&base), driver(&over)), (Some(a), Some(b)) if a != b)
    };
    let is_whole = kind == Kind::Whole || (kind == Kind::Logging && other_driver());
    let value = match (base.value, over.value) {
        (_, value) if is_whole => apply_value_marks(value),
        (Value::Map(base), Value::Map(over)) => Value::Map(merged_maps(base, over, kind)),
        (Value::List(base), Value::List(over)) => Value::List(joined(base, over, kind)),
        (_, value) => apply_value_marks(value),
    };
    Some(Node::new(over.location, value))
}

fn merged_maps(mut base: Map, over: Map, kind: Kind) -> Map {
    for (key, node) in over {
        let node = match base.remove(&key) {
            Some(old) => merged(old, node, kind.below(&key)),
            None => apply_marks(node),
        };
        base.extend(node.map(|node| (key, node)));
    }
    base
}

fn joined(mut base: Vec<Node>, mut over: Vec<Node>, kind: Kind) -> Vec<Node> {
    if let Kind::Set(identity @ (Identity::Text | Identity::Host)) = kind {
        // A repeated item keeps its position, which matters for name servers.
        let old: BTreeSet<_> = base.iter().filter_map(|node| identity.of(node)).collect();
        over.retain(|node| identity.of(node).is_none_or(|new| !old.contains(&new)));
    } else if let Kind::Set(identity) = kind {
        let new: BTreeSet<_> = over.iter().filter_map(|node| identity.of(node)).collect();
        base.retain(|node| identity.of(node).is_none_or(|old| !new.contains(&old)));
    }
    base.extend(over.into_iter().filter_map(apply_marks));
    base
}

/// Applies the `!reset` and `!override` tags of a value that has nothing to merge with.
pub fn apply_marks(mut node: Node) -> Option<Node> {
    if node.mark == Mark::Reset {
        return None;
    }
    node.mark = Mark::None;
    node.value = apply_value_marks(node.value);
    Some(node)
}

fn apply_value_marks(value: Value) -> Value {
    match value {
        Value::List(items) => Value::List(items.into_iter().filter_map(apply_marks).collect()),
        Value::Map(map) => {
            let entries = map.into_iter();
            let entries = entries.filter_map(|(key, node)| Some((key, apply_marks(node)?)));
            Value::Map(entries.collect())
        }
        value => value,
    }
}

/// Converts a value that Compose allows in several forms (list, map or string) into one form, so
/// that a base value and its override can be merged.
fn converted(mut node: Node, kind: Kind) -> Node {
    let location = node.location;
    node.value = match (kind, node.value) {
        (Kind::Pairs | Kind::Names, Value::List(items))
            if items.iter().all(|item| item.text().is_some()) =>
        {
            let entry = |item: Node| {
                let text = item.text().unwrap_or_default();
                match text.split_once('=').filter(|_| kind == Kind::Pairs) {
                    Some((key, value)) => (key.to_owned(), Node::of_text(item.location, value)),
                    None => (text.to_owned(), Node::new(item.location, Value::Null)),
                }
            };
            Value::Map(items.into_iter().map(entry).collect())
        }
        (Kind::Set(_), value @ Value::Text { .. }) => Value::List(vec![Node::new(location, value)]),
        (Kind::Set(Identity::Host), Value::Map(map)) => Value::List(host_lines(&map)),
        (_, value) => value,
    };
    node
}

/// Returns a "name=address" item for each address in an `extra_hosts` map.
fn host_lines(map: &Map) -> Vec<Node> {
    let mut lines = Vec::new();
    for (name, node) in map {
        let one = std::slice::from_ref(node);
        let addresses = match &node.value {
            Value::List(items) => items.as_slice(),
            _ => one,
        };
        for address in addresses {
            let text = format!("{name}={}", address.text().unwrap_or_default());
            lines.push(Node::of_text(address.location, &text));
        }
    }
    lines
}

impl Identity {
    fn of(self, node: &Node) -> Option<String> {
        let of_map = |key: &str| node.map()?.get(key)?.text();
        let Some(text) = node.text() else {
            if self == Self::Subnet {
                return of_map("subnet").map(str::to_owned);
            }
            if let (Self::File, Some(variable)) = (self, of_map("x-env")) {
                return Some(secret_env::target(variable));
            }
            let file = || (self == Self::File).then(|| of_map("source")).flatten();
            return of_map("target").or_else(file).map(str::to_owned);
        };
        let found = match self {
            Self::Text | Self::File | Self::Subnet => text,
            Self::Host if text.contains('=') => text,
            Self::Host => return Some(text.replacen(':', "=", 1)),
            Self::Target => {
                let mut parts = text.split(':');
                let first = parts.next().unwrap_or(text);
                // The second part is the target only if it is a path. In a tmpfs entry such as
                // "/run:size=64m", it holds options and the first part is the target.
                parts
                    .next()
                    .filter(|next| next.starts_with('/'))
                    .unwrap_or(first)
            }
        };
        Some(found.to_owned())
    }
}
