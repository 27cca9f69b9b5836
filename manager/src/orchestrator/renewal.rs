//! Replaces the tasks of a service whose spec has not changed.

use swarm_proto::v1::{Meta, Service, UpdateState, Version};

/// Builds an update that replaces all tasks of the service. The update is conditional on the
/// service's version and adds no entry to the service's spec history.
pub(crate) fn with_new_tasks(old: &Service) -> Service {
    let mut spec = old.spec.clone();
    if let Some(spec) = &mut spec {
        spec.task.get_or_insert_default().force_update += 1;
    }
    let status = old.update_status.clone();
    Service {
        spec,
        previous_spec: None,
        history: Vec::new(),
        meta: Some(Meta {
            version: Some(Version {
                index: old.version(),
            }),
            ..Meta::default()
        }),
        update_status: status.filter(|status| !is_paused(status.state())),
        ..old.clone()
    }
}

pub(crate) fn is_paused(state: UpdateState) -> bool {
    matches!(state, UpdateState::Paused | UpdateState::RollbackPaused)
}
