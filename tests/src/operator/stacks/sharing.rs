//! Checks that the tasks which mount one volume or directory see the same data.

use std::collections::BTreeSet;

use anyhow::Result;
use swarm_lab::wait_until;

use super::application::Application;
use super::images::DATA;
use super::store::Storage;
use super::violation::{Rule, Violation};
use super::world::{World, query};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;

/// Returns each service whose first slot must see the records of a store's last slot, with the directory
/// in which it has them.
fn readers(wanted: &Application, index: usize) -> Vec<(String, String)> {
    let store = &wanted.stores[index];
    let others = wanted
        .sharers(index)
        .filter(|it| *it != index || store.allows_overlap(DATA));
    let mut all = Vec::from_iter(others.map(|it| (wanted.service(it), DATA.to_owned())));
    for (service, sidecar) in wanted.sidecars_of(index) {
        // A read-only bind mount is no data.
        if !(sidecar.is_read_only && store.storage == Storage::Bind) {
            all.push((service, format!("/{}", store.owner)));
        }
    }
    all
}

/// Looks for each store's latest record in its readers. A violation is reported once, and is then in `seen`.
pub(super) fn check(world: &World, seen: &mut BTreeSet<String>) -> Result<Vec<Violation>> {
    let (wanted, mut found) = (world.wanted(), Vec::new());
    for (index, store) in wanted.stores.iter().enumerate() {
        let slot = format!("{}.{}", store.id, store.replicas);
        for (service, dir) in readers(&wanted, index) {
            let record = world.ledger.lines(&slot).pop().unwrap_or_default();
            let script = format!(
                "swarm exec {service}.1 sh -c 'cat {dir}/{slot}* 2>/dev/null | grep -cx \"{record}\" || true'"
            );
            let count = wait_until(WAIT_TIMEOUT, &script, || query(CONSOLE, &script).map(Some))?;
            if count.trim() == "0" && seen.insert(slot.clone()) {
                let text = format!("{service} does not see the records of {slot} in {dir}");
                found.push(Rule::Split.broken(text));
            }
        }
    }
    // After a step, the stack has no two writers other than those that it has always had.
    for finding in world.findings()? {
        let text = finding["Text"].to_string();
        if finding["Code"] == "two-writers" && seen.insert(text.clone()) {
            found.push(Rule::FalseAlarm.broken(text));
        }
    }
    Ok(found)
}
