//! Checks which named volumes a user with the deploy role may mount, as far as the cluster state
//! shows. Performs no I/O.
//!
//! These checks reject a write before it can stop a running task. The node that has the volume
//! makes the remaining checks, using the access scope recorded in the task ([`super::grants`]).

use std::cell::OnceCell;

use swarm_proto::v1::{MountGrant, Rights, Service};
use swarm_proto::volumes::assign_command;
use swarm_store::State;

use super::effects::{Effects, NamedVolume};
use super::names::Names;

/// The volume checks for one user with the deploy role.
pub(super) struct Volumes<'a> {
    state: &'a State,
    rights: &'a Rights,
    names: Names<'a>,
    /// All services that mount a named volume.
    users: OnceCell<Vec<(&'a Service, Effects<'a>)>>,
}

impl<'a> Volumes<'a> {
    pub(super) fn new(state: &'a State, rights: &'a Rights) -> Self {
        Self {
            state,
            rights,
            names: Names::new(state, rights),
            users: OnceCell::new(),
        }
    }

    /// Checks that the user may mount `volume`. `old` is the service before the update, or `None`
    /// if it is being created. `kept` means that its current spec already mounts the volume.
    pub(super) fn check(
        &self,
        old: Option<&Service>,
        volume: &NamedVolume<'_>,
        kept: bool,
    ) -> Result<(), String> {
        let limits = &self.rights.labels;
        let service_id = old.map(|old| old.id.as_str());
        let has_task_on = |node_id: &str| {
            let mut tasks = service_id
                .iter()
                .flat_map(|id| self.state.tasks_of_service(id));
            tasks.any(|task| task.node_id == node_id)
        };
        let mut is_assigned = false;
        for node in self.state.nodes() {
            let restricted = node.restricted_volumes.iter();
            for (name, ownership) in restricted.filter(|(name, _)| volume.matches(name)) {
                // For an existing mount, skip nodes that have no task of the service: a volume of
                // the same name there is unrelated.
                if kept && !has_task_on(&node.id) {
                    continue;
                }
                ownership.check(limits).map_err(|why| {
                    format!(
                        "volume {name} on node {} {why}: an admin can run {}",
                        node.hostname(),
                        assign_command(&format!("{name} --node {}", node.hostname()), limits)
                    )
                })?;
                is_assigned = true;
            }
        }
        if kept || is_assigned {
            return Ok(());
        }
        let is_same =
            |other: &NamedVolume<'_>| volume.matches(&other.name) || other.matches(&volume.name);
        let mut privileged = self.users().filter(|(_, has)| has.privilege.is_some());
        if privileged.any(|(_, has)| has.volumes.iter().any(is_same)) {
            return Err(format!(
                "cannot mount volume {} because a privileged service uses it: an admin can run {}",
                volume.name,
                assign_command(&format!("{} --node NODE", volume.name), limits)
            ));
        }
        if self.is_inherited(old, volume) {
            Ok(())
        } else {
            self.names.check_volume(&volume.name)
        }
    }

    /// Whether the user keeps access to the volume because one of the user's services already
    /// mounts it. The result is stored in [`MountGrant::inherited`].
    pub(super) fn grant_is_inherited(
        &self,
        old: Option<&Service>,
        volume: &NamedVolume<'_>,
        kept: bool,
    ) -> bool {
        !volume.follows_labels() && (kept || self.is_inherited(old, volume))
    }

    /// Whether one of the user's services already has this volume because an admin mounted it, or
    /// because it was mounted before ownership checks existed (feature level 8).
    fn is_inherited(&self, old: Option<&Service>, volume: &NamedVolume<'_>) -> bool {
        let gives = |service: &Service, has: &Effects<'_>| {
            has.volumes.iter().any(|other| {
                other.name == volume.name
                    && grant_of(service, other.source).is_none_or(|grant| grant.inherited)
            })
        };
        let is_own = |service: &Service| {
            let mut annotations = service.spec.iter().flat_map(|spec| &spec.annotations);
            annotations.any(|named| self.rights.cover(&named.labels))
        };
        // An admin may have removed the mount on purpose. A mount found only in earlier specs
        // therefore counts only if the service still has a grant for it,
        // or if the user may use the volume's name.
        let in_history = |old: &Service| {
            let has_grant = grant_of(old, volume.source).is_some();
            (has_grant || self.names.check_volume(&volume.name).is_ok())
                && old.history.iter().any(|earlier| {
                    gives(
                        old,
                        &Effects::of(self.state, &old.id, earlier.spec.as_deref()),
                    )
                })
        };
        let mut users = self.users();
        users.any(|(service, has)| is_own(service) && gives(service, has))
            || old.is_some_and(in_history)
    }

    fn users(&self) -> impl Iterator<Item = &(&'a Service, Effects<'a>)> {
        let state = self.state;
        let find = || {
            let services = state.services().map(|service| {
                let has = Effects::of(state, &service.id, service.spec.as_ref());
                (&**service, has)
            });
            services
                .filter(|(_, has)| !has.volumes.is_empty())
                .collect()
        };
        self.users.get_or_init(find).iter()
    }
}

fn grant_of<'a>(service: &'a Service, source: &str) -> Option<&'a MountGrant> {
    let mut grants = service.mount_grants.iter();
    grants.find(|grant| grant.source == source)
}
