//! Finds the lost tasks: those that do not respond to this node, and the managers no longer count on.
//!
//! Either alone proves too little. A node that is down may still serve, and an unreachable task
//! without a successor may return with its connections intact.

use std::collections::BTreeSet;
use std::net::IpAddr;

use swarm_proto::v1::EndpointEntry;
use swarm_proto::{NodeId, TaskId};

use crate::model::NetworkView;

/// Addresses with their tasks, because a slot's fixed address can be lost more than once.
type Addresses = BTreeSet<(TaskId, IpAddr)>;

fn addresses<'a>(rows: impl Iterator<Item = &'a EndpointEntry>) -> Addresses {
    rows.flat_map(|row| row.addrs().map(|addr| (TaskId::from(&row.task_id), addr)))
        .collect()
}

fn rows(table: &NetworkView) -> impl Iterator<Item = &EndpointEntry> {
    table.endpoints.values().map(|row| &**row)
}

/// Whether the task is on a down node and has been told to stop, so that it cannot stay.
pub fn is_given_up(row: &EndpointEntry) -> bool {
    row.expendable && row.draining
}

/// What this node has found not to respond.
#[derive(Clone, Copy, Debug)]
pub struct Silent<'a> {
    /// The nodes that are unreachable.
    pub nodes: &'a BTreeSet<NodeId>,
    /// The tasks that hang, although their nodes are reachable.
    pub tasks: &'a BTreeSet<TaskId>,
}

impl Silent<'_> {
    pub fn contains(&self, row: &EndpointEntry) -> bool {
        self.nodes.contains(row.node_id.as_str()) || self.tasks.contains(row.task_id.as_str())
    }
}

/// The endpoints that left a table while they were silent or their node was down, until their addresses are reused.
#[derive(Clone, Debug, Default)]
pub struct Removed(Addresses);

impl Removed {
    /// Follows the change of a table from `old` to `new`.
    pub fn update(&mut self, old: &NetworkView, new: &NetworkView, silent: Silent<'_>) {
        self.0.extend(addresses(rows(old).filter(|row| {
            (row.expendable || silent.contains(row))
                && !new.endpoints.contains_key(row.task_id.as_str())
        })));
        if !self.0.is_empty() {
            let vips = new.services.values().flat_map(|service| service.vips());
            let used = BTreeSet::from_iter(rows(new).flat_map(EndpointEntry::addrs).chain(vips));
            self.0.retain(|(_, addr)| !used.contains(addr));
        }
    }
}

/// The lost tasks of one or more networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    tasks: Addresses,
    /// Their addresses, except those that a successor has. Packets to them are rejected.
    pub refused: BTreeSet<IpAddr>,
}

impl Lost {
    /// Adds those of one network.
    pub fn add(&mut self, table: &NetworkView, removed: &Removed, silent: Silent<'_>) {
        // Packets to a fixed address go to its next holder, whatever the former one does.
        let is_displaced = |row: &EndpointEntry| {
            is_given_up(row) && rows(table).any(|other| !other.draining && other.addr == row.addr)
        };
        let is_lost =
            |row: &&EndpointEntry| row.expendable && (silent.contains(row) || is_displaced(row));
        let mut tasks = removed.0.clone();
        tasks.extend(addresses(rows(table).filter(is_lost)));
        if tasks.is_empty() {
            return;
        }
        let others = || rows(table).filter(|row| !is_lost(row));
        let used = BTreeSet::from_iter(others().flat_map(EndpointEntry::addrs));
        let all = tasks.iter().map(|(_, addr)| *addr);
        self.refused.extend(all.filter(|addr| !used.contains(addr)));
        // Connections to a fixed address whose next holder has served are that task's.
        let successors = others().filter(|row| row.ready || row.draining);
        let served = BTreeSet::from_iter(successors.flat_map(EndpointEntry::addrs));
        tasks.retain(|(_, addr)| !served.contains(addr));
        self.tasks.extend(tasks);
    }

    /// Returns the addresses of the tasks that were not lost in `earlier`.
    pub fn since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = IpAddr> {
        self.tasks.difference(&earlier.tasks).map(|(_, addr)| *addr)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns a table with these (task, node, last byte of the address, expendable) rows.
    fn table(rows: &[(&str, &str, u8, bool)]) -> NetworkView {
        let row = |&(task, node, addr, expendable): &(&str, &str, u8, bool)| {
            let row = EndpointEntry {
                task_id: task.to_owned(),
                node_id: node.to_owned(),
                addr: format!("10.0.0.{addr}/24"),
                expendable,
                ..EndpointEntry::default()
            };
            (TaskId::from(task), Arc::new(row))
        };
        NetworkView {
            endpoints: rows.iter().map(row).collect(),
            ..NetworkView::default()
        }
    }

    fn lost(table: &NetworkView, removed: &Removed) -> (Vec<IpAddr>, Vec<IpAddr>) {
        let mut lost = Lost::default();
        let (nodes, tasks) = (&["dead".into()].into(), &["hung".into()].into());
        lost.add(table, removed, Silent { nodes, tasks });
        let all = lost.since(&Lost::default()).collect();
        (all, lost.refused.into_iter().collect())
    }

    #[test]
    fn a_task_is_lost_if_it_is_both_expendable_and_unreachable() {
        let addr = IpAddr::from([10, 0, 0, 1]);
        let mut rows = vec![
            ("a", "dead", 1, true),
            ("b", "dead", 2, false),
            ("c", "up", 3, true),
        ];
        assert_eq!(
            lost(&table(&rows), &Removed::default()),
            (vec![addr], vec![addr])
        );
        rows.push(("successor", "up", 1, false));
        assert_eq!(
            lost(&table(&rows), &Removed::default()),
            (vec![addr], vec![])
        );
        let mut later = table(&rows);
        Arc::make_mut(&mut later.endpoints["successor"]).ready = true;
        assert_eq!(lost(&later, &Removed::default()), (vec![], vec![]));
    }

    #[test]
    fn a_task_on_a_reachable_node_is_lost_if_it_hangs_or_has_lost_its_address() {
        let addr = IpAddr::from([10, 0, 0, 1]);
        let rows = [("hung", "up", 1, true), ("serving", "up", 2, true)];
        assert_eq!(
            lost(&table(&rows), &Removed::default()),
            (vec![addr], vec![addr])
        );
        let mut fixed = table(&[("a", "up", 1, true), ("successor", "other", 1, false)]);
        Arc::make_mut(&mut fixed.endpoints["a"]).draining = true;
        assert_eq!(lost(&fixed, &Removed::default()), (vec![addr], vec![]));
    }

    #[test]
    fn the_address_of_a_removed_nodes_task_is_refused_until_it_is_reused() {
        let before = table(&[("a", "dead", 1, false), ("b", "up", 2, false)]);
        let (empty, reused) = (table(&[]), table(&[("c", "up", 1, false)]));
        let mut removed = Removed::default();
        let (nodes, tasks) = (&["dead".into()].into(), &BTreeSet::new());
        removed.update(&before, &empty, Silent { nodes, tasks });
        assert_eq!(lost(&empty, &removed).1, [IpAddr::from([10, 0, 0, 1])]);
        removed.update(&empty, &reused, Silent { nodes, tasks });
        assert_eq!(lost(&empty, &removed), (vec![], vec![]));
    }
}
