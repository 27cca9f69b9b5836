//! Removes the backends that cannot serve from an endpoint table, and adds the last resorts.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::NodeId;
use swarm_proto::v1::EndpointEntry;

use crate::model::NetworkView;

/// Returns `table` as load balancing and DNS should use it.
///
/// An endpoint for which `has_failed` is true is not ready. Neither is a task on an `unreachable`
/// node, unless it is not expendable and its service has no other backend. A standalone container on such a node stays ready,
/// but loses the aliases under which other containers can be reached.
#[must_use]
pub fn skip_backends(
    table: &NetworkView,
    has_failed: impl Fn(&EndpointEntry) -> bool,
    unreachable: &BTreeSet<NodeId>,
) -> NetworkView {
    let is_reachable = |row: &EndpointEntry| !unreachable.contains(row.node_id.as_str());
    let ready = || table.endpoints.iter().filter(|(_, row)| row.ready);
    let (mut served_services, mut served_aliases) = (BTreeSet::new(), BTreeSet::new());
    for (_, row) in ready() {
        if !row.draining && !has_failed(row) && is_reachable(row) {
            served_services.extend(Some(&row.service_id).filter(|id| !id.is_empty()));
            served_aliases.extend(&row.aliases);
        }
    }
    let mut view = table.clone();
    for (id, row) in ready() {
        let is_needed = !row.expendable && !served_services.contains(&row.service_id);
        if has_failed(row) || !(is_reachable(row) || is_needed) {
            Arc::make_mut(&mut view.endpoints[id]).ready = false;
        } else if !is_reachable(row) && row.service_id.is_empty() {
            let aliases = &mut Arc::make_mut(&mut view.endpoints[id]).aliases;
            aliases.retain(|alias| !served_aliases.contains(alias));
        }
    }
    view
}

/// Removes the fallbacks from `view` whose services have another backend in it.
#[must_use]
pub fn without_fallbacks(view: Arc<NetworkView>) -> Arc<NetworkView> {
    let ready = || view.endpoints.iter().filter(|(_, row)| row.ready);
    let mut result = Arc::clone(&view);
    if ready().any(|(_, row)| row.fallback) {
        let regular = ready().filter(|(_, row)| !row.fallback);
        let served = BTreeSet::from_iter(regular.map(|(_, row)| &row.service_id));
        for (id, row) in ready().filter(|(_, row)| row.fallback && served.contains(&row.service_id))
        {
            let endpoints = &mut Arc::make_mut(&mut result).endpoints;
            Arc::make_mut(&mut endpoints[id]).ready = false;
            // A hostname of which no holder is ready would resolve to all of them.
            let originals = view
                .endpoints
                .iter()
                .filter(|(_, it)| it.expendable && !it.ready && it.hostname == row.hostname);
            for (id, _) in originals {
                Arc::make_mut(&mut endpoints[id]).hostname.clear();
            }
        }
    }
    result
}

/// Makes the last resorts ready in `view` whose service has no backend in the managers' `table`.
#[must_use]
pub fn with_last_resorts(table: &NetworkView, mut view: Arc<NetworkView>) -> Arc<NetworkView> {
    let served = LazyCell::new(|| {
        BTreeSet::from_iter(
            table
                .endpoints
                .values()
                .filter(|row| row.ready)
                .map(|row| &row.service_id),
        )
    });
    for (id, row) in &table.endpoints {
        if row.last_resort
            && table.services.contains_key(row.service_id.as_str())
            && !served.contains(&row.service_id)
        {
            let row = Arc::make_mut(&mut Arc::make_mut(&mut view).endpoints[id]);
            (row.ready, row.draining) = (true, false);
        }
    }
    view
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a table of ready endpoints, each given as (ID, service, node).
    fn table(rows: &[(&str, &str, &str)]) -> NetworkView {
        let mut view = NetworkView::default();
        for &(id, service, node) in rows {
            let row = EndpointEntry {
                task_id: id.to_owned(),
                service_id: service.to_owned(),
                node_id: node.to_owned(),
                aliases: vec![id.to_owned(), "shared".to_owned()],
                ready: true,
                ..EndpointEntry::default()
            };
            view.endpoints.insert(id.into(), Arc::new(row));
        }
        view
    }

    fn ready(table: &NetworkView, failed: &str, unreachable: &[&str]) -> String {
        let unreachable = unreachable.iter().map(|&node| node.into()).collect();
        let view = skip_backends(table, |row| row.task_id == failed, &unreachable);
        let rows = view.endpoints.values().filter(|row| row.ready);
        rows.map(|row| row.task_id.as_str()).collect()
    }

    #[test]
    fn backends_on_unreachable_nodes_are_skipped_unless_none_would_be_left() {
        let mut table = table(&[("a", "web", "n1"), ("b", "web", "n2"), ("c", "db", "n2")]);
        assert_eq!(ready(&table, "", &[]), "abc");
        assert_eq!(ready(&table, "", &["n2"]), "ac");
        assert_eq!(ready(&table, "", &["n1", "n2"]), "abc");
        // Neither a failed nor a draining task counts as a remaining backend.
        assert_eq!(ready(&table, "a", &["n2"]), "bc");
        Arc::make_mut(&mut table.endpoints["a"]).draining = true;
        assert_eq!(ready(&table, "", &["n2"]), "abc");
    }

    #[test]
    fn a_fallback_serves_only_without_another_backend_but_has_the_hostname_of_a_lost_task() {
        let mut table = table(&[("a", "mq", "n1"), ("b", "mq", "n2"), ("c", "mq", "n3")]);
        for (id, is_original) in [("a", true), ("b", false)] {
            let row = Arc::make_mut(&mut table.endpoints[id]);
            (row.expendable, row.fallback) = (is_original, !is_original);
            row.hostname = "mq1".to_owned();
        }
        let rows = |unreachable: &[&str]| {
            let unreachable = unreachable.iter().map(|&node| node.into()).collect();
            let view = without_fallbacks(skip_backends(&table, |_| false, &unreachable).into());
            ["a", "b"].map(|id| {
                (
                    view.endpoints[id].ready,
                    view.endpoints[id].hostname == "mq1",
                )
            })
        };
        assert_eq!(rows(&[]), [(true, true), (false, true)]);
        assert_eq!(rows(&["n1"]), [(false, false), (false, true)]);
        assert_eq!(rows(&["n1", "n3"]), [(false, true), (true, true)]);
    }

    #[test]
    fn a_failed_task_is_skipped_even_if_it_is_the_last() {
        assert_eq!(ready(&table(&[("a", "web", "n1")]), "a", &[]), "");
    }

    #[test]
    fn an_unreachable_container_keeps_only_the_names_that_no_other_serves() {
        let table = table(&[("a", "", "n1"), ("b", "", "n2")]);
        let view = skip_backends(&table, |_| false, &["n2".into()].into());
        assert_eq!(view.endpoints["a"].aliases, ["a", "shared"]);
        assert_eq!(view.endpoints["b"].aliases, ["b"]);
        assert!(view.endpoints["b"].ready);
        let all = ["n1".into(), "n2".into()].into();
        assert_eq!(skip_backends(&table, |_| false, &all), table);
    }
}
