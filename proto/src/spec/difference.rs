//! The difference between two specs of a service, as deployment plans, the history, `swarm diff`,
//! events and the dashboard show it. Pure.

use crate::defaults::STACK_IMAGE_LABEL;
use crate::replace::{replaces_tasks, with_containers_of};
use crate::settings::{Change, NetworkNames, Settings};
use crate::v1::ServiceSpec;

/// The mark of a change that replaces a service's tasks, in output for users.
pub const REPLACES_TASKS: &str = "replaces tasks";

/// What changes from one spec to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// The settings that differ. Stating a default or reordering a set changes none.
    pub changes: Vec<Change>,
    /// Whether the change [replaces the tasks](replaces_tasks). That can happen without `changes`,
    /// unless [`keep_spelling`] was applied.
    pub replaces_tasks: bool,
}

impl Difference {
    /// Compares two specs.
    #[must_use]
    pub fn between(old: &ServiceSpec, new: &ServiceSpec, names: &dyn NetworkNames) -> Self {
        let mut changes = Settings::compare(&old.task, &new.task, |settings, task| {
            settings.task(task.as_deref(), names);
        });
        changes.extend(Settings::compare(
            &(old, new),
            &(new, old),
            |settings, (spec, other)| {
                settings.service_unlike(spec, Some(other));
            },
        ));
        if changes.iter().any(|change| change.topic == "image") {
            let repetition = format!("label {STACK_IMAGE_LABEL}");
            changes.retain(|change| change.label != repetition);
        }
        Self {
            changes,
            replaces_tasks: replaces_tasks(old, new),
        }
    }

    /// Compares two revisions of a service. Ignores the replica count, because scaling creates no
    /// revision and a rollback keeps the count.
    #[must_use]
    pub fn of_revisions(old: &ServiceSpec, new: &ServiceSpec, names: &dyn NetworkNames) -> Self {
        let mut new = new.clone();
        new.mode = old.mode;
        Self::between(old, &new, names)
    }
}

/// Returns each topic of the changes once: "image", "env", "user".
#[must_use]
pub fn topics(changes: &[Change]) -> Vec<&str> {
    let mut seen = std::collections::BTreeSet::new();
    let all = changes.iter().map(|change| change.topic.as_str());
    all.filter(|topic| seen.insert(*topic)).collect()
}

/// Applies `edit` to `spec` if it changes no setting.
pub fn respell(
    spec: &mut ServiceSpec,
    names: &dyn NetworkNames,
    edit: impl FnOnce(&mut ServiceSpec),
) {
    let mut edited = spec.clone();
    edit(&mut edited);
    if Difference::between(spec, &edited, names).changes.is_empty() {
        *spec = edited;
    }
}

/// Gives `new` the parts of `old` that have the same settings. The managers compare specs literally,
/// so another order or a stated default would replace tasks, run a job or create a revision.
pub fn keep_spelling(old: &ServiceSpec, new: &mut ServiceSpec, names: &dyn NetworkNames) {
    respell(new, names, |new| {
        if let (Some(old), Some(new)) = (&old.task, &mut new.task) {
            *new = with_containers_of(old, new).into();
        }
    });
    respell(new, names, |new| new.task.clone_from(&old.task));
    respell(new, names, |new| new.endpoint.clone_from(&old.endpoint));
    respell(new, names, |new| {
        *new = ServiceSpec {
            mode: new.mode,
            ..old.clone()
        };
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{ContainerSpec, FileReference, Mount, PortConfig, PullPolicy, UpdateConfig};

    fn spec(edit: impl FnOnce(&mut ContainerSpec)) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        edit(
            spec.task
                .get_or_insert_default()
                .container
                .get_or_insert_default(),
        );
        spec
    }

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    fn described(old: &ServiceSpec, new: &ServiceSpec) -> String {
        let changes = Difference::between(old, new, &Vec::new()).changes;
        Vec::from_iter(changes.iter().map(Change::to_string)).join(", ")
    }

    #[test]
    fn defaults_and_the_order_of_sets_change_nothing_and_replace_no_task() {
        let key = FileReference {
            name: "key".to_owned(),
            ..FileReference::default()
        };
        let old = spec(|container| {
            container.env = words("A=1 B=2");
            container.hosts = words("a:10.0.0.1 b:10.0.0.2");
            container.capability_add = words("CAP_KILL CAP_BPF");
            container.stop_signal = "15".to_owned();
            container.mounts = vec![Mount::default()];
            container.secrets = vec![key.clone()];
        });
        let mut new = spec(|container| {
            container.env = words("B=2 A=1");
            container.hosts = words("b:10.0.0.2 a:10.0.0.1");
            container.capability_add = words("bpf kill");
            container.stop_signal = "SIGTERM".to_owned();
            container.mounts = vec![Mount {
                volume_driver: "local".to_owned(),
                ..Mount::default()
            }];
            container.secrets = vec![FileReference {
                target: "/run/secrets/key".to_owned(),
                mode: Some(0o444),
                ..key
            }];
            container.stop_grace_period = crate::defaults::STOP_GRACE.try_into().ok();
            container.healthcheck.get_or_insert_default();
            container.set_pull_policy(PullPolicy::Never);
        });
        new.replicate(1, None);
        new.endpoint.get_or_insert_default();
        let task = new.task.get_or_insert_default();
        task.placement.get_or_insert_default();
        task.resources.get_or_insert_default();
        task.host.get_or_insert_default().shm_size = 64 << 20;
        assert!(replaces_tasks(&old, &new));
        keep_spelling(&old, &mut new, &Vec::new());
        assert!(!replaces_tasks(&old, &new));
        assert_eq!(described(&old, &new), "pull policy none → never");
    }

    #[test]
    fn values_that_look_alike_and_orders_that_matter_are_changes() {
        let check = |edit: fn(&mut ContainerSpec, &str), old, new| {
            let [old, new] = [old, new].map(|text| spec(|container| edit(container, text)));
            assert_ne!(described(&old, &new), "", "{new:?}");
        };
        check(|it, text| it.user = text.into(), "", "none");
        check(
            |it, text| it.image = format!("a@sha256:{text:0>64}"),
            "1",
            "2",
        );
        check(|it, text| it.env = words(text), "A=1 A=2", "A=2 A=1");
        check(|it, text| it.env = words(text), "A", "A=(unset)");
        check(|it, text| it.dns_search = words(text), "a b", "b a");
        check(|it, text| it.hosts = words(text), "a:1 a:2", "a:2 a:1");
        let [old, new] = [0, 1].map(|more| {
            let mut spec = ServiceSpec::default();
            spec.task
                .get_or_insert_default()
                .host
                .get_or_insert_default()
                .shm_size = (1 << 30) + more as i64;
            spec.endpoint.get_or_insert_default().ports = vec![PortConfig::default(); 1 + more];
            spec.update = (more == 1).then(|| UpdateConfig {
                parallelism: 1,
                ..UpdateConfig::default()
            });
            spec
        });
        assert_eq!(
            described(&old, &new),
            "shm size 1073741824 → 1073741825, \
             port 0/tcp (ingress) single-stack → single-stack and single-stack, \
             update order default → stop-first"
        );
    }
}
