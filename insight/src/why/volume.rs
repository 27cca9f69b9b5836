//! Explains a volume: where its data is, which slots return to it, and its other copies. Also finds
//! the tasks that run on a further, empty copy by accident.

use swarm_manager::scheduler::volume_affinity::{Affinity, affinity, next_task};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{ClusterVolume, Service, VolumeBinding, VolumeScope};
use swarm_proto::volume_state::VolumeState;
use swarm_store::State;

use super::{Explained, View, bad, good};
use crate::display;

/// Maximum number of slots or nodes per line.
const NAMES_SHOWN: usize = 8;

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

/// Describes each volume of a job or single-replica service that was created empty while another
/// node had, and still has, a volume of that name. With several replicas, such copies are expected.
pub(crate) fn empty_copies(state: &State, service: &Service) -> Vec<Problem> {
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
    let (text, remedy) = match state {
        VolumeState::NodeDown => (
            format!("is on {host}, which is down"),
            format!("start {host} again"),
        ),
        VolumeState::NodeRemoved => (
            format!("is on {host}, which is no longer in the cluster"),
            format!("join {host} to the cluster again"),
        ),
        VolumeState::Missing => (
            format!("is missing on {host}: the node no longer reports it"),
            format!("check the data disk of {host}"),
        ),
        _ => return None,
    };
    let advice = format!(
        "{remedy}; if the data is lost, restore it with `swarm volume restore`, or start empty with `swarm volume forget {name} --node {host}`"
    );
    Some(Problem { text, advice })
}

/// Explains a volume.
pub(super) fn explain(view: &View<'_>, volume: &ClusterVolume) -> Explained {
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    let (name, host) = (volume.name(), &volume.hostname);
    let state = state_of(view.state, volume);
    let text = match problem(state, volume) {
        Some(Problem { text, advice }) => {
            explanation.code = state.word().replace(' ', "-");
            explanation.advice.push(advice);
            explanation.parts.push(bad("state", &text, Vec::new()));
            text
        }
        None => {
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
            "same name on",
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
    use swarm_proto::v1::{ObjectKind, Severity};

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
        assert!(db.advice[0].starts_with("join that host"), "{db:?}");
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
