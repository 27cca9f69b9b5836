//! Checks that a restore still gives its slots the data that was decided on. Pure.

use swarm_proto::v1::{ClusterVolume, WantedData};
use swarm_restore::{Wording, newer_than, slot_names};
use swarm_store::State;

use crate::volumes::{bindings, inventory};

/// Returns why the slots must not get the data: a copy that the user has not decided against may be
/// newer. `node_id` is the restore's node, and `result` the ID of the volume that it has made there.
pub(super) fn objection(
    state: &State,
    wanted: &WantedData,
    node_id: &str,
    result: Option<&str>,
) -> Option<String> {
    let mut holders: Vec<Option<&ClusterVolume>> = Vec::new();
    for slot in &wanted.slots {
        let slot = bindings::of_slot(state, slot.clone());
        let holder = bindings::bound(state, &wanted.name, &slot, node_id);
        if holders
            .iter()
            .all(|it| it.map(|it| &it.id) != holder.map(|it| &it.id))
        {
            holders.push(holder.map(|it| &**it));
        }
    }
    // A user who gives up an intact volume also gives up its standbys.
    let is_settled = |id: &String| result == Some(id) || wanted.passed_over.contains(id);
    holders.retain(|holder| holder.is_none_or(|it| !is_settled(&it.id)));
    if holders.is_empty() {
        return None;
    }
    let (inventory, source) = (&inventory::named(state, &wanted.name), wanted.source());
    let (holder, newer) = holders.into_iter().find_map(|holder| {
        let mut newer = newer_than(inventory, &wanted.name, holder, &source).into_iter();
        Some((holder, newer.find(|it| !is_settled(&it.id))?))
    })?;
    let (slots, words) = (
        slot_names(&wanted.slots),
        Wording {
            inventory,
            now: None,
        },
    );
    Some(if holder.is_some_and(|it| it.id == newer.id) {
        format!(
            "{slots} keeps volume {} on {}, which is available and has later changes",
            wanted.name, newer.hostname
        )
    } else {
        format!(
            "{} has appeared, and may be newer than {}; run the command again",
            words.copy(newer),
            words.copy(&source)
        )
    })
}
