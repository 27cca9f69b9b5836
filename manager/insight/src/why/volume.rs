//! Explains a volume: where its data is, which slots return to it, and its other copies.

use swarm_manager::volumes::inventory;
use swarm_proto::v1::{
    ClusterVolume, DataCopy, Explanation, ExplanationPart, Finding, ObjectKind, VolumeBinding,
    VolumeScope,
};
use swarm_restore::{Inventory, Wording};

use super::{Explained, bad, good, headline};
use crate::display;
use crate::report::{standbys, volume_state};
use crate::view::View;

/// Maximum number of slots or nodes per line.
const NAMES_SHOWN: usize = 8;

/// Maximum number of volumes in one explanation.
const VOLUMES_SHOWN: usize = 100;
/// Subject of the section that lists the other volumes of a name.
const SAME_NAME: &str = "same name on";

/// Combines the explanations of all volumes of one name, each in one section. Returns `None` if
/// there is none.
pub(super) fn combine(
    name: &str,
    mut each: Vec<(&ClusterVolume, Explanation)>,
) -> Option<Explained> {
    each.sort_by(|(a, _), (b, _)| a.hostname.cmp(&b.hostname));
    let hosts: Vec<String> = each.iter().map(|(one, _)| one.hostname.clone()).collect();
    each.sort_by_key(|(_, one)| one.healthy);
    let worst = &each.first()?.1;
    let mut explained = Explained::default();
    let all = &mut explained.explanation;
    all.set_kind(ObjectKind::ClusterVolume);
    (all.name, all.healthy, all.code) = (name.to_owned(), worst.healthy, worst.code.clone());
    let (count, hosts) = (each.len(), display::short_list(&hosts, NAMES_SHOWN));
    all.summary = if worst.healthy {
        format!("{count} volumes are named {name}, on {hosts}")
    } else {
        format!("{count} volumes are named {name}; {}", worst.summary)
    };
    for (volume, one) in each.into_iter().take(VOLUMES_SHOWN) {
        let mut part = good(&volume.hostname, format!("volume {}", volume.id));
        part.healthy = one.healthy;
        for detail in one.parts.into_iter().filter(|it| it.subject != SAME_NAME) {
            part.lines
                .push(format!("{}: {}", detail.subject, detail.text));
            part.lines.extend(detail.lines);
        }
        all.parts.push(part);
        all.advice.extend(one.advice);
        all.findings.extend(one.findings);
    }
    all.advice.dedup();
    all.findings.dedup();
    Some(explained)
}

/// Explains a volume.
pub(super) fn explain(
    view: &View<'_>,
    volume: &ClusterVolume,
    cause: Option<&Finding>,
) -> Explained {
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    let (name, host) = (volume.name(), &volume.hostname);
    let state = volume_state(view.state, volume).word();
    explanation.parts.push(match cause {
        Some(_) => bad("state", state, Vec::new()),
        None => good("state", state),
    });
    let scope = match volume.scope() {
        VolumeScope::Local => "local: the slots that use it run only on its node",
        VolumeScope::Shared => "shared: it ties no task to a node",
        VolumeScope::Ephemeral => "ephemeral: its data does not outlive a task",
    };
    explanation.parts.push(good("scope", scope));
    if let Some(moving) = view.state.active_move_of(&volume.id) {
        let target = view.state.hostname_of(&moving.target);
        let mut part = good("move", format!("to {target}"));
        part.lines
            .extend(Some(moving.message.clone()).filter(|text| !text.is_empty()));
        explanation.parts.push(part);
    }
    if let Some(copy) = standbys::newest(view.state, volume) {
        let age = display::format_duration(copy.age(view.now));
        let text = format!("on {}, {age} old", copy.hostname);
        explanation.parts.push(good("standby", text));
    }
    let slots = volume.bindings.iter().map(VolumeBinding::slot_name);
    let others = view
        .state
        .volumes_named(name)
        .filter(|other| other.id != volume.id);
    let superseded = volume.superseded.iter().map(|copy| copy.hostname.clone());
    let lists: [(&str, Vec<String>); 4] = [
        ("used by", slots.collect()),
        ("created empty beside", volume.created_beside.clone()),
        (
            SAME_NAME,
            others.map(|other| other.hostname.clone()).collect(),
        ),
        ("superseded on", superseded.collect()),
    ];
    for (subject, names) in lists.iter().filter(|(_, names)| !names.is_empty()) {
        let text = display::short_list(names, NAMES_SHOWN);
        explanation.parts.push(good(*subject, text));
    }
    let inventory = &inventory::named(view.state, name);
    explanation
        .parts
        .extend(other_copies(view, inventory, volume));
    if !volume.bindings.is_empty() && !volume.is_directory() && !inventory.is_available(volume) {
        let advice = inventory::advice(view.state, volume, Some(view.now));
        explanation.parts.push(good("newest data", advice));
    }
    explanation.summary = match cause {
        Some(cause) => headline(name, &volume.id, cause),
        None => format!("{name} is on {host}, and {state}"),
    };
    name.clone_into(&mut explanation.name);
    explained
}

/// Lists the standbys and superseded copies of the volume, and those of its name without a record.
fn other_copies(
    view: &View<'_>,
    inventory: &Inventory,
    volume: &ClusterVolume,
) -> Option<ExplanationPart> {
    let (state, now) = (view.state, Some(view.now));
    let copies = inventory.copies_named(volume.name()).iter().filter(|it| {
        !it.is_volume()
            && state.node(&it.node_id).is_some()
            && (it.volume_id == volume.id || state.volume(&it.volume_id).is_none())
    });
    let line = |copy: &DataCopy| {
        let kind = if copy.name.is_empty() {
            "standby"
        } else {
            "superseded"
        };
        let size = copy.size_bytes.and_then(|it| i64::try_from(it).ok());
        let size = size.map(|it| format!(", {}", swarm_proto::size::show(it)));
        let shown = Wording { inventory, now }.copy(copy);
        format!("{kind}{}: {shown}", size.unwrap_or_default())
    };
    let lines = Vec::from_iter(copies.map(line));
    (!lines.is_empty()).then(|| ExplanationPart {
        lines: lines.iter().take(VOLUMES_SHOWN).cloned().collect(),
        ..good("other copies", lines.len().to_string())
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::Severity;
    use swarm_store::State;
    use swarm_store::testing::{create, transaction};

    use super::*;
    use crate::forecast::survives_any_node;
    use crate::report::{Facts, report};
    use crate::testing::{NOW, drained, state_with, volume};

    fn findings(state: &State, severity: Severity) -> String {
        let all = report(&View::new(state, NOW), &Facts::default()).findings;
        let chosen = all.iter().filter(|one| one.severity() == severity);
        let lines = chosen.map(|one| format!("{}: {}; {}", one.subject, one.text, one.advice));
        lines.collect::<Vec<_>>().join("\n")
    }

    fn why(state: &State, kind: ObjectKind, id: &str) -> Explanation {
        let view = View::new(state, NOW);
        let explained = crate::why::explain(&view, &report(&view, &Facts::default()), kind, id);
        explained.unwrap().explanation
    }

    #[test]
    fn a_slot_that_waits_for_a_volume_is_an_error_with_cause_and_remedy() {
        let state = state_with([volume("h3")]);
        let errors = findings(&state, Severity::Error);
        assert!(
            errors.contains("h3, which is no longer in the cluster"),
            "{errors}"
        );
        let db = why(&state, ObjectKind::Service, "db");
        assert!(db.advice[0].starts_with("restore the volume"), "{db:?}");
        let data = why(&state, ObjectKind::ClusterVolume, "data-h3");
        assert_eq!((data.healthy, data.code.as_str()), (false, "node-removed"));
    }

    #[test]
    fn a_copy_that_no_record_lists_is_shown_and_recommended() {
        let copy = DataCopy {
            id: "copy".to_owned(),
            state: swarm_proto::v1::CopyState::Standby.into(),
            volume_id: "data-h3".to_owned(),
            volume_name: "data".to_owned(),
            node_id: "h2".to_owned(),
            hostname: "h2".to_owned(),
            name: "data.superseded-1".to_owned(),
            local_id: "renamed".to_owned(),
            serial: Some(1),
            time: Some(timestamp(NOW - std::time::Duration::from_secs(300))),
            size_bytes: Some(2 << 20),
            ..DataCopy::default()
        };
        let state = state_with([volume("h3")]);
        let applied = state.apply(state.index() + 1, &transaction([create(copy)]));
        let parts = why(
            &applied.unwrap().state,
            ObjectKind::ClusterVolume,
            "data-h3",
        )
        .parts;
        let part = |subject| parts.iter().find(|it| it.subject == subject).unwrap();
        let shown = "the standby of data on h2 from 5 minutes ago (kept as data.superseded-1)";
        let line = format!("superseded, 2MiB: {shown}");
        assert_eq!(part("other copies").lines, [line]);
        let advice = format!("promote {shown} with `swarm node restore h3`");
        assert_eq!(part("newest data").text, advice);
    }

    #[test]
    fn a_single_replica_on_a_further_copy_is_a_warning_while_the_original_exists() {
        let (mut original, mut copy) = (volume("h1"), volume("h2"));
        original.bindings.clear();
        copy.created_beside = vec!["h1".to_owned()];
        let warnings = findings(&state_with([original, copy.clone()]), Severity::Warning);
        assert!(
            warnings.contains("swarm volume adopt data h1 --from h2"),
            "{warnings}"
        );
        assert_eq!(findings(&state_with([copy]), Severity::Warning), "");
    }

    #[test]
    fn no_advice_deletes_the_original_of_a_restored_volume_that_was_never_used() {
        for is_used in [false, true] {
            let (mut returned, mut restored) = (volume("h1"), volume("h2"));
            returned.bindings.clear();
            let details = restored.details.get_or_insert_default();
            details.restored_from.clone_from(&returned.id);
            details.last_used_at = is_used.then(|| timestamp(NOW));
            let warnings = findings(&state_with([returned, restored]), Severity::Warning);
            assert!(
                warnings.contains("swarm volume adopt data h1"),
                "{warnings}"
            );
            assert_eq!(warnings.contains("swarm volume rm"), is_used, "{warnings}");
        }
    }

    #[test]
    fn a_volume_that_returns_after_its_slots_went_to_a_copy_is_a_warning() {
        let (mut returned, unrelated) = (volume("h1"), volume("h2"));
        returned.bindings.clear();
        returned.details.get_or_insert_default().created_at = Some(std::time::UNIX_EPOCH.into());
        let (mut restored, mut revived) = (unrelated.clone(), unrelated.clone());
        restored.details.get_or_insert_default().restored_from = returned.id.clone();
        revived.details.clone_from(&returned.details);
        let details = returned.details.get_or_insert_default();
        (details.restored_from, details.last_used_at) = ("origin".to_owned(), details.created_at);
        let mut sibling = unrelated.clone();
        sibling.details.get_or_insert_default().restored_from = "origin".to_owned();
        for copy in [restored, revived, sibling] {
            let state = state_with([returned.clone(), copy]);
            assert!(findings(&state, Severity::Warning).contains("h1 has a diverged copy"));
            assert!(!why(&state, ObjectKind::Service, "db").healthy);
            assert_eq!(
                why(&state, ObjectKind::ClusterVolume, "data-h1").code,
                "diverged"
            );
        }
        assert_eq!(
            findings(&state_with([returned, unrelated]), Severity::Warning),
            ""
        );
    }

    #[test]
    fn all_volumes_of_a_name_are_explained_with_the_unhealthy_ones_first() {
        let mut idle = volume("h1");
        idle.bindings.clear();
        let state = state_with([idle, volume("h3")]);
        let view = View::new(&state, NOW);
        let all = crate::why::volumes_named(&view, &report(&view, &Facts::default()), "data")
            .unwrap()
            .explanation;
        let parts = all.parts.iter().map(|part| (&*part.subject, part.healthy));
        assert_eq!(parts.collect::<Vec<_>>(), [("h3", false), ("h1", true)]);
        assert_eq!((all.healthy, all.code.as_str()), (false, "node-removed"));
    }

    #[test]
    fn a_drained_node_that_still_runs_a_task_is_not_called_empty() {
        let state = drained(&state_with([volume("h1")]), "h1");
        let node = why(&state, ObjectKind::Node, "h1");
        assert_eq!(node.summary, "h1 is draining, but still runs db.1");
        assert!(node.advice[0].contains("--move-volumes"), "{node:?}");
        let warnings = findings(&state, Severity::Warning);
        assert!(
            warnings.contains("node h1: draining, but still runs db.1"),
            "{warnings}"
        );
        assert_eq!(
            survives_any_node(&state, NOW).unwrap_err().because,
            "h1 is a single point of failure (it stores the volumes of db.1)"
        );
        let points = survives_any_node(&state, NOW).unwrap_err().points;
        assert_eq!(points, ["h1 (volume of db)"]);
    }

    #[test]
    fn a_shared_volume_is_no_single_point_of_failure() {
        let shared = ["h1", "h2"].map(|host| {
            let mut shared = volume(host);
            shared.bindings.clear();
            let details = shared.details.get_or_insert_default();
            details.set_scope(VolumeScope::Shared);
            shared
        });
        assert_eq!(survives_any_node(&state_with(shared), NOW), Ok(()));
    }
}
