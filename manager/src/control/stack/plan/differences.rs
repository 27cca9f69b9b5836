//! Summarizes how a deployment changes a service's spec.

use swarm_proto::v1::ServiceSpec;

/// Summarizes the differences between two specs for display: "image, env".
pub(super) fn differences(old: &ServiceSpec, new: &ServiceSpec) -> String {
    let (old_task, new_task) = (
        old.task.as_deref().cloned().unwrap_or_default(),
        new.task.as_deref().cloned().unwrap_or_default(),
    );
    let (a, b) = (
        old_task.container.clone().unwrap_or_default(),
        new_task.container.clone().unwrap_or_default(),
    );
    let parts = [
        ("image", a.image != b.image),
        ("pull policy", a.pull_policy != b.pull_policy),
        ("command", (&a.command, &a.args) != (&b.command, &b.args)),
        ("env", a.env != b.env),
        ("mounts", a.mounts != b.mounts),
        ("secrets", a.secrets != b.secrets),
        ("configs", a.configs != b.configs),
        ("health check", a.healthcheck != b.healthcheck),
        ("container labels", a.labels != b.labels),
        ("networks", old_task.networks != new_task.networks),
        ("resources", old_task.resources != new_task.resources),
        ("restart policy", old_task.restart != new_task.restart),
        ("on-silence", old_task.silence != new_task.silence),
        ("placement", old_task.placement != new_task.placement),
        (
            "new data of its files",
            old_task.force_update != new_task.force_update,
        ),
        ("ports", old.endpoint != new.endpoint),
        ("routes", old.routes != new.routes),
        ("replicas", old.mode != new.mode),
        ("labels", old.annotations != new.annotations),
        ("schedule", old.schedule != new.schedule),
        (
            "update rules",
            (&old.update, &old.rollback) != (&new.update, &new.rollback),
        ),
    ];
    let changed = parts.into_iter().filter(|(_, changed)| *changed);
    let changed: Vec<&str> = changed.map(|(part, _)| part).collect();
    match changed.is_empty() {
        true => "other settings".to_owned(),
        false => changed.join(", "),
    }
}
