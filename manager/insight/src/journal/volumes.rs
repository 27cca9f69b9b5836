//! Describes changes to volumes and their moves for the journal. Pure.
//!
//! Measurements, such as a volume's size and a move's progress, get no entries. Neither do anonymous
//! volumes, which come and go with containers.

use swarm_proto::settings::Settings;
use swarm_proto::v1::{
    ClusterVolume, MovePhase, RestorePhase, VolumeAccess, VolumeBinding, VolumeDetails, VolumeMove,
    VolumeRestore, VolumeScope,
};
use swarm_store::State;

use crate::display;

/// Maximum number of slots or settings named in an entry.
const SLOTS_SHOWN: usize = 5;

/// An entry's action, and its detail text.
type Description = (&'static str, String);

/// Describes a change to a volume, or returns `None` if it needs no entry. `state` is the state
/// after the change; `by_user` is whether a user requested it.
pub(super) fn of_volume(
    state: &State,
    old: Option<&ClusterVolume>,
    new: Option<&ClusterVolume>,
    by_user: bool,
) -> Option<Description> {
    let details = new.or(old)?.details.as_ref()?;
    if details.anonymous {
        return None;
    }
    match (old, new) {
        (None, Some(new)) => Some(("create", display::empty_copy(new).unwrap_or_default())),
        (Some(old), None) => {
            let released = released(state, old, &old.bindings, by_user);
            let is_forgotten = by_user && old.bindings.is_empty();
            let action = if is_forgotten { "forgotten" } else { "remove" };
            released.or(Some((action, String::new())))
        }
        (Some(old), Some(new)) => of_place(old, new).or_else(|| of_use(state, old, new, by_user)),
        (None, None) => None,
    }
}

/// Describes a change to where the volume's data is.
fn of_place(old: &ClusterVolume, new: &ClusterVolume) -> Option<Description> {
    let before = &old.hostname;
    if old.node_id != new.node_id {
        return Some(if old.generation != new.generation {
            ("moved", format!("from {before}"))
        } else if *before == new.hostname {
            ("rehomed", "its host joined again".to_owned())
        } else {
            ("rehomed", format!("it was last seen on {before}"))
        });
    }
    match (old.missing, new.missing) {
        (false, true) => Some(("missing", "its node no longer reports it".to_owned())),
        (true, false) => Some(("found", "its node reports it again".to_owned())),
        _ if old.created_beside.is_empty() => Some(("update", display::empty_copy(new)?)),
        _ => None,
    }
}

/// Describes a change to the slots or owners of a volume, or to its superseded copies.
fn of_use(
    state: &State,
    old: &ClusterVolume,
    new: &ClusterVolume,
    by_user: bool,
) -> Option<Description> {
    let only_in = |has: &ClusterVolume, lacks: &ClusterVolume| -> Vec<VolumeBinding> {
        let all = has.bindings.iter();
        // The slots of other volumes change with every failover, which means nothing for the data.
        let all = all.filter(|_| has.scope() == VolumeScope::Local);
        let only = all.filter(|one| !lacks.is_bound_to(&one.service_name, one.slot));
        only.cloned().collect()
    };
    let gained = only_in(new, old);
    if !gained.is_empty() {
        let action = if by_user { "adopted" } else { "bound" };
        return Some((action, format!("used by {}", slots(&gained))));
    }
    if let Some(released) = released(state, new, &only_in(old, new), by_user) {
        return Some(released);
    }
    let mut copies = old.superseded.iter();
    let pruned = copies.find(|copy| new.superseded.iter().all(|one| one.node_id != copy.node_id));
    if let Some(copy) = pruned {
        let detail = format!("the superseded copy on {} is gone", copy.hostname);
        return Some(("update", detail));
    }
    let parts = Settings::changes(old.details.as_ref()?, new.details.as_ref()?, settings);
    (!parts.is_empty()).then(|| ("update", display::short_list(&parts, SLOTS_SHOWN)))
}

fn settings(settings: &mut Settings, details: &VolumeDetails) {
    let ownership = details.ownership.clone().unwrap_or_default();
    let access = match ownership.access() {
        VolumeAccess::Owners => "owners",
        VolumeAccess::Admins => "admins",
        VolumeAccess::Assigned => "assigned owners",
    };
    settings.value("access", access);
    let owners = ownership.owners.iter().map(|owner| {
        let labels = owner
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"));
        if owner.labels.is_empty() {
            format!("service {}", owner.service_id)
        } else {
            Vec::from_iter(labels).join(" ")
        }
    });
    settings.items("owner", owners);
    settings.map("label", &details.labels);
}

/// Describes that the slots in `lost` no longer return to the volume; `None` if there are none.
fn released(
    state: &State,
    volume: &ClusterVolume,
    lost: &[VolumeBinding],
    by_user: bool,
) -> Option<Description> {
    let first = lost.first()?;
    // Slot 0 stands for a different slot on each node.
    let mut others = state.volumes_named(volume.name());
    let heir =
        others.find(|other| first.slot != 0 && other.is_bound_to(&first.service_name, first.slot));
    let detail = format!("no longer used by {}", slots(lost));
    Some(match heir {
        Some(heir) => (
            "replaced",
            format!("by the volume on {}, for {}", heir.hostname, slots(lost)),
        ),
        None if by_user => ("forgotten", detail),
        None if state.volume(&volume.id).is_none() => ("remove", detail),
        None => ("released", detail),
    })
}

fn slots(bindings: &[VolumeBinding]) -> String {
    let names: Vec<String> = bindings.iter().map(VolumeBinding::slot_name).collect();
    display::short_list(&names, SLOTS_SHOWN)
}

/// Describes a change to a move, or returns `None` if it needs no entry.
pub(super) fn of_move(
    state: &State,
    old: Option<&VolumeMove>,
    new: Option<&VolumeMove>,
) -> Option<Description> {
    let new = new?;
    if old.is_some_and(|old| (old.phase, old.attempt) == (new.phase, new.attempt)) {
        return None;
    }
    let action = match new.phase() {
        MovePhase::Copying if old.is_none() => "started",
        MovePhase::Copying => "resumed",
        MovePhase::Stopping => "stopping",
        MovePhase::Finishing => "finishing",
        MovePhase::Complete => "completed",
        MovePhase::Failed => "failed",
        MovePhase::Cancelled => "cancelled",
    };
    let [source, target] = [&new.source, &new.target].map(|id| state.hostname_of(id));
    let mut detail = format!("from {source} to {target}");
    if !new.message.is_empty() {
        detail.push_str(&format!(": {}", new.message));
    }
    Some((action, detail))
}

/// Describes the start and the end of a restore.
pub(super) fn of_restore(
    old: Option<&VolumeRestore>,
    new: Option<&VolumeRestore>,
) -> Option<(&'static str, String)> {
    let new = new.filter(|new| old.is_none_or(|old| old.phase != new.phase))?;
    let host = &new.hostname;
    Some(match new.phase() {
        RestorePhase::Receiving => ("start", format!("from a backup, on {host}")),
        RestorePhase::Promoting => ("start", format!("from a copy on {host}")),
        RestorePhase::Relocating => return None,
        RestorePhase::Complete => ("complete", format!("on {host}")),
        // The message may name the backup's location, which only admins see.
        RestorePhase::Failed => ("fail", format!("on {host}")),
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::MoveProgress;

    use super::*;
    use crate::testing::{state_with, volume};

    fn text(description: Option<Description>) -> String {
        description.map_or_else(String::new, |(action, detail)| {
            format!("{action}: {detail}")
        })
    }

    /// Describes `change` to the volume "data" on h1, which db.1 uses.
    fn changed(by_user: bool, change: impl Fn(&mut ClusterVolume)) -> String {
        let old = volume("h1");
        let mut new = old.clone();
        change(&mut new);
        let state = state_with([new.clone()]);
        text(of_volume(&state, Some(&old), Some(&new), by_user))
    }

    #[test]
    fn measurements_and_anonymous_volumes_get_no_entries() {
        let measured = changed(false, |volume| {
            let details = volume.details.get_or_insert_default();
            (details.size_bytes, details.in_use) = (Some(1), true);
        });
        assert_eq!(measured, "");
        let mut anonymous = volume("h1");
        anonymous.details.get_or_insert_default().anonymous = true;
        let state = State::default();
        assert_eq!(of_volume(&state, None, Some(&anonymous), false), None);
    }

    #[test]
    fn changes_to_the_place_and_the_slots_are_named() {
        let rejoined = changed(false, |volume| volume.node_id = "new".to_owned());
        assert_eq!(rejoined, "rehomed: its host joined again");
        let moved = changed(false, |volume| {
            (volume.node_id, volume.generation) = ("h2".to_owned(), 1);
        });
        assert_eq!(moved, "moved: from h1");
        assert!(changed(false, |volume| volume.missing = true).starts_with("missing"));
        let forgotten = changed(true, |volume| volume.bindings.clear());
        assert_eq!(forgotten, "forgotten: no longer used by db.1");
        let adopted = changed(true, |volume| volume.bindings[0].slot = 2);
        assert_eq!(adopted, "adopted: used by db.2");
    }

    #[test]
    fn a_further_copy_says_where_the_data_is() {
        let mut copy = volume("h2");
        copy.created_beside = vec!["h1".to_owned()];
        assert_eq!(
            text(of_volume(&State::default(), None, Some(&copy), false)),
            "create: a further, empty copy of data on h2; the data is on h1"
        );
    }

    #[test]
    fn a_move_has_an_entry_for_each_phase_but_none_for_progress() {
        let started = VolumeMove {
            source: "h1".to_owned(),
            target: "h2".to_owned(),
            ..VolumeMove::default()
        };
        let state = State::default();
        let described = |old, new: &VolumeMove| text(of_move(&state, old, Some(new)));
        assert_eq!(described(None, &started), "started: from h1 to h2");
        let mut next = started.clone();
        next.progress = Some(MoveProgress::default());
        assert_eq!(described(Some(&started), &next), "");
        next.set_phase(MovePhase::Failed);
        next.message = "no space".to_owned();
        let failed = described(Some(&started), &next);
        assert_eq!(failed, "failed: from h1 to h2: no space");
    }
}
