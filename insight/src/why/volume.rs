//! Explains a volume: where its data is, which slots return to it, and its other copies. Also finds
//! the tasks that may run on the wrong copy.

use swarm_manager::scheduler::volume_affinity::{Affinity, affinity, has_departed, next_task};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{ClusterVolume, ObjectKind, Service, VolumeBinding, VolumeScope};
use swarm_proto::volume_state::VolumeState;
use swarm_store::State;

use super::{Explained, View, bad, good};
use crate::display;

/// Maximum number of slots or nodes per line.
const NAMES_SHOWN: usize = 8;

/// Maximum number of volumes in one explanation.
const VOLUMES_SHOWN: usize = 100;
/// Subject of the section that lists the other volumes of a name.
const SAME_NAME: &str = "same name on";

/// A problem with a volume.
pub(crate) struct Problem {
    pub text: String,
    pub advice: String,
}

/// Returns the state of a volume's authoritative copy.
pub(crate) fn state_of(state: &State, volume: &ClusterVolume) -> VolumeState {
    let node = state.node(&volume.node_id).map(|node| &**node);
    volume.state(node, state.active_move_of(&volume.id).is_some())
}

/// Describes the volumes of a service that may not have the data that its user expects.
pub(crate) fn doubtful_copies(state: &State, service: &Service) -> Vec<Problem> {
    let mut problems = empty_copies(state, service);
    let volumes = state.volumes_of_service(service.name());
    problems.extend(volumes.filter_map(|used| {
        let other =
            (state.volumes_named(used.name())).find(|one| has_diverged(state, one, used))?;
        let (name, host, there) = (used.name(), &used.hostname, &other.hostname);
        Some(Problem {
            text: format!("uses {name} on {host}, but {there} has a diverged copy of that volume"),
            advice: divergence_advice(other, used),
        })
    }));
    problems
}

/// Whether `idle` is available and without slots, while slots use a restored or revived copy of it.
fn has_diverged(state: &State, idle: &ClusterVolume, used: &ClusterVolume) -> bool {
    let (Some(old), Some(new)) = (&idle.details, &used.details) else {
        return false;
    };
    // Moving and reviving a volume keep its time of creation.
    let is_related = new.restored_from == idle.id
        || (old.created_at.is_some() && old.created_at == new.created_at);
    is_related
        && idle.bindings.is_empty()
        && !used.bindings.is_empty()
        && idle.scope() == VolumeScope::Local
        && matches!(
            state_of(state, idle),
            VolumeState::InUse | VolumeState::Unused
        )
}

fn divergence_advice(idle: &ClusterVolume, used: &ClusterVolume) -> String {
    let (name, host, there) = (used.name(), &used.hostname, &idle.hostname);
    format!(
        "each copy may have changes that the other lacks; to use the one on {there}, run `swarm volume adopt {name} {there} --from {host}`; otherwise save what you need from it, and run `swarm volume rm {name}` on {there}"
    )
}

/// Describes each volume of a job or single-replica service that was created empty while another
/// node had, and still has, a volume of that name. With several replicas, such copies are expected.
fn empty_copies(state: &State, service: &Service) -> Vec<Problem> {
    let mode = service.spec.as_ref().and_then(|spec| spec.mode?.mode);
    let is_single = match mode {
        Some(Mode::Replicated(mode)) => mode.replicas.unwrap_or(1) == 1 && mode.autoscale.is_none(),
        Some(Mode::ReplicatedJob(job)) => job.at_once() == 1,
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => false,
        None => true,
    };
    let is_suspect = |volume: &&ClusterVolume| !volume.created_beside.is_empty();
    let mut volumes = state.volumes_of_service(service.name());
    if !is_single || !volumes.any(|volume| is_suspect(&&**volume)) {
        return Vec::new();
    }
    let task = next_task(service, 1);
    let Affinity::Node(holder) = affinity(state, &task) else {
        return Vec::new();
    };
    let problem = |volume: &ClusterVolume| {
        let (name, host) = (volume.name(), &volume.hostname);
        let original = state.volumes_named(name).find(|other| {
            other.id != volume.id
                && other.scope() == VolumeScope::Local
                && !other.missing
                && (other.created_beside.is_empty()
                    || volume.created_beside.contains(&other.hostname))
        })?;
        let there = &original.hostname;
        Some(Problem {
            text: format!("uses a further, empty copy of {name} on {host}; the data is on {there}"),
            advice: format!(
                "to use that data, run `swarm volume adopt {name} {there} --from {host}`; if the empty start was intended and {there}'s volume is obsolete, remove it on that node"
            ),
        })
    };
    let suspects = holder.volumes.into_iter().filter(is_suspect);
    suspects.filter_map(problem).collect()
}

/// Returns why the volume's data is out of reach, if it is.
fn problem(state: VolumeState, volume: &ClusterVolume) -> Option<Problem> {
    let (name, host) = (volume.name(), &volume.hostname);
    let forget = format!("start empty with `swarm volume forget {name} --node {host}`");
    let if_lost =
        format!("if the data is lost, restore it with `swarm volume restore`, or {forget}");
    let (text, advice) = match state {
        VolumeState::NodeDown => (
            format!("is on {host}, which is down"),
            format!("start {host} again; {if_lost}"),
        ),
        VolumeState::NodeRemoved => (
            format!("is on {host}, which is no longer in the cluster"),
            format!(
                "restore it with `swarm volume restore`, join {host} to the cluster again if it still has the data, or {forget}"
            ),
        ),
        VolumeState::Missing if has_departed(volume) => (
            format!("may have moved from {host} to a node that the restored state does not show"),
            format!(
                "start or join the node with the newer copy; if there is none, run `swarm volume revive {name}` on {host}, then `swarm volume adopt {name} {host}`"
            ),
        ),
        VolumeState::Missing => (
            format!("is missing on {host}: the node no longer reports it"),
            format!("check the data disk of {host}; {if_lost}"),
        ),
        _ => return None,
    };
    Some(Problem { text, advice })
}

/// Explains all volumes of one name, each in one section. Returns `None` if there is none.
pub(super) fn explain_named(view: &View<'_>, name: &str) -> Option<Explained> {
    let mut volumes: Vec<_> = view.state.volumes_named(name).collect();
    volumes.sort_by_key(|volume| &volume.hostname);
    let hosts: Vec<String> = volumes.iter().map(|one| one.hostname.clone()).collect();
    let each = (volumes.iter()).map(|volume| (volume, explain(view, volume).explanation));
    let mut each: Vec<_> = each.collect();
    each.sort_by_key(|(_, one)| one.well);
    let worst = &each.first()?.1;
    let mut explained = Explained::default();
    let all = &mut explained.explanation;
    all.set_kind(ObjectKind::ClusterVolume);
    (all.name, all.well, all.code) = (name.to_owned(), worst.well, worst.code.clone());
    let (count, hosts) = (volumes.len(), display::short_list(&hosts, NAMES_SHOWN));
    all.summary = match worst.well {
        true => format!("{count} volumes are named {name}, on {hosts}"),
        false => format!("{count} volumes are named {name}; {}", worst.summary),
    };
    for (volume, one) in each.into_iter().take(VOLUMES_SHOWN) {
        let mut part = good(&volume.hostname, format!("volume {}", volume.id));
        part.well = one.well;
        for detail in one.parts.into_iter().filter(|it| it.subject != SAME_NAME) {
            part.lines
                .push(format!("{}: {}", detail.subject, detail.text));
            part.lines.extend(detail.lines);
        }
        all.parts.push(part);
        all.advice.extend(one.advice);
    }
    Some(explained)
}

/// Explains a volume.
pub(super) fn explain(view: &View<'_>, volume: &ClusterVolume) -> Explained {
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    let (name, host) = (volume.name(), &volume.hostname);
    let state = state_of(view.state, volume);
    let successor =
        (view.state.volumes_named(name)).find(|one| has_diverged(view.state, volume, one));
    let text = match (problem(state, volume), successor) {
        (Some(Problem { text, advice }), _) => {
            explanation.code = state.word().replace(' ', "-");
            explanation.advice.push(advice);
            explanation.parts.push(bad("state", &text, Vec::new()));
            text
        }
        (None, Some(used)) => {
            let text = format!(
                "on {host} has diverged from the copy that slots use on {}",
                used.hostname
            );
            "diverged".clone_into(&mut explanation.code);
            explanation.advice.push(divergence_advice(volume, used));
            explanation.parts.push(bad("state", &text, Vec::new()));
            text
        }
        (None, None) => {
            explanation.parts.push(good("state", state.word()));
            format!("is on {host}, and {}", state.word())
        }
    };
    let scope = match volume.scope() {
        VolumeScope::Local => "local: the slots that use it run only on its node",
        VolumeScope::Shared => "shared: it ties no task to a node",
        VolumeScope::Ephemeral => "ephemeral: its data does not outlive a task",
    };
    explanation.parts.push(good("scope", scope));
    if let Some(moving) = view.state.active_move_of(&volume.id) {
        let target = display::host(view.state, &moving.target);
        let mut part = good("move", format!("to {target}"));
        part.lines
            .extend(Some(moving.message.clone()).filter(|text| !text.is_empty()));
        explanation.parts.push(part);
    }
    let slots = volume.bindings.iter().map(VolumeBinding::slot_name);
    let others = (view.state.volumes_named(name)).filter(|other| other.id != volume.id);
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
    explanation.summary = format!("{name} {text}");
    explanation.well = explanation.code.is_empty();
    name.clone_into(&mut explanation.name);
    explained
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Severity;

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

    fn why(state: &State, kind: ObjectKind, id: &str) -> swarm_proto::v1::Explanation {
        let explained = crate::why::explain(&View::new(state, NOW), kind, id);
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
        assert_eq!((data.well, data.code.as_str()), (false, "node-removed"));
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
    fn a_volume_that_returns_after_its_slots_went_to_a_copy_is_a_warning() {
        let (mut returned, unrelated) = (volume("h1"), volume("h2"));
        returned.bindings.clear();
        returned.details.get_or_insert_default().created_at = Some(std::time::UNIX_EPOCH.into());
        let (mut restored, mut revived) = (unrelated.clone(), unrelated.clone());
        restored.details.get_or_insert_default().restored_from = returned.id.clone();
        revived.details.clone_from(&returned.details);
        for copy in [restored, revived] {
            let state = state_with([returned.clone(), copy]);
            assert!(findings(&state, Severity::Warning).contains("h1 has a diverged copy"));
            assert!(!why(&state, ObjectKind::Service, "db").well);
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
        let all = explain_named(&View::new(&state, NOW), "data")
            .unwrap()
            .explanation;
        let parts = all.parts.iter().map(|part| (&*part.subject, part.well));
        assert_eq!(parts.collect::<Vec<_>>(), [("h3", false), ("h1", true)]);
        assert_eq!((all.well, all.code.as_str()), (false, "node-removed"));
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
            survives_any_node(&state, NOW).unwrap_err(),
            "h1 is a single point of failure (it stores the volumes of db.1)"
        );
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
