//! Finds the removals in `service update` that match nothing. Pure.

use swarm_proto::v1::placement_preference::Preference;
use swarm_proto::v1::{FileReference, ServiceSpec};

use super::flags::Update;
use super::spec;

/// A flag that removes items: its name, its values, and the items of a spec as the flag names them.
type Removal = (
    &'static str,
    fn(&mut Update) -> &mut Vec<String>,
    fn(&ServiceSpec) -> Option<Vec<String>>,
);

#[rustfmt::skip]
const REMOVALS: [Removal; 19] = [
    ("config-rm", |it| &mut it.config_rm, |it| names(&it.container()?.configs)),
    ("constraint-rm", |it| &mut it.constraint_rm, |it| all(&it.task.as_ref()?.placement.as_ref()?.constraints)),
    ("container-label-rm", |it| &mut it.container_label_rm, |it| all(it.container()?.labels.keys())),
    ("device-rm", |it| &mut it.device_rm, |it| all(it.task.as_ref()?.host.as_ref()?.devices.iter().map(|it| &it.path_on_host))),
    ("dns-option-rm", |it| &mut it.dns_option_rm, |it| all(&it.container()?.dns_options)),
    ("dns-rm", |it| &mut it.dns_rm, |it| all(&it.container()?.dns_nameservers)),
    ("dns-search-rm", |it| &mut it.dns_search_rm, |it| all(&it.container()?.dns_search)),
    ("env-rm", |it| &mut it.env_rm, |it| all(it.container()?.env.iter().filter_map(|it| it.split('=').next()))),
    ("generic-resource-rm", |it| &mut it.generic_resource_rm, |it| all(it.task.as_ref()?.generic_resources.keys())),
    ("group-rm", |it| &mut it.group_rm, |it| all(&it.container()?.groups)),
    ("host-rm", |it| &mut it.host_rm, |it| all(&it.container()?.hosts)),
    ("label-rm", |it| &mut it.label_rm, |it| all(it.annotations.as_ref()?.labels.keys())),
    ("mount-rm", |it| &mut it.mount_rm, |it| all(it.container()?.mounts.iter().map(|it| &it.target))),
    ("network-rm", |it| &mut it.network_rm, networks),
    ("placement-pref-rm", |it| &mut it.placement_pref_rm, preferences),
    ("publish-rm", |it| &mut it.publish_rm, |it| all(it.ports().iter().map(|it| format!("{}/{}", it.target_port, it.protocol().word())))),
    ("secret-rm", |it| &mut it.secret_rm, |it| names(&it.container()?.secrets)),
    ("sysctl-rm", |it| &mut it.sysctl_rm, |it| all(it.task.as_ref()?.host.as_ref()?.sysctls.keys())),
    ("ulimit-rm", |it| &mut it.ulimit_rm, |it| all(it.task.as_ref()?.host.as_ref()?.ulimits.iter().map(|it| &it.name))),
];

fn all(items: impl IntoIterator<Item = impl ToString>) -> Option<Vec<String>> {
    Some(items.into_iter().map(|it| it.to_string()).collect())
}

fn names(files: &[FileReference]) -> Option<Vec<String>> {
    all(files.iter().map(|it| &it.name))
}

fn networks(spec: &ServiceSpec) -> Option<Vec<String>> {
    let task = spec.task.as_ref()?;
    let mode = task
        .host
        .iter()
        .map(|it| &it.network_mode)
        .filter(|it| !it.is_empty());
    all(task.networks.iter().map(|it| &it.target).chain(mode))
}

fn preferences(spec: &ServiceSpec) -> Option<Vec<String>> {
    let placement = spec.task.as_ref()?.placement.as_ref()?;
    all(placement
        .preferences
        .iter()
        .flat_map(|it| &it.preference)
        .map(|Preference::Spread(it)| format!("spread={}", it.spread_descriptor)))
}

/// Returns a warning for each value that would remove nothing from `old`. `shown` gives the name of a
/// network for its ID.
pub(super) fn warnings(
    old: &ServiceSpec,
    flags: &mut Update,
    shown: impl Fn(&String) -> String,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (flag, values, items) in REMOVALS {
        let before = items(old).unwrap_or_default();
        for value in values(flags) {
            let mut alone = Update::default();
            values(&mut alone).push(value.clone());
            if spec::update(old, &alone).is_ok_and(|new| items(&new).unwrap_or_default() == before)
            {
                let known = Vec::from_iter(before.iter().map(&shown)).join(", ");
                let known = if known.is_empty() { "none" } else { &known };
                warnings.push(format!(
                    "WARNING: --{flag} {} matches nothing: service {} has {known:.1000}",
                    shown(value),
                    old.name()
                ));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;

    #[test]
    fn each_removal_is_checked() {
        let command = Update::augment_args(clap::Command::new("update"));
        let flags = command.get_arguments().filter_map(|it| it.get_long());
        let others =
            flags.filter(|flag| flag.ends_with("-rm") && REMOVALS.iter().all(|it| it.0 != *flag));
        // That one fails by itself.
        assert_eq!(Vec::from_iter(others), ["route-rm"]);
    }

    #[test]
    fn only_a_removal_without_effect_is_reported_and_no_value_is_shown() {
        let texts = |all: &[&str]| Vec::from_iter(all.iter().map(|it| (*it).to_owned()));
        let added = Update {
            env_add: texts(&["DEBUG=1", "KEY=secret"]),
            publish_add: texts(&["8080:80"]),
            ..Update::default()
        };
        let mut old = spec::update(&ServiceSpec::default(), &added).unwrap();
        old.annotations.get_or_insert_default().name = "web".to_owned();
        let mut flags = Update {
            env_rm: texts(&["DEBUG=1", "KEY"]),
            publish_rm: texts(&["8080", "80"]),
            secret_rm: texts(&["key"]),
            ..Update::default()
        };
        assert_eq!(
            warnings(&old, &mut flags, String::clone),
            [
                "WARNING: --env-rm DEBUG=1 matches nothing: service web has DEBUG, KEY",
                "WARNING: --publish-rm 8080 matches nothing: service web has 80/tcp",
                "WARNING: --secret-rm key matches nothing: service web has none",
            ]
        );
    }
}
