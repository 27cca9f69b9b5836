//! Encodes an object's settings, and the differences between a service's revisions, for browsers. Pure.

use serde_json::{Value, json};
use swarm_proto::difference::Difference;
use swarm_proto::settings::Settings;
use swarm_proto::v1::ServiceSpec;
use swarm_store::State;

/// Encodes the settings as `[[group, name, value]]`.
pub fn rows(settings: &Settings) -> Value {
    json!(Vec::from_iter(settings.rows()))
}

/// Encodes a service's settings.
pub fn of_service(state: &State, spec: &ServiceSpec) -> Value {
    let mut all = Settings::default();
    all.task(spec.task.as_deref(), state);
    all.service(spec);
    rows(&all)
}

/// Encodes what changes from one revision to another, each setting as `[name, old, new]`.
pub fn difference(state: &State, old: &ServiceSpec, new: &ServiceSpec) -> Value {
    let difference = Difference::of_revisions(old, new, state);
    let changes = difference.changes.iter();
    let changes = changes.map(|change| json!([change.label, change.old, change.new]));
    json!({"changes": changes.collect::<Value>(), "replacesTasks": difference.replaces_tasks})
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ContainerSpec, RegistryAuth};

    use super::*;

    #[test]
    fn set_fields_and_defaults_are_listed_but_never_credentials() {
        let mut spec = ServiceSpec::default();
        spec.task.get_or_insert_default().container = Some(ContainerSpec {
            image: "nginx:1@sha256:ab".to_owned(),
            args: vec!["-g".to_owned(), "daemon off;".to_owned()],
            env: vec!["A=b=c".to_owned(), "EMPTY=".to_owned()],
            pull_auth: Some(RegistryAuth {
                password: "hunter2".to_owned(),
                ..RegistryAuth::default()
            }),
            ..ContainerSpec::default()
        });
        assert_eq!(
            of_service(&State::default(), &spec),
            json!([
                ["image", "Image", "nginx:1"],
                ["image", "Digest", "sha256:ab"],
                ["command", "Args", "[\"-g\", \"daemon off;\"]"],
                ["env", "Env A", "b=c"],
                ["env", "Env EMPTY", ""],
                ["", "Stop grace period", "10s"],
                ["restart policy", "Restart condition", "any"],
                ["", "On-silence", "replace"],
                ["replicas", "Replicas", "1"],
                ["ports", "Endpoint mode", "vip"],
                ["update rules", "Update parallelism", "1"],
                ["update rules", "Update delay", "0s"],
                ["update rules", "Update failure action", "pause"],
                ["update rules", "Update monitor", "5s"],
                ["update rules", "Rollback parallelism", "1"],
                ["update rules", "Rollback delay", "0s"],
                ["update rules", "Rollback failure action", "pause"],
                ["update rules", "Rollback monitor", "5s"],
                ["update rules", "Rollback order", "stop-first"],
            ])
        );
        let shown = difference(&State::default(), &ServiceSpec::default(), &spec);
        assert!(!shown.to_string().contains("hunter2"), "{shown}");
    }
}
