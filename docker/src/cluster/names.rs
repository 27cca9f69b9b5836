//! Cluster-wide container names and their resolution. Pure.
//!
//! A container created through the cluster API has a plain name: "web". A container created
//! directly on a node is prefixed with the node's name: "h2/web". Task containers already have
//! unique names.

use std::collections::BTreeMap;

use swarm_docker_api::engine::container::ContainerSummary;
use swarm_docker_api::engine::port::ANY_ADDRESS;
use swarm_docker_api::lossless::Lossless;
use swarm_docker_api::ordered_map::OrderedMap;
use swarm_docker_api::swarm::network::NetworkContainer;
use swarm_proto::id::docker_id;
use swarm_proto::v1::ClusterContainer;

use super::members::Member;
use crate::response::ApiError;

/// The label that links a container to its entry in the store.
pub const ENTRY_LABEL: &str = "com.docker.swarm.id";
/// The label that marks a task's container.
pub const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// Finds the store entry of a container that a node reported. Returns `None` if the container was
/// created directly on the node.
#[must_use]
pub fn entry_of<'a>(
    entries: &'a [ClusterContainer],
    node_id: &str,
    docker_id: &str,
    labels: &BTreeMap<String, String>,
) -> Option<&'a ClusterContainer> {
    let label = labels.get(ENTRY_LABEL);
    let mut entries = entries.iter().filter(|entry| entry.node_id == node_id);
    entries.find(|entry| match entry.docker_id.as_str() {
        // The entry has no container ID yet, so match the entry ID in the container's label.
        "" => label == Some(&entry.id),
        known => known == docker_id,
    })
}

/// Returns the name shown in lists and `docker inspect`, such as "/web" or "/h2/web". `local_name`
/// is the name on the node.
#[must_use]
pub fn shown(
    entry: Option<&ClusterContainer>,
    member: &Member,
    local_name: &str,
    labels: &BTreeMap<String, String>,
) -> String {
    let local_name = local_name.trim_start_matches('/');
    match entry {
        Some(entry) => format!("/{}", entry.name),
        None if labels.contains_key(TASK_LABEL) => format!("/{local_name}"),
        None => format!("/{}/{local_name}", member.name),
    }
}

/// Rewrites one item of a node's `docker ps` response for the cluster API: sets the cluster-wide
/// name, and replaces 0.0.0.0 in ports with the node's address.
#[must_use]
pub fn line(
    mut line: Lossless<ContainerSummary>,
    entries: &[ClusterContainer],
    member: &Member,
) -> Lossless<ContainerSummary> {
    let entry = entry_of(entries, &member.node.id, &line.id, &line.labels);
    let local_name = line.bare_names().next().unwrap_or_default();
    let name = shown(entry, member, local_name, &line.labels);
    line.edit(|line| {
        line.names = vec![name];
        for address in line.ports.iter_mut().filter_map(|port| port.ip.as_mut()) {
            replace_any_address(address, member);
        }
    });
    line
}

/// Replaces 0.0.0.0 with the node's address, if that is known.
pub fn replace_any_address(address: &mut String, member: &Member) {
    if address == ANY_ADDRESS && !member.ip().is_empty() {
        member.ip().clone_into(address);
    }
}

/// Gives cluster-wide names to the `Containers` in a node's `docker network inspect` response.
#[must_use]
pub fn on_network(
    mut all: OrderedMap<NetworkContainer>,
    entries: &[ClusterContainer],
    member: &Member,
) -> OrderedMap<NetworkContainer> {
    for (id, container) in all.iter_mut() {
        let local_name = container.name.as_str();
        // The name of a task's container ends with the task's ID.
        let is_task = local_name
            .rsplit_once('.')
            .is_some_and(|(_, task)| docker_id(task) == id);
        let labels = BTreeMap::from_iter(is_task.then(|| (TASK_LABEL.to_owned(), String::new())));
        let entry = entry_of(entries, &member.node.id, id, &labels);
        let name = shown(entry, member, local_name, &labels);
        container.name = name.trim_start_matches('/').into();
    }
    all
}

/// Builds a `docker ps` item from the store entry of a container whose node is unreachable.
#[must_use]
pub fn unreachable_line(entry: &ClusterContainer, node: &str) -> ContainerSummary {
    let made = entry.meta.as_ref().and_then(|meta| meta.created_at);
    ContainerSummary {
        id: entry.docker_id.clone(),
        names: vec![format!("/{}", entry.name)],
        image: entry.image.clone(),
        command: entry.command.clone(),
        created: made.unwrap_or_default().seconds,
        labels: entry.labels.clone(),
        // "dead" is the only Docker state that does not say whether the process is running.
        state: "dead".to_owned(),
        status: format!("Host Down ({node} is unreachable)"),
        ..ContainerSummary::default()
    }
}

/// What to do with a container's store entry after comparing it with the node's container list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryAction {
    /// The entry is up to date.
    Keep,
    /// The container exists with this ID, which the entry does not record yet.
    SetId(String),
    /// The container is gone.
    Remove,
}

/// Decides how to reconcile a store entry with its node's container list, which must include
/// stopped containers. If `young` is true, the entry is so recent that creation may still be in
/// progress.
#[must_use]
pub fn entry_action(
    entry: &ClusterContainer,
    containers: &[Lossless<ContainerSummary>],
    young: bool,
) -> EntryAction {
    let mut containers = containers.iter();
    if entry.docker_id.is_empty() {
        let found = containers.find(|line| line.labels.get(ENTRY_LABEL) == Some(&entry.id));
        return match found {
            Some(line) => EntryAction::SetId(line.id.clone()),
            None if young => EntryAction::Keep,
            None => EntryAction::Remove,
        };
    }
    if containers.any(|line| line.id == entry.docker_id) {
        EntryAction::Keep
    } else {
        EntryAction::Remove
    }
}

/// Finds an entry by full container ID or by cluster name.
#[must_use]
pub fn known<'a>(entries: &'a [ClusterContainer], reference: &str) -> Option<&'a ClusterContainer> {
    let by_id = entries.iter().find(|entry| entry.docker_id == reference);
    by_id
        .filter(|_| !reference.is_empty())
        .or_else(|| entries.iter().find(|entry| entry.name == reference))
}

/// Picks the container that best matches `reference` among the nodes' results, each given as (node,
/// ID, name). An exact ID wins over a name, and a name over an ID prefix.
///
/// # Errors
/// Fails if the best match is ambiguous.
pub fn best_match<T>(
    reference: &str,
    found: Vec<(T, String, String)>,
) -> Result<Option<T>, ApiError> {
    let rank = |(_, id, name): &(T, String, String)| match () {
        () if id == reference => 0,
        () if name.trim_start_matches('/') == reference => 1,
        () => 2,
    };
    let Some(best) = found.iter().map(rank).min() else {
        return Ok(None);
    };
    let mut chosen = found.into_iter().filter(|found| rank(found) == best);
    match (chosen.next(), chosen.next()) {
        (Some((found, ..)), None) => Ok(Some(found)),
        (_, Some(_)) if best == 1 => Err(ApiError::bad_request(format!(
            "multiple containers found with name: {reference} (specify the node: node/{reference})"
        ))),
        _ => Err(ApiError::bad_request(format!(
            "multiple IDs found with provided prefix: {reference}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::members::Members;
    use super::super::members::tests::node;
    use super::*;

    fn entry(id: &str, name: &str, docker_id: &str) -> ClusterContainer {
        ClusterContainer {
            id: id.to_owned(),
            name: name.to_owned(),
            node_id: "n2".to_owned(),
            docker_id: docker_id.to_owned(),
            ..ClusterContainer::default()
        }
    }

    #[test]
    fn names_show_where_a_container_was_created() {
        let members = Members::new(vec![node("n2", "h2")]);
        let member = members.by_id("n2").unwrap();
        let entries = [entry("e1", "web", "aa"), entry("e2", "api", "")];
        let named = |id: &str, name: &str, labels: serde_json::Value| {
            let reply = json!({
                "Id": id, "Names": [format!("/{name}")], "Labels": labels,
                "Ports": [{"IP": "0.0.0.0", "PublicPort": 80}, {"IP": "127.0.0.1"}],
            });
            let shown = line(Lossless::or_default(reply), &entries, member);
            let shown = shown.json();
            assert_eq!(shown["Ports"][0]["IP"], "192.0.2.2");
            assert_eq!(shown["Ports"][1]["IP"], "127.0.0.1");
            shown["Names"][0].as_str().unwrap().to_owned()
        };
        assert_eq!(named("aa", "renamed", json!({})), "/web");
        assert_eq!(named("bb", "api", json!({ENTRY_LABEL: "e2"})), "/api");
        assert_eq!(named("cc", "web", json!({})), "/h2/web");
        assert_eq!(named("dd", "s.1.t", json!({TASK_LABEL: "t"})), "/s.1.t");
    }

    #[test]
    fn an_entry_is_removed_with_its_container_but_not_during_creation() {
        let lines = [
            json!({"Id": "aa"}),
            json!({"Id": "bb", "Labels": {ENTRY_LABEL: "e2"}}),
        ]
        .map(Lossless::or_default);
        assert_eq!(
            entry_action(&entry("e1", "web", "aa"), &lines, false),
            EntryAction::Keep
        );
        assert_eq!(
            entry_action(&entry("e1", "web", "cc"), &lines, true),
            EntryAction::Remove
        );
        let is = EntryAction::SetId("bb".to_owned());
        assert_eq!(entry_action(&entry("e2", "api", ""), &lines, true), is);
        assert_eq!(
            entry_action(&entry("e3", "db", ""), &lines, true),
            EntryAction::Keep
        );
        assert_eq!(
            entry_action(&entry("e3", "db", ""), &lines, false),
            EntryAction::Remove
        );
    }

    #[test]
    fn a_reference_resolves_to_the_best_match_or_is_ambiguous() {
        let found = |all: &[(&str, &str)], reference: &str| {
            let all = all.iter().enumerate();
            let all = all.map(|(at, (id, name))| (at, (*id).to_owned(), format!("/{name}")));
            best_match(reference, all.collect()).map_err(|error| error.message)
        };
        assert_eq!(found(&[], "ab"), Ok(None));
        assert_eq!(found(&[("abc", "x")], "ab"), Ok(Some(0)));
        assert_eq!(found(&[("abc", "x"), ("123", "ab")], "ab"), Ok(Some(1)));
        assert_eq!(found(&[("ab", "x"), ("123", "ab")], "ab"), Ok(Some(0)));
        let prefixes = found(&[("abc", "x"), ("abd", "y")], "ab").unwrap_err();
        assert_eq!(prefixes, "multiple IDs found with provided prefix: ab");
        let names = found(&[("1", "web"), ("2", "web")], "web").unwrap_err();
        assert!(names.starts_with("multiple containers found with name: web"));
    }

    #[test]
    fn entries_are_found_by_name_and_full_id() {
        let entries = [entry("e1", "web", "aa"), entry("e2", "aa", "")];
        let known = |reference| known(&entries, reference).map(|entry| entry.id.as_str());
        assert_eq!(known("web"), Some("e1"));
        assert_eq!(known("aa"), Some("e1"));
        assert_eq!(known(""), None);
        assert_eq!(known("a"), None);
    }
}
