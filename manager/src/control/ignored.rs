//! Options that the API accepts because Docker does, although they have no effect. Each causes a
//! warning. Pure.

use std::collections::HashMap;

use swarm_proto::host::HOST_NETWORK;
use swarm_proto::mount::absolute;
use swarm_proto::network::SLOT_ADDRESSES;
use swarm_proto::v1::placement_preference::Preference;
use swarm_proto::v1::{
    FailureAction, Mount, MountType, NetworkSpec, Placement, PortConfig, ServiceSpec,
};
use swarm_proto::validate::text::quoted;
use swarm_proto::validate::{InField as _, Invalid, network_option};

use super::validate::is_known_option;
use crate::scheduler::Spread;
use crate::scheduler::constraint::Constraint;

/// Removes the options that nodes must not see from a spec that a client has sent. Returns the
/// warnings for all options without effect, whether removed or stored.
pub(super) fn strip(spec: &mut ServiceSpec) -> Vec<String> {
    let mut warnings = of_service(spec);
    let Some(task) = &mut spec.task else {
        return warnings;
    };
    let uses_host = task
        .networks
        .iter()
        .any(|network| network.target == HOST_NETWORK)
        || task.network_mode() == HOST_NETWORK;
    // A port's address restricts who can connect, so such a port stays, and is rejected later.
    if uses_host
        && let Some(endpoint) = &mut spec.endpoint
        && !endpoint.ports.is_empty()
        && !endpoint.ports.iter().any(PortConfig::is_on_one_address)
    {
        endpoint.ports.clear();
        warnings.push(
            "published ports have no effect with host networking: the tasks listen directly on their nodes' ports"
                .to_owned(),
        );
    }
    if let Some(container) = &mut task.container {
        strip_mounts(&mut container.mounts, &mut warnings);
    }
    warnings
}

fn strip_mounts(mounts: &mut Vec<Mount>, warnings: &mut Vec<String>) {
    let mut by_path = HashMap::new();
    mounts.retain_mut(|mount| {
        let target = quoted(&mount.target);
        if mount.r#type == i32::from(MountType::Tmpfs) && !mount.source.is_empty() {
            mount.source.clear();
            warnings.push(format!(
                "the source of the tmpfs mount at {target} has no effect"
            ));
        }
        // Docker's managers compare targets as text. Of two mounts at one path, drop the second only
        // if it is the same mount: otherwise data could go to the wrong place.
        let first = by_path
            .entry(absolute(&mount.target))
            .or_insert_with(|| mount.clone());
        let is_repeated = first.target != mount.target
            && absolute(&mount.target).is_some()
            && *first
                == Mount {
                    target: first.target.clone(),
                    ..mount.clone()
                };
        if is_repeated {
            warnings.push(format!("the mount at {target} is given twice"));
        }
        !is_repeated
    });
}

/// Returns a warning for each option of a service that is stored but has no effect.
pub(super) fn of_service(spec: &ServiceSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(task) = &spec.task {
        for network in &task.networks {
            let options = network
                .driver_opts
                .keys()
                .filter(|option| *option != SLOT_ADDRESSES);
            warnings.extend(options.map(|option| of_driver_option(option, &network.target)));
        }
        warnings.extend(task.placement.iter().flat_map(of_placement));
    }
    if spec
        .rollback
        .is_some_and(|config| config.failure_action() == FailureAction::Rollback)
    {
        warnings.push(
            "the rollback failure action \"rollback\" acts as \"pause\": a rollback is not rolled back".to_owned(),
        );
    }
    warnings
}

fn of_placement(placement: &Placement) -> impl Iterator<Item = String> {
    let constraints = placement.constraints.iter().filter_map(|text| {
        let error = Constraint::parse(text).err()?;
        Some(format!("no new task can be placed: {error}"))
    });
    let preferences = placement.preferences.iter().filter_map(|preference| {
        let Preference::Spread(spread) = preference.preference.as_ref()?;
        let error = Spread::parse(&spread.spread_descriptor).err()?;
        Some(format!("a placement preference has no effect: {error}"))
    });
    constraints.chain(preferences)
}

/// Returns a warning for each driver option of a network that is stored but has no effect.
pub(super) fn of_network(spec: &NetworkSpec) -> Vec<String> {
    let unknown = spec
        .driver_opts
        .keys()
        .filter(|option| !is_known_option(option));
    unknown
        .map(|option| of_driver_option(option, spec.name()))
        .collect()
}

/// Rejects the driver options without effect that are meant to restrict traffic. Only for a spec
/// that a client has sent: a stored network may have them.
pub(super) fn check_network(spec: &NetworkSpec) -> Result<(), Invalid> {
    spec.driver_opts
        .iter()
        .try_for_each(|(name, value)| network_option::of_cluster_network(name, value))
        .in_field("driver_opts")
}

fn of_driver_option(option: &str, network: &str) -> String {
    format!(
        "driver option {} of network {network} has no effect",
        quoted(option)
    )
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{EndpointSpec, NetworkAttachmentConfig, UpdateConfig};

    use super::super::testing::service_spec;
    use super::super::validate;
    use super::*;

    fn mount(r#type: MountType, source: &str, target: &str) -> Mount {
        Mount {
            r#type: r#type.into(),
            source: source.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        }
    }

    fn with_mounts(mounts: Vec<Mount>) -> ServiceSpec {
        let mut spec = service_spec("web");
        spec.task
            .as_mut()
            .unwrap()
            .container
            .as_mut()
            .unwrap()
            .mounts = mounts;
        spec
    }

    #[test]
    fn what_docker_stores_is_accepted_with_a_warning_each() {
        let mut spec = with_mounts(vec![
            mount(MountType::Tmpfs, "tmpfs", "/tmp"),
            mount(MountType::Volume, "data", "/data"),
            mount(MountType::Volume, "data", "/data/"),
        ]);
        let task = spec.task.as_mut().unwrap();
        task.placement.get_or_insert_default().constraints =
            vec!["foo.bar!=x".to_owned(), "node.role==master".to_owned()];
        task.networks.push(NetworkAttachmentConfig {
            target: HOST_NETWORK.to_owned(),
            ..NetworkAttachmentConfig::default()
        });
        let port = PortConfig {
            target_port: 80,
            ..PortConfig::default()
        };
        spec.endpoint = Some(EndpointSpec {
            mode: 0,
            ports: vec![port],
        });
        spec.rollback = Some(UpdateConfig {
            failure_action: FailureAction::Rollback.into(),
            ..UpdateConfig::default()
        });
        assert_eq!(strip(&mut spec).len(), 6);
        assert_eq!(validate::service_spec(&spec), Ok(()));
        assert_eq!(spec.endpoint, Some(EndpointSpec::default()));
    }

    #[test]
    fn different_mounts_at_one_path_are_refused() {
        for second in [
            mount(MountType::Tmpfs, "", "/data/"),
            mount(MountType::Volume, "data", "/data"),
        ] {
            let mut spec = with_mounts(vec![mount(MountType::Volume, "data", "/data"), second]);
            assert!(strip(&mut spec).is_empty());
            let error = validate::service_spec(&spec).unwrap_err();
            assert!(error.to_string().contains("duplicate mount point"));
        }
    }
}
