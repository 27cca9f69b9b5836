//! Constructs and edits the parts of an OCI spec without the `oci-spec` crate's defaults.
//!
//! The `Default` values and builders of [`Spec`], [`Process`], [`Linux`] and [`LinuxCapabilities`]
//! describe a sample container, with its own mounts, namespaces, capabilities and limits. Never use
//! them: start from the empty values here, so that a container gets only what this crate sets.

use std::path::Path;

use oci_spec::OciSpecError;
use oci_spec::runtime::{
    BoxBuilder, Capabilities, Linux, LinuxCapabilities, LinuxResources, Mount, PosixRlimit,
    PosixRlimitBuilder, PosixRlimitType, Process, Spec,
};
use serde::de::DeserializeOwned;

use crate::json_file::{self, JsonFileError};

/// The name of the spec's file in a container's directory.
pub(crate) const FILE: &str = "config.json";

/// Builds an OCI spec value from JSON that has only the required fields. Unlike `Default`, this
/// leaves all optional fields unset.
fn minimal<T: DeserializeOwned>(json: &str) -> T {
    serde_json::from_str(json).expect("all other fields are optional")
}

/// Returns a spec in which nothing is set.
pub(crate) fn empty_spec() -> Spec {
    minimal("{}")
}

/// Unwraps the result of a builder that has no required fields and no validation.
pub(crate) fn built<T>(result: Result<T, OciSpecError>) -> T {
    result.expect("the builder has no required fields")
}

/// Reads the spec of the container in `dir`.
pub(crate) fn read(dir: &Path) -> Result<Spec, JsonFileError> {
    json_file::read(dir, FILE)
}

/// Mutable access to the optional sections of a [`Spec`]. A missing section is created empty.
pub(crate) trait SpecExt {
    fn edit_process(&mut self) -> &mut Process;
    fn edit_linux(&mut self) -> &mut Linux;
    fn edit_mounts(&mut self) -> &mut Vec<Mount>;
    fn edit_resources(&mut self) -> &mut LinuxResources;
}

impl SpecExt for Spec {
    fn edit_process(&mut self) -> &mut Process {
        self.process_mut()
            .get_or_insert_with(|| minimal(r#"{"user": {}, "cwd": "/"}"#))
    }

    fn edit_linux(&mut self) -> &mut Linux {
        self.linux_mut().get_or_insert_with(|| minimal("{}"))
    }

    fn edit_mounts(&mut self) -> &mut Vec<Mount> {
        self.mounts_mut().get_or_insert_default()
    }

    fn edit_resources(&mut self) -> &mut LinuxResources {
        self.edit_linux().resources_mut().get_or_insert_default()
    }
}

/// Builds OCI capabilities whose bounding, effective and permitted sets all equal `set`. As in
/// Docker, the inheritable and ambient sets are empty.
pub(crate) fn capability_sets(set: &Capabilities) -> LinuxCapabilities {
    let mut sets: LinuxCapabilities = minimal("{}");
    sets.set_bounding(Some(set.clone()))
        .set_effective(Some(set.clone()))
        .set_permitted(Some(set.clone()));
    sets
}

/// Returns the capabilities that `process` can ever have.
pub(crate) fn bounding_set(process: &Process) -> Capabilities {
    let sets = process.capabilities().as_ref();
    sets.and_then(|sets| sets.bounding().clone())
        .unwrap_or_default()
}

pub(crate) fn rlimit(kind: PosixRlimitType, soft: u64, hard: u64) -> PosixRlimit {
    built(
        PosixRlimitBuilder::default()
            .typ(kind)
            .soft(soft)
            .hard(hard)
            .build(),
    )
}

pub(crate) fn set_console_size(process: &mut Process, rows: u64, columns: u64) {
    let size = BoxBuilder::default().height(rows).width(columns);
    process.set_console_size(Some(built(size.build())));
}

/// Returns a mount of the file system type `kind`, such as "tmpfs" or "bind".
pub(crate) fn mount(
    target: impl AsRef<Path>,
    kind: &str,
    source: impl AsRef<Path>,
    options: &[impl AsRef<str>],
) -> Mount {
    let mut mount = Mount::default();
    mount
        .set_destination(target.as_ref().to_owned())
        .set_typ(Some(kind.to_owned()))
        .set_source(Some(source.as_ref().to_owned()))
        .set_options(Some(
            options
                .iter()
                .map(|option| option.as_ref().to_owned())
                .collect(),
        ));
    mount
}

/// Access to the optional fields of a [`Mount`]. A missing field reads as empty.
pub(crate) trait MountExt {
    fn kind(&self) -> &str;
    fn source_path(&self) -> &Path;
    fn has_option(&self, option: &str) -> bool;
}

impl MountExt for Mount {
    fn kind(&self) -> &str {
        self.typ().as_deref().unwrap_or_default()
    }

    fn source_path(&self) -> &Path {
        self.source().as_deref().unwrap_or(Path::new(""))
    }

    fn has_option(&self, option: &str) -> bool {
        self.options().iter().flatten().any(|one| one == option)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn added_parts_carry_no_defaults() {
        let mut spec = empty_spec();
        spec.edit_process()
            .set_capabilities(Some(capability_sets(&Capabilities::new())));
        spec.edit_resources();
        spec.edit_mounts();
        let expected = json!({
            "ociVersion": "",
            "mounts": [],
            "process": {
                "user": { "uid": 0, "gid": 0 },
                "cwd": "/",
                "capabilities": { "bounding": [], "effective": [], "permitted": [] },
            },
            "linux": { "resources": {} },
        });
        assert_eq!(serde_json::to_value(spec).unwrap(), expected);
    }
}
