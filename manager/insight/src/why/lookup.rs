//! Finds the object that a name refers to, and suggests similar names if there is none.

use std::collections::BTreeSet;

use swarm_manager::orchestrator::view::{created_at, is_wanted};
use swarm_proto::v1::{ExplainRequest, ObjectKind};
use swarm_store::{ResolveError, State};

use super::stack::stack_of;
use crate::display;

/// Object kinds that can be explained, in the order in which a name without a kind is looked up.
const KINDS: [ObjectKind; 5] = [
    ObjectKind::Service,
    ObjectKind::Task,
    ObjectKind::Node,
    ObjectKind::Network,
    ObjectKind::ClusterVolume,
];

/// Maximum number of names suggested.
const NAMES_SHOWN: usize = 5;
/// Length of the longest name that is checked for typing errors.
const NAME_MAX: usize = 128;

/// Resolves a name or ID. Without a kind, tries services, tasks, nodes, networks and then volumes.
///
/// # Errors
/// Fails if no object matches, or if several do.
pub fn resolve(
    state: &State,
    kind: ObjectKind,
    reference: &str,
) -> Result<(ObjectKind, String), ResolveError> {
    if kind != ObjectKind::Unspecified {
        return Ok((kind, resolve_kind(state, kind, reference)?));
    }
    let mut refused = None;
    for kind in KINDS {
        match resolve_kind(state, kind, reference) {
            Ok(id) => return Ok((kind, id)),
            Err(error @ ResolveError::Ambiguous { .. }) => {
                refused.get_or_insert(error);
            }
            Err(ResolveError::NotFound { .. }) => {}
        }
    }
    Err(refused.unwrap_or_else(|| ResolveError::NotFound {
        kind: "service, task, node or network",
        reference: reference.to_owned(),
    }))
}

/// Also finds a task by the name that explanations print, which the store does not index for a
/// global service ("agent.h2") or a slot that has finished.
fn resolve_kind(state: &State, kind: ObjectKind, reference: &str) -> Result<String, ResolveError> {
    state.resolve(kind, reference).or_else(|error| {
        if kind != ObjectKind::Task {
            return Err(error);
        }
        let tasks = state.tasks().filter(|task| {
            reference.starts_with(task.service_name()) && display::task(state, task) == reference
        });
        let newest =
            tasks.max_by_key(|task| (task.run, is_wanted(task), created_at(task), task.restarts));
        newest.map(|task| task.id.clone()).ok_or(error)
    })
}

/// Suggests the names of the requested kind that a request may mean, as "; did you mean shop_web?".
/// Returns an empty string if no name is similar.
pub(crate) fn suggestion(state: &State, request: &ExplainRequest) -> String {
    let reference = request.r#ref.as_str();
    let is_any = request.kind() == ObjectKind::Unspecified;
    let wants = |kind: ObjectKind| !request.stack && (is_any || request.kind() == kind);
    let services = state.services().map(|service| service.name());
    let stacks = state.services().filter_map(|service| stack_of(service));
    let nodes = state.nodes().map(|node| node.hostname());
    let networks = state.networks().map(|network| network.name());
    let volumes = state.volumes_after("").map(|volume| volume.name());
    let names = services
        .filter(|_| wants(ObjectKind::Service))
        .chain(stacks.filter(|_| is_any || request.stack))
        .chain(nodes.filter(|_| wants(ObjectKind::Node)))
        .chain(networks.filter(|_| wants(ObjectKind::Network)))
        .chain(volumes.filter(|_| wants(ObjectKind::ClusterVolume)));
    let similar: BTreeSet<&str> = names.filter(|name| is_similar(reference, name)).collect();
    let similar: Vec<String> = similar.into_iter().map(str::to_owned).collect();
    if similar.is_empty() {
        String::new()
    } else {
        format!(
            "; did you mean {}?",
            display::short_list(&similar, NAMES_SHOWN)
        )
    }
}

/// Whether `typed` is `name` with a typing error, or only its stack or the part after the stack.
fn is_similar(typed: &str, name: &str) -> bool {
    if typed == name || typed.len() > NAME_MAX || name.len() > NAME_MAX {
        return false;
    }
    let (typed, name) = (typed.to_lowercase(), name.to_lowercase());
    let allowed = (typed.len() / 3).min(2);
    let is_close = |name: &str| edit_distance(typed.as_bytes(), name.as_bytes()) <= allowed;
    is_close(&name)
        || name.starts_with(&format!("{typed}_"))
        || name
            .match_indices('_')
            .any(|(at, _)| is_close(&name[at + 1..]))
}

/// Counts the insertions, deletions, substitutions and swaps of neighbours that turn `a` into `b`.
fn edit_distance(a: &[u8], b: &[u8]) -> usize {
    let mut before_last: Vec<usize> = Vec::new();
    let mut last: Vec<usize> = (0..=b.len()).collect();
    for i in 0..a.len() {
        let mut row = vec![i + 1];
        for j in 0..b.len() {
            let substituted = last[j] + usize::from(a[i] != b[j]);
            let mut best = substituted.min(last[j + 1] + 1).min(row[j] + 1);
            if i > 0 && j > 0 && a[i] == b[j - 1] && a[i - 1] == b[j] {
                best = best.min(before_last[j - 1] + 1);
            }
            row.push(best);
        }
        before_last = std::mem::replace(&mut last, row);
    }
    last[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typing_errors_and_missing_stack_names_are_recognised() {
        for typed in ["web", "wbe", "shop", "shop_wbe", "shop-web", "Shop_Web"] {
            assert!(is_similar(typed, "shop_web"), "{typed}");
        }
        for typed in ["", "db", "shop_cache", "shop_web", "é"] {
            assert!(!is_similar(typed, "shop_web"), "{typed}");
        }
    }
}
