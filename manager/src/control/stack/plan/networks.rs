//! Plans the networks of a stack.

use swarm_proto::actions::{create, update};
use swarm_proto::metadata::with_field;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{Network, NetworkSpec, ObjectKind, ServiceSpec, StackAction};
use tonic::Status;

use super::{Planner, addresses};
use crate::control::validate::is_known_option;
use crate::control::{error, ignored, network};

impl Planner<'_> {
    /// Plans a network that `services` may use.
    pub(super) fn network(
        &mut self,
        spec: &NetworkSpec,
        services: &[ServiceSpec],
    ) -> Result<(), Status> {
        let (kind, name) = (ObjectKind::Network, spec.name());
        if self.rollback.is_none() {
            ignored::check_network(spec).map_err(error::invalid)?;
        }
        let mut new = network::creation(
            &self.state,
            NetworkSpec {
                annotations: self.labelled(spec.annotations.clone()),
                ..spec.clone()
            },
        )?;
        let Some(there) = self.state.network_by_name(name).cloned() else {
            if let Some(spec) = &mut new.spec {
                let warnings = addresses::keep_clear(spec, services);
                self.planned.warnings.extend(warnings);
            }
            self.act(vec![create(new)])?;
            self.step(StackAction::Create, kind, name, String::new());
            self.record_undo(kind, name, None);
            return Ok(());
        };

        let (old, spec) = (
            there.spec.clone().unwrap_or_default(),
            new.spec.unwrap_or_default(),
        );
        self.check_owner(kind, name, old.annotations.as_ref())?;
        check_unchangeable(&there, &old, &spec)?;
        // If the Compose file sets no network policy, keep the current one.
        if spec.policy == old.policy || (spec.policy.is_none() && self.rollback.is_none()) {
            self.step(StackAction::Keep, kind, name, String::new());
            return Ok(());
        }
        self.state.check_no_node_is_too_old()?;
        let mut changed = Network::clone(&there);
        changed.spec.get_or_insert_default().policy = spec.policy;
        self.act(vec![update(changed)])?;
        self.step(StackAction::Update, kind, name, "policy".to_owned());
        self.record_undo(kind, name, Some(Before::Network(old)));
        Ok(())
    }
}

/// Fails if `spec` differs from `old`, the spec of the existing network, in what no deployment can change.
fn check_unchangeable(
    existing: &Network,
    old: &NetworkSpec,
    spec: &NetworkSpec,
) -> Result<(), Status> {
    let name = spec.name();
    let has: Vec<_> = existing.cidrs().collect();
    let [first, wanted] = [old, spec].map(|spec| {
        let mut pools = spec.ipam.clone().unwrap_or_default().configs;
        for pool in &mut pools {
            pool.auxiliary_addresses
                .retain(|name, _| !name.starts_with(network::OF_NODE));
        }
        pools
    });
    let narrowed: Vec<_> = wanted.iter().filter_map(addresses::narrowed).collect();
    let is_kept = |pool| wanted.contains(pool) || narrowed.contains(pool);
    // Ignore labels, which other clients may have written. Treat an unset value as equal to its
    // default.
    let settings = [
        ("driver", "driver", old.kind() != spec.kind()),
        ("enable_ipv4", "no_ipv4", old.no_ipv4 != spec.no_ipv4),
        ("enable_ipv6", "ipv6", old.ipv6 != spec.ipv6),
        (
            "driver_opts",
            "driver_opts",
            !effective_options(old).eq(effective_options(spec)),
        ),
        ("internal", "internal", old.internal != spec.internal),
        (
            "attachable",
            "attachable",
            old.attachable != spec.attachable,
        ),
        // A file that states no subnet accepts any, such as those that an import has kept.
        (
            "ipam",
            "ipam",
            !wanted.is_empty() && !first.iter().all(is_kept),
        ),
    ];
    if let Some((setting, field, _)) = settings.iter().find(|(.., differs)| *differs) {
        let message = format!(
            "network {name} already exists with a different {setting}, which cannot be changed: give the new one another name, or remove the stack first"
        );
        return Err(with_field(Status::failed_precondition(message), field));
    }
    // Refuse to add a subnet: a deployment must be undoable, and subnets cannot be removed.
    if let Some(new) = wanted.iter().find(|pool| {
        !pool
            .subnet
            .parse()
            .is_ok_and(|subnet| has.contains(&subnet))
    }) {
        let message = format!(
            "network {name} already exists with a different ipam: first run `swarm network update --subnet-add {} {name}`",
            new.subnet
        );
        return Err(with_field(
            Status::failed_precondition(message),
            "ipam.configs",
        ));
    }
    Ok(())
}

/// Returns the driver options that have an effect. A file may add or remove any other.
fn effective_options(spec: &NetworkSpec) -> impl Iterator<Item = (&String, &String)> {
    spec.driver_opts
        .iter()
        .filter(|(name, _)| is_known_option(name))
}
