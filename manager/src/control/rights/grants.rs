//! Maintains a service's mount grants. A grant records that a user with the deploy role added a
//! volume mount, so that nodes limit the mount to that user's volumes. Performs no I/O.
//!
//! A grant persists through later writes and rollbacks, even by admins: otherwise restarting a
//! service could give it a volume that a node had refused to mount.

use std::collections::{BTreeMap, BTreeSet};

use swarm_identity::Principal;
use swarm_identity::principal::Permission;
use swarm_proto::actions::update;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{MountGrant, Object, Rights, Service, ServiceSpec, StoreAction};
use swarm_proto::volumes::sources;
use swarm_store::{State, uses};

use super::super::expecting;
use super::effects::{Effects, rollback_target};
use super::is_only_scaled;
use super::volumes::Volumes;

/// Sets the mount grants of the services that `actions`
/// write. If a non-admin user changes a secret or config, also adds updates for the services that
/// use it. `is_undo` means that the actions restore a stack's earlier specs.
pub(in crate::control) fn record(
    state: &State,
    principal: &Principal,
    actions: &mut Vec<StoreAction>,
    is_undo: bool,
) {
    let is_admin = principal.has(Permission::Admin);
    let mut fed = if is_admin {
        BTreeMap::new()
    } else {
        with_new_files(state, actions)
    };
    let volumes = Volumes::new(state, &principal.rights);
    for action in actions.iter_mut() {
        match &mut action.action {
            Some(
                Action::Create(Object {
                    object: Some(Kind::Service(new)),
                })
                | Action::Update(Object {
                    object: Some(Kind::Service(new)),
                }),
            ) => {
                let old = state.service(&new.id).map(|old| &**old);
                let is_fed = fed.remove(new.id.as_str()).is_some();
                if is_admin {
                    by_admin(state, old, new, is_undo);
                } else if is_fed || !is_only_scaled(old, new) {
                    by_deployer(state, &volumes, &principal.rights, old, new);
                }
                forget_unused(old, new);
            }
            Some(Action::Remove(removed)) => {
                if let Some(removed) = &removed.r#ref {
                    fed.remove(removed.id.as_str());
                }
            }
            _ => {}
        }
    }
    // Changing a secret or config does not update the jobs that use it. Their next run still reads
    // the user's data, so restrict their mounts to that user's volumes too.
    for old in fed.into_values() {
        let mut new = Service {
            previous_spec: None,
            history: Vec::new(),
            meta: expecting(old.version()),
            ..old.clone()
        };
        by_deployer(state, &volumes, &principal.rights, Some(old), &mut new);
        if new.mount_grants != old.mount_grants {
            actions.push(update(new));
        }
    }
}

/// Returns the services, by ID, that use a secret or config to which `actions` give new data.
fn with_new_files<'a>(state: &'a State, actions: &[StoreAction]) -> BTreeMap<&'a str, &'a Service> {
    let changed = actions.iter().filter_map(|action| {
        let Some(Action::Update(file)) = &action.action else {
            return None;
        };
        let new = match file.object.as_ref()? {
            Kind::Secret(secret) => secret.spec.as_ref()?,
            Kind::Config(config) => config.spec.as_ref()?,
            _ => return None,
        };
        let old = state.file(file.kind(), file.id())?;
        (old.data != new.data || old.template_driver != new.template_driver).then_some(file)
    });
    let users = changed.flat_map(|file| {
        let services = state.services();
        services.filter(move |user| uses(user.spec.as_ref(), file.kind(), file.id()))
    });
    users.map(|user| (user.id.as_str(), &**user)).collect()
}

/// Restricts each volume mount to the user's access scope by recording a mount grant. Covers the
/// new spec and the spec that a rollback would restore. Existing mounts keep their grants.
fn by_deployer(
    state: &State,
    volumes: &Volumes<'_>,
    rights: &Rights,
    old: Option<&Service>,
    new: &mut Service,
) {
    let had = Effects::of(state, &new.id, old.and_then(|old| old.spec.as_ref())).volumes;
    let specs = [new.spec.as_ref(), rollback_target(old, new)];
    let wanted = specs.map(|spec| Effects::of(state, &new.id, spec).volumes);
    let mut grants: BTreeMap<String, MountGrant> = new
        .mount_grants
        .iter()
        .map(|grant| (grant.source.clone(), grant.clone()))
        .collect();
    for volume in wanted.iter().flatten() {
        let kept = had.contains(volume);
        if kept && grants.contains_key(volume.source) {
            continue;
        }
        let grant = MountGrant {
            source: volume.source.to_owned(),
            limits: rights.labels.clone(),
            inherited: volumes.grant_is_inherited(old, volume, kept),
        };
        grants.insert(grant.source.clone(), grant);
    }
    new.mount_grants = grants.into_values().collect();
}

/// Updates the mount grants for an admin's write. Mounts that the
/// admin adds are unrestricted. So are all mounts of a privileged spec, because only admins can
/// change such a spec.
fn by_admin(state: &State, old: Option<&Service>, new: &mut Service, is_undo: bool) {
    let Some(spec) = new.spec.as_ref().filter(|_| !new.mount_grants.is_empty()) else {
        return;
    };
    let mounts = |spec: Option<&ServiceSpec>, source: &str| {
        spec.into_iter().flat_map(sources).any(|own| own == source)
    };
    let is_privileged = Effects::of(state, &new.id, Some(spec)).privilege.is_some();
    let labels = spec.annotations.as_ref().map(|named| &named.labels);
    let is_restored = new.rolled_back || is_undo;
    new.mount_grants.retain_mut(|grant| {
        let had = mounts(old.and_then(|old| old.spec.as_ref()), &grant.source);
        let has = mounts(Some(spec), &grant.source);
        // If an admin removes the mount, revoke the access that the user had only because the
        // service already mounted the volume.
        grant.inherited &= has || !had;
        // If the admin relabels the service for another team, restrict the mount to that team's
        // volumes instead.
        for (key, value) in &mut grant.limits {
            if let Some(label) = labels.and_then(|labels| labels.get(key)) {
                value.clone_from(label);
            }
        }
        !has || (!is_privileged && (had || is_restored))
    });
}

/// Drops the mount grants for volumes that neither the current nor
/// any earlier spec mounts.
fn forget_unused(old: Option<&Service>, new: &mut Service) {
    if new.mount_grants.is_empty() {
        return;
    }
    let earlier = old.into_iter().flat_map(|old| {
        let history = old
            .history
            .iter()
            .flat_map(|earlier| earlier.spec.as_deref());
        history.chain(&old.spec)
    });
    let used: BTreeSet<&str> = earlier.chain(&new.spec).flat_map(sources).collect();
    new.mount_grants
        .retain(|grant| used.contains(grant.source.as_str()));
}
