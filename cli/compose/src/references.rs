//! Converts a service's `secrets` and `configs`, which refer to the top-level ones.

use std::collections::BTreeMap;
use std::path::Path;

use swarm_proto::names::file_path;
use swarm_proto::secret_env;
use swarm_proto::v1::{FileReference, ObjectKind};

use super::context::clean;
use super::fields::{Field, Fields};
use super::objects::File;

type Files<'a> = BTreeMap<String, File<'a>>;

/// Converts the list under `key`, which is "secrets" or "configs".
pub fn files(service: &Fields<'_>, key: &str, declared: &Files<'_>) -> Vec<FileReference> {
    let items = service.items(key);
    items
        .iter()
        .filter_map(|item| file(item, key, declared))
        .collect()
}

fn file(field: &Field<'_>, key: &str, declared: &Files<'_>) -> Option<FileReference> {
    let (long, short) = if field.is_map() {
        let long = field.map(&["gid", "mode", "source", "target", "uid"]);
        let short = long.text("source");
        (long, short)
    } else {
        (field.unchecked(), field.text()?.to_owned())
    };
    let Some(file) = declared.get(&short) else {
        field.problem(format!(
            "{short:?} is not declared in the top-level `{key}:`: add it there"
        ));
        return None;
    };
    let id = |key| long.non_empty(key)?.integer();
    let mut reference = FileReference {
        id: file.name.clone(),
        target: match (long.text("target"), file.kind) {
            (target, _) if !target.is_empty() => target,
            (_, ObjectKind::Config) => format!("/{short}"),
            _ => short,
        },
        uid: id("uid").unwrap_or_default(),
        gid: id("gid").unwrap_or_default(),
        mode: long.non_empty("mode").and_then(|mode| mode.mode()),
        ..FileReference::default()
    };
    if let Some(variable) = long.get("x-env") {
        if long.non_empty("target").is_some() {
            variable.problem("cannot be combined with `target`: list the secret twice to get a variable and a file");
        }
        reference.target = secret_env::target(variable.text()?);
        return Some(reference);
    }
    // Managers accept only normalized paths, while Docker resolves "./key" or "key/" on the node.
    let path = file_path(file.kind, &reference);
    if path.ends_with('/') || path.split('/').any(|part| matches!(part, "." | "..")) {
        reference.target = clean(Path::new(&path)).display().to_string();
    }
    Some(reference)
}
