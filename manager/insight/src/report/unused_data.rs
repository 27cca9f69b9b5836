//! Findings about copies that have writes which no slot serves, and about restores that wait.

use std::collections::{BTreeMap, BTreeSet};

use swarm_manager::volumes::record::is_available;
use swarm_manager::volumes::{excluding_service, inventory};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ClusterVolume, CopyState, DataCopy, RestorePhase, Service, Severity, VolumeRestore,
};
use swarm_restore::{Unserved, Wording, unserved};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::view::View;

pub(super) fn check(view: &View<'_>, found: &mut Findings) {
    let state = view.state;
    let unbound = state.volumes_after("").filter(|it| it.bindings.is_empty());
    let names = state.data_copies().map(|it| it.volume_name.as_str());
    let names: BTreeSet<&str> = names.chain(unbound.map(|it| it.name())).collect();
    let is_used = |name: &&str| state.volumes_named(name).any(|it| !it.bindings.is_empty());
    let mut reported = BTreeSet::new();
    for name in names.into_iter().filter(is_used) {
        let inventory = &inventory::named(state, name);
        let words = Wording {
            inventory,
            now: Some(view.now),
        };
        // The inventory has no directories.
        for used in state.volumes_named(name) {
            let mut slots = used.bindings.iter();
            let Some(service) = slots.find_map(|it| state.service_by_name(&it.service_name)) else {
                continue;
            };
            let idle = state.volumes_named(name).filter(|it| {
                let may_be_newer = it.displaced || !it.is_directory();
                may_be_newer && is_available(state, it) && it.has_diverged_from(used)
            });
            for idle in idle {
                diverged(state, &words, service, (used, idle), found);
            }
            for (copy, why) in unserved(inventory, used) {
                if reported.contains(&copy.id) {
                    continue;
                }
                let mut offers = vec![Offer::of(&words, used, copy)];
                if why == Unserved::PassedOver {
                    offers.extend(partners(view, used, copy));
                }
                offers.retain(|it| reported.insert(it.copy_id.clone()));
                passed_over(state, &words, service, (used, copy), (why, &offers), found);
            }
        }
    }
    for restore in state.volume_restores().filter(|it| it.is_pending()) {
        waiting(state, restore, found);
    }
}

/// Reports a volume that has gone on from the same data as the one that the slots use.
fn diverged(
    state: &State,
    words: &Wording<'_>,
    service: &Service,
    (used, idle): (&ClusterVolume, &ClusterVolume),
    found: &mut Findings,
) {
    let (name, host, there) = (used.name(), &used.hostname, &idle.hostname);
    let age = |volume: &ClusterVolume| match words.inventory.copy_of(volume) {
        Some(copy) => words.dated(copy),
        None => format!("{name} on {}", volume.hostname),
    };
    let text = format!("uses {name} on {host}, but {there} has a diverged copy of that volume");
    let together = linked(state, used);
    let group = together.keys().next().copied().unwrap_or_default();
    let key = (Code::Diverged, format!("{group} {}", idle.node_id));
    let has_diverged_there = |other: &&&ClusterVolume| {
        let mut copies = state.volumes_named(other.name());
        copies.any(|it| it.node_id == idle.node_id && !it.missing && it.has_diverged_from(other))
    };
    let doubled = Vec::from_iter(together.values().filter(has_diverged_there).copied());
    let names = Vec::from_iter(doubled.iter().map(|it| it.name()));
    let adopt = doubled.iter().map(|it| {
        let word = it.name_in_command();
        format!("`swarm volume adopt {word} {there} --from {host}`")
    });
    let lacking = together
        .values()
        .map(|it| it.name())
        .filter(|it| !names.contains(it));
    let reunion = match Vec::from_iter(lacking).join(", ") {
        lacking if lacking.is_empty() => lacking,
        lacking => format!(
            "; {there} has no copy of {lacking}, so the service then stops until you have followed the next steps in `swarm status`"
        ),
    };
    let excluding = state
        .node(&idle.node_id)
        .and_then(|node| excluding_service(state, used, node));
    let allow = excluding.map_or_else(String::new, |it| {
        format!(
            "change the constraints of {} to allow {there}, and ",
            it.name()
        )
    });
    let go_back = format!(
        "To use {} instead, and stop serving all that was written to {}, {allow}run {}{reunion}",
        age(idle),
        age(used),
        Vec::from_iter(adopt).join(" and ")
    );
    let is_unused = |volume: &&ClusterVolume| {
        let details = volume.details.as_ref();
        details.is_some_and(|it| it.last_used_at.is_none() && !it.in_use)
            && !volume.ancestry().ancestors.is_empty()
    };
    let advice = if together.values().all(is_unused) {
        format!(
            "no task has used the restored data on {host}, so the copy on {there} has the newer data. {go_back}"
        )
    } else if is_available(state, used) {
        // A bind mount's directory keeps the service on its node.
        let fail_back = if together.values().any(|it| it.is_directory()) {
            String::new()
        } else {
            format!(
                "; `swarm volume move {name} {there} --from {host}` then returns the service to {there}"
            )
        };
        format!(
            "each copy may have changes that the other lacks. To keep the data in use, save what you need from the copy, and run {}{fail_back}. {go_back}",
            removal(&doubled, there)
        )
    } else {
        format!(
            "each copy may have changes that the other lacks, and the one on {host} is out of reach: {}. {go_back}",
            inventory::advice(state, used, words.now)
        )
    };
    let finding = found.get_or_add(key, |found| {
        found.add(Code::Diverged, objects::service(service), text, advice)
    });
    found[finding].affects(objects::volume(idle));
}

/// Returns the commands that give up the copies of these volumes on `host`. No command deletes a directory.
fn removal(volumes: &[&ClusterVolume], host: &str) -> String {
    let (directories, volumes): (Vec<&ClusterVolume>, Vec<_>) =
        volumes.iter().partition(|it| it.is_directory());
    let names = Vec::from_iter(volumes.iter().map(|it| it.name())).join(" ");
    let remove = (!names.is_empty()).then(|| format!("`swarm volume rm {names} --node {host}`"));
    let forget = directories.iter().map(|it| {
        let word = it.name_in_command();
        format!("`swarm volume forget {word} --node {host}`")
    });
    Vec::from_iter(remove.into_iter().chain(forget)).join(" and ")
}

/// Returns, by ID, `first` and the volumes that must be on one node with it, because slots share them.
fn linked<'a>(state: &'a State, first: &'a ClusterVolume) -> BTreeMap<&'a str, &'a ClusterVolume> {
    let (mut all, mut unvisited) = (BTreeMap::new(), vec![first]);
    while let Some(volume) = unvisited.pop() {
        if all.insert(volume.id.as_str(), volume).is_some() {
            continue;
        }
        for slot in &volume.bindings {
            let others = state.volumes_of_service(&slot.service_name).map(|it| &**it);
            unvisited.extend(others.filter(|it| {
                it.node_id == first.node_id && it.is_bound_to(&slot.service_name, slot.slot)
            }));
        }
    }
    all
}

/// What can be done about a copy that no slot uses.
struct Offer {
    copy_id: String,
    /// The command that gives it to the slots.
    adopt: String,
    /// The commands that delete it.
    remove: String,
}

impl Offer {
    fn of(words: &Wording<'_>, used: &ClusterVolume, copy: &DataCopy) -> Self {
        let (name, there) = (used.name(), &copy.hostname);
        let mut named = words.inventory.named(name).iter();
        let own = named.find(|it| it.id == copy.volume_id && it.id != used.id);
        let remove = match own {
            _ if !copy.name.is_empty() => format!("`swarm volume rm {} --node {there}`", copy.name),
            // A standby becomes a volume on its node once its own volume has no record.
            Some(lost) => format!(
                "`swarm volume forget {}`, and then `swarm volume rm NAME --node {there}` with the name under which `swarm volume ls --node {there}` lists the copy as superseded",
                lost.id
            ),
            None => {
                format!(
                    "`swarm volume rm NAME --node {there}` with the name under which `swarm volume ls --node {there}` lists the copy as superseded"
                )
            }
        };
        Self {
            copy_id: copy.id.clone(),
            adopt: words.command(copy, Some(used)),
            remove,
        }
    }
}

/// Returns the offers for the copies that belong with `copy`: for each volume that is mounted together
/// with `used`, the one on the same node that is closest in time.
fn partners(view: &View<'_>, used: &ClusterVolume, copy: &DataCopy) -> Vec<Offer> {
    let seconds = |copy: &DataCopy| copy.time.map_or(0, |at| at.seconds);
    let offer = |other: &ClusterVolume| {
        let inventory = &inventory::named(view.state, other.name());
        let candidates = unserved(inventory, other).into_iter();
        let (partner, _) = candidates
            .filter(|(it, why)| *why == Unserved::PassedOver && it.node_id == copy.node_id)
            .min_by_key(|(it, _)| (it.state != copy.state, seconds(it).abs_diff(seconds(copy))))?;
        Some(Offer::of(
            &Wording {
                inventory,
                now: None,
            },
            other,
            partner,
        ))
    };
    let others = linked(view.state, used).into_values();
    others
        .filter(|it| it.id != used.id)
        .filter_map(offer)
        .collect()
}

/// Reports a standby or a superseded copy that has writes which the data in use lacks. `offers` are for
/// that copy and its partners.
fn passed_over(
    state: &State,
    words: &Wording<'_>,
    service: &Service,
    (used, copy): (&ClusterVolume, &DataCopy),
    (why, offers): (Unserved, &[Offer]),
    found: &mut Findings,
) {
    let (name, host, there) = (used.name(), &used.hostname, &copy.hostname);
    let shown = words.dated(copy);
    let text = match (why, copy.state()) {
        (Unserved::SetAside, _) => format!("uses {name} on {host}; {shown} is not used"),
        (_, CopyState::Diverged) => format!(
            "uses {name} on {host}, but {there} has a diverged copy of that volume: {shown}"
        ),
        _ => format!("uses {name} on {host}, which lacks changes that are in {shown}"),
    };
    let all = |part: fn(&Offer) -> &str| Vec::from_iter(offers.iter().map(part)).join(" and ");
    let mut steps = vec![format!("run {}", all(|it| &it.adopt))];
    // The copy needs the name of the volume, which its node gives up only while no task mounts it.
    let users = replicas_on(state, used);
    if copy.node_id == used.node_id && !users.is_empty() {
        let stopped = Vec::from_iter(users.keys().map(|name| format!("{name}=0")));
        let running = Vec::from_iter(users.iter().map(|(name, count)| format!("{name}={count}")));
        steps.insert(
            0,
            format!("run `swarm service scale {}`", stopped.join(" ")),
        );
        steps.push(format!("run `swarm service scale {}`", running.join(" ")));
    }
    if !copy.is_available() {
        steps.insert(0, format!("start {there}"));
    }
    let advice = format!(
        "to keep the data in use, save what you need from the copy, and run {}. To use the copy instead, and stop serving all that was written since, {}",
        all(|it| &it.remove),
        steps.join(", then ")
    );
    let finding = found.add(Code::Diverged, objects::service(service), text, advice);
    found[finding].affects(objects::volume(used));
    if why == Unserved::SetAside {
        found[finding].set_severity(Severity::Note);
    }
}

/// Returns the number of replicas of each running service that uses the volume, or one that is mounted
/// together with it.
fn replicas_on<'a>(state: &'a State, volume: &'a ClusterVolume) -> BTreeMap<&'a str, u64> {
    let slots = linked(state, volume)
        .into_values()
        .flat_map(|it| &it.bindings);
    let services = slots.filter_map(|it| state.service_by_name(&it.service_name));
    let counts = services.filter_map(|it| match it.mode() {
        Mode::Replicated(mode) => Some((it.name(), mode.replicas.unwrap_or(1))),
        _ => None,
    });
    counts.filter(|(_, count)| *count > 0).collect()
}

/// Notes a restore that waits for its client or its node.
fn waiting(state: &State, restore: &VolumeRestore, found: &mut Findings) {
    let (subject, host) = (format!("volume {}", restore.names()), &restore.hostname);
    let is_ready = state.node(&restore.node_id).is_some_and(|it| it.is_ready());
    let (text, advice) = match restore.phase() {
        RestorePhase::Receiving => (
            format!("its restore on {host} waits for the backup's data"),
            "if the command has been interrupted, run it again".to_owned(),
        ),
        _ if is_ready => (
            format!("its copy on {host} is being promoted"),
            "wait; if that node is older than 0.6.0, run the command again".to_owned(),
        ),
        _ => (
            format!("its promotion waits for {host}"),
            format!("start {host}, or run the restore again to choose other data"),
        ),
    };
    found.add_general(Code::VolumeRestoring, subject, text, advice);
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::VolumeBinding;
    use swarm_store::testing::{create, node, transaction, update};

    use super::*;
    use crate::testing::{NOW, state_with, volume};

    #[test]
    fn every_diverged_copy_is_named() {
        let copies = ["h2", "h3"].map(|host| {
            let mut copy = volume(host);
            copy.former_slots = Vec::from_iter(copy.bindings.iter().map(VolumeBinding::claimed));
            copy.bindings.clear();
            create(copy)
        });
        let state = state_with([volume("h1")]);
        let added = transaction(
            [create(node("h3", "192.168.2.3"))]
                .into_iter()
                .chain(copies),
        );
        let state = state.apply(state.index() + 1, &added).unwrap().state;
        let state = crate::testing::settled(state);
        let mut found = Findings::default();
        check(&View::new(&state, NOW), &mut found);
        let advice = Vec::from_iter(found.finish().into_iter().map(|it| it.advice));
        assert_eq!(advice.len(), 2, "{advice:?}");
        for host in ["h2", "h3"] {
            let adopt = format!("adopt data {host} --from h1");
            let fail_back = format!("swarm volume move data {host}");
            let is_first = |it: &String| {
                it.find(&fail_back)
                    .is_some_and(|at| Some(at) < it.find(&adopt))
            };
            assert!(advice.iter().any(is_first), "{advice:?}");
        }
    }

    #[test]
    fn going_back_to_a_copy_names_the_constraints_that_exclude_its_node() {
        let mut copy = volume("h2");
        copy.former_slots = copy.bindings.drain(..).map(|it| it.claimed()).collect();
        let state = state_with([volume("h1"), copy]);
        let mut db = Service::clone(state.service("db").unwrap());
        let task = db.spec.get_or_insert_default().task.get_or_insert_default();
        task.placement.get_or_insert_default().constraints = vec!["node.id==h1".to_owned()];
        let pinned = state.apply(state.index() + 1, &transaction([update(db)]));
        for (state, is_named) in [(state.clone(), false), (pinned.unwrap().state, true)] {
            let mut found = Findings::default();
            check(&View::new(&state, NOW), &mut found);
            let advice = found.finish().remove(0).advice;
            assert_eq!(
                advice.contains("to allow h2, and run"),
                is_named,
                "{advice}"
            );
        }
    }

    #[test]
    fn a_diverged_directory_is_forgotten_instead_of_removed() {
        let directories = ["h1", "h2"].map(|host| {
            let mut directory = volume(host);
            let details = directory.details.get_or_insert_default();
            (details.name, details.driver) = ("/my data".to_owned(), "bind".to_owned());
            if host == "h2" {
                let slots = std::mem::take(&mut directory.bindings);
                directory.former_slots = slots.iter().map(VolumeBinding::claimed).collect();
                directory.displaced = true;
            }
            directory
        });
        let state = crate::testing::settled(state_with(directories));
        let mut found = Findings::default();
        check(&View::new(&state, NOW), &mut found);
        let advice = found.finish().remove(0).advice;
        assert!(advice.contains("forget '/my data' --node h2`"), "{advice}");
        assert!(
            advice.contains("adopt '/my data' h2 --from h1`"),
            "{advice}"
        );
        assert!(!advice.contains("volume rm"), "{advice}");
    }

    #[test]
    fn a_fail_back_removes_the_copies_of_all_volumes_that_move_together() {
        let slot = |name: &str| VolumeBinding {
            service_name: name.to_owned(),
            slot: 1,
            ..VolumeBinding::default()
        };
        let mounts = [
            ("data", vec!["db", "cron"]),
            ("files", vec!["cron", "web"]),
            ("cache", vec!["web"]),
        ];
        let volumes = mounts.into_iter().flat_map(|(name, services)| {
            ["h1", "h2"].map(|host| {
                let mut copy = volume(host);
                copy.id = format!("{name}-{host}");
                let details = copy.details.get_or_insert_default();
                (details.name, details.created_at) = (name.to_owned(), Some(Default::default()));
                copy.bindings = services
                    .iter()
                    .filter(|_| host == "h1")
                    .map(|it| slot(it))
                    .collect();
                copy
            })
        });
        let (state, mut found) = (state_with(volumes), Findings::default());
        check(&View::new(&state, NOW), &mut found);
        let advice = Vec::from_iter(found.finish().into_iter().map(|it| it.advice));
        assert!(
            advice.len() == 1 && advice[0].contains("`swarm volume rm cache data files --node h2`"),
            "{advice:?}"
        );
    }

    #[test]
    fn the_advice_on_a_diverged_copy_covers_the_slots_other_data() {
        for other in ["logs", "/srv/logs"] {
            let mut diverged = volume("h2");
            diverged.former_slots =
                Vec::from_iter(diverged.bindings.drain(..).map(|it| it.claimed()));
            let mut only_here = volume("h1");
            "other-h1".clone_into(&mut only_here.id);
            other.clone_into(&mut only_here.details.get_or_insert_default().name);
            let is_directory = only_here.is_directory();
            let (state, mut found) = (
                state_with([volume("h1"), diverged, only_here]),
                Findings::default(),
            );
            check(&View::new(&state, NOW), &mut found);
            let advice = found.finish().remove(0).advice;
            assert!(
                advice.contains(&format!("h2 has no copy of {other}")),
                "{advice}"
            );
            assert_eq!(
                advice.contains("swarm volume move"),
                !is_directory,
                "{advice}"
            );
        }
    }

    #[test]
    fn a_volume_that_gave_way_to_the_backup_of_another_is_a_diverged_copy() {
        for is_displaced in [true, false] {
            let (mut restored, mut returned) = (volume("h1"), volume("h2"));
            restored.details.get_or_insert_default().restored_from = "kept".to_owned();
            returned.bindings.clear();
            returned.displaced = is_displaced;
            returned.details.get_or_insert_default().last_used_at = Some(Default::default());
            let (state, mut found) = (state_with([restored, returned]), Findings::default());
            check(&View::new(&state, NOW), &mut found);
            let advice = Vec::from_iter(found.finish().into_iter().map(|it| it.advice));
            assert_eq!(
                advice
                    .iter()
                    .any(|it| it.contains("adopt data h2 --from h1")),
                is_displaced,
                "{advice:?}"
            );
        }
    }

    #[test]
    fn the_renamed_copies_of_one_task_are_adopted_before_it_starts_again() {
        let volumes = ["data", "wal"].map(|name| {
            let mut used = volume("h1");
            used.id = format!("{name}-h1");
            name.clone_into(&mut used.details.get_or_insert_default().name);
            used
        });
        let copies = volumes.clone().map(|used| {
            create(DataCopy {
                id: format!("copy-{}", used.id),
                state: CopyState::Standby.into(),
                volume_id: format!("former-{}", used.id),
                volume_name: used.name().to_owned(),
                name: format!("{}.superseded-0", used.name()),
                node_id: used.node_id.clone(),
                hostname: used.hostname.clone(),
                claim: Some(used.claim(Default::default())),
                ..DataCopy::default()
            })
        });
        let state = state_with(volumes);
        let state = state
            .apply(state.index() + 1, &transaction(copies))
            .unwrap()
            .state;
        let mut found = Findings::default();
        check(&View::new(&state, NOW), &mut found);
        let advice = Vec::from_iter(found.finish().into_iter().map(|it| it.advice));
        let steps = [
            "db=0",
            "adopt data.superseded-0",
            "adopt wal.superseded-0",
            "db=1",
        ];
        let positions = steps.map(|it| advice[0].find(it));
        assert!(
            advice.len() == 1 && positions[0].is_some() && positions.is_sorted(),
            "{advice:?}"
        );
    }
}
