//! Container Device Interface (CDI) support, for devices requested by name, such as
//! "nvidia.com/gpu=all".
//!
//! A vendor's CDI spec lists what a container needs besides the device nodes: libraries,
//! environment variables and hooks. The specs are files on the node; `nvidia-ctk cdi generate`
//! writes NVIDIA's.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use oci_spec::runtime::{self as oci, Spec};
use serde::Deserialize;

use super::mounts;
use super::parts::{self, SpecExt};
use super::user::UserSpec;

/// The default CDI spec directories. The later directory takes precedence.
pub(crate) const DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// Maximum size of a CDI spec file, in bytes.
const LENGTH_MAX: u64 = 8 << 20;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Description {
    /// The device class, such as "nvidia.com/gpu".
    kind: String,
    devices: Vec<Device>,
    /// The changes applied to every container that uses any device of this class.
    container_edits: Edits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Device {
    name: String,
    container_edits: Edits,
}

/// The changes that a CDI spec makes to a container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Edits {
    /// Environment variables as "KEY=value".
    pub env: Vec<String>,
    pub device_nodes: Vec<Node>,
    pub mounts: Vec<Mount>,
    pub hooks: Vec<Hook>,
    #[serde(rename = "additionalGids")]
    pub groups: Vec<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Node {
    pub path: String,
    /// The path on the host; empty means the same as `path`.
    pub host_path: String,
    /// A subset of "rwm"; empty means all.
    pub permissions: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Mount {
    pub host_path: String,
    pub container_path: String,
    /// The file system type, such as "tmpfs"; empty for a bind mount.
    pub r#type: String,
    pub options: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Hook {
    pub hook_name: String,
    pub path: String,
    pub args: Vec<String>,
    pub env: Vec<String>,
    pub timeout: Option<i64>,
}

/// A CDI spec, or a directory of them, that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {cause}; correct or remove it", path.display())]
pub(super) struct Unreadable {
    path: PathBuf,
    cause: FileError,
}

/// Reads the CDI specs in `dirs`, lowest priority first, with blocking I/O. Also returns those that
/// cannot be read, which may describe only devices that the container does not need.
pub(super) fn read(dirs: &[PathBuf]) -> (Vec<Description>, Vec<Unreadable>) {
    let (mut found, mut unreadable) = (Vec::new(), Vec::new());
    for dir in dirs {
        let paths = spec_files(dir).unwrap_or_else(|error| {
            unreadable.push(Unreadable {
                path: dir.clone(),
                cause: error.into(),
            });
            Vec::new()
        });
        for path in paths {
            match read_file(&path) {
                Ok(description) => found.push(description),
                Err(cause) => unreadable.push(Unreadable { path, cause }),
            }
        }
    }
    (found, unreadable)
}

/// Lists the CDI spec files in `dir`, sorted by name. A driver may create the directory later.
fn spec_files(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let paths = entries.map(|entry| Ok(entry?.path()));
    let mut paths: Vec<PathBuf> = paths.collect::<std::io::Result<_>>()?;
    paths.retain(|path| {
        let extension = path.extension().and_then(|end| end.to_str());
        matches!(extension, Some("json" | "yaml" | "yml"))
    });
    paths.sort();
    Ok(paths)
}

/// Why a file is not a usable CDI spec.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error("CDI spec size of {0} bytes exceeds the limit of {LENGTH_MAX} bytes")]
    TooLarge(u64),
    #[error(transparent)]
    Parse(Box<serde_saphyr::Error>),
}

fn read_file(path: &Path) -> Result<Description, FileError> {
    let length = fs::metadata(path)?.len();
    if length > LENGTH_MAX {
        return Err(FileError::TooLarge(length));
    }
    parse(&fs::read_to_string(path)?)
}

/// Parses a CDI spec in JSON or YAML.
pub(crate) fn parse(text: &str) -> Result<Description, FileError> {
    serde_saphyr::from_str(text).map_err(|err| FileError::Parse(Box::new(err)))
}

/// No CDI spec defines a device.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnknownDevice {
    #[error(
        "this node has no CDI specs; for NVIDIA GPUs, `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml` writes one"
    )]
    NoSpecs,
    /// Has the names of some devices that are defined.
    #[error("CDI devices available on this node: {}", .0.join(", "))]
    NotAmong(Vec<String>),
}

/// Returns the container edits for the device `name`: first those for its whole device class, then
/// those specific to the device.
///
/// # Errors
/// Fails if no CDI spec defines the device. The message lists the available devices.
pub(super) fn find<'a>(
    descriptions: &'a [Description],
    name: &str,
) -> Result<(&'a Edits, &'a Edits), UnknownDevice> {
    let (kind, device) = name.split_once('=').unwrap_or((name, ""));
    // Later specs of the same device override earlier ones.
    let of_kind = descriptions.iter().rev().filter(|one| one.kind == kind);
    let mut found = of_kind.filter_map(|description| {
        let device = description.devices.iter().find(|one| one.name == device)?;
        Some((&description.container_edits, &device.container_edits))
    });
    if let Some(found) = found.next() {
        return Ok(found);
    }
    let known = descriptions.iter().flat_map(|one| {
        let kind = &one.kind;
        one.devices
            .iter()
            .map(move |device| format!("{kind}={}", device.name))
    });
    let known: Vec<_> = known.take(20).collect();
    Err(if known.is_empty() {
        UnknownDevice::NoSpecs
    } else {
        UnknownDevice::NotAmong(known)
    })
}

/// Returns the CDI name of the device that the generic resource `kind`=`name` stands for.
///
/// That is the device called `name` in the class that `kind` selects: "gpu" and "nvidia.com/gpu" both
/// select "nvidia.com/gpu". A GPU's UUID selects its device under any kind, and may be cut short
/// after its first group of digits, as is usual in Docker's `node-generic-resources`.
pub(super) fn of_resource(descriptions: &[Description], kind: &str, name: &str) -> Option<String> {
    let is_named = |device: &&Device| match device.name.strip_prefix(name) {
        Some(rest) => rest.is_empty() || (name.starts_with("GPU-") && rest.starts_with('-')),
        None => false,
    };
    let is_kind = |class: &str| {
        let short = class.rsplit_once('/').map_or(class, |(_, short)| short);
        class == kind || short.eq_ignore_ascii_case(kind)
    };
    let mut found = BTreeSet::new();
    for description in descriptions {
        let devices = description.devices.iter().filter(is_named);
        found.extend(devices.map(|device| (&description.kind, &device.name)));
    }
    if !name.starts_with("GPU-") {
        found.retain(|(class, _)| is_kind(class));
    }
    let (class, device) = found.first().filter(|_| found.len() == 1)?;
    Some(format!("{class}={device}"))
}

impl Edits {
    /// Appends the edits of `other`.
    pub fn extend(&mut self, other: &Self) {
        self.env.extend_from_slice(&other.env);
        self.device_nodes.extend_from_slice(&other.device_nodes);
        self.mounts.extend_from_slice(&other.mounts);
        self.hooks.extend_from_slice(&other.hooks);
        self.groups.extend_from_slice(&other.groups);
    }

    /// Applies the CDI edits to an OCI spec, except for device nodes, whose major and minor numbers
    /// the caller looks up on the host. Extra groups go into `user` instead of the spec, because
    /// the shim later overwrites the spec's `process.user`.
    pub fn apply(&self, spec: &mut Spec, user: &mut UserSpec) {
        let env = spec.edit_process().env_mut().get_or_insert_default();
        env.extend_from_slice(&self.env);
        // The CDI specification says to ignore the root group.
        let groups = self.groups.iter().filter(|gid| **gid != 0);
        user.groups.extend(groups.map(u32::to_string));
        spec.edit_mounts()
            .extend(self.mounts.iter().map(Mount::to_oci));
        mounts::sort(spec.edit_mounts());
        for hook in &self.hooks {
            hook.add_to(spec.hooks_mut().get_or_insert_default());
        }
    }
}

impl Mount {
    fn to_oci(&self) -> oci::Mount {
        let (target, source) = (&self.container_path, &self.host_path);
        let is_bind = matches!(self.r#type.as_str(), "" | "bind")
            || self
                .options
                .iter()
                .any(|option| matches!(option.as_str(), "bind" | "rbind"));
        match self.options.as_slice() {
            options if !is_bind => parts::mount(target, &self.r#type, source, options),
            [] => parts::mount(target, "bind", source, &["rbind", "ro", "nosuid", "nodev"]),
            options => parts::mount(target, "bind", source, options),
        }
    }
}

impl Hook {
    /// Adds the hook to the list for its lifecycle stage, such as `createContainer`. As in OCI
    /// runtimes, a hook with an unknown stage is ignored.
    fn add_to(&self, hooks: &mut oci::Hooks) {
        let stage = match self.hook_name.as_str() {
            #[allow(deprecated, reason = "CDI specs may still use this stage")]
            "prestart" => hooks.prestart_mut(),
            "createRuntime" => hooks.create_runtime_mut(),
            "createContainer" => hooks.create_container_mut(),
            "startContainer" => hooks.start_container_mut(),
            "poststart" => hooks.poststart_mut(),
            "poststop" => hooks.poststop_mut(),
            _ => return,
        };
        let mut hook = oci::Hook::default();
        hook.set_path(self.path.clone().into())
            .set_args(Some(self.args.clone()))
            .set_env(Some(self.env.clone()))
            .set_timeout(self.timeout);
        stage.get_or_insert_default().push(hook);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::spec::user::resolve_user;

    const NVIDIA: &str = r#"---
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
- name: "0"
  containerEdits:
    deviceNodes:
    - path: /dev/nvidia0
- name: all
  containerEdits:
    deviceNodes:
    - path: /dev/nvidia0
    - path: /dev/nvidia1
containerEdits:
  env:
  - NVIDIA_VISIBLE_DEVICES=void
  deviceNodes:
  - path: /dev/nvidiactl
  hooks:
  - hookName: createContainer
    path: /usr/bin/nvidia-cdi-hook
    args: [nvidia-cdi-hook, update-ldcache]
  mounts:
  - hostPath: /usr/lib/libcuda.so.1
    containerPath: /usr/lib/libcuda.so.1
    options: [ro, nosuid, nodev, bind]
"#;

    #[test]
    fn a_device_is_found_by_name_with_all_its_edits() {
        let known = [parse(NVIDIA).unwrap()];
        let (common, own) = find(&known, "nvidia.com/gpu=all").unwrap();
        let mut edits = common.clone();
        edits.extend(own);
        let nodes: Vec<_> = edits.device_nodes.iter().map(|node| &node.path).collect();
        assert_eq!(nodes, ["/dev/nvidiactl", "/dev/nvidia0", "/dev/nvidia1"]);
        let mut spec = parts::empty_spec();
        spec.edit_process().set_env(Some(vec!["A=1".into()]));
        edits.apply(&mut spec, &mut UserSpec::default());
        let spec = serde_json::to_value(spec).unwrap();
        assert_eq!(
            spec["process"]["env"],
            json!(["A=1", "NVIDIA_VISIBLE_DEVICES=void"])
        );
        assert_eq!(spec["mounts"][0]["destination"], "/usr/lib/libcuda.so.1");
        assert_eq!(
            spec["hooks"]["createContainer"],
            json!([{ "path": "/usr/bin/nvidia-cdi-hook", "args": ["nvidia-cdi-hook", "update-ldcache"], "env": [] }])
        );
    }

    #[test]
    fn additional_groups_reach_the_resolved_user() {
        let description = parse("containerEdits: { additionalGids: [44, 0] }").unwrap();
        let mut user = UserSpec {
            user: "1000:1000".into(),
            groups: vec!["7".into()],
        };
        description
            .container_edits
            .apply(&mut parts::empty_spec(), &mut user);
        assert_eq!(resolve_user(&user, "", "").unwrap().groups, [7, 44, 1000]);
    }

    #[test]
    fn a_later_directory_overrides_an_earlier_one_whatever_their_names() {
        let root = tempfile::tempdir().unwrap();
        let dirs = ["z", "a"].map(|name| {
            let dir = root.path().join(name);
            fs::create_dir(&dir).unwrap();
            let spec =
                format!("kind: x/y\ndevices:\n- name: d\n  containerEdits:\n    env: [DIR={name}]");
            fs::write(dir.join("spec.yaml"), spec).unwrap();
            dir
        });
        let (descriptions, _) = read(&dirs);
        assert_eq!(find(&descriptions, "x/y=d").unwrap().1.env, ["DIR=a"]);
    }

    #[test]
    fn the_error_for_an_unknown_device_lists_the_available_ones() {
        let known = [parse(NVIDIA).unwrap()];
        let error = find(&known, "nvidia.com/gpu=7").unwrap_err().to_string();
        assert_eq!(
            error,
            "CDI devices available on this node: nvidia.com/gpu=0, nvidia.com/gpu=all"
        );
        assert!(
            find(&[], "nvidia.com/gpu=all")
                .unwrap_err()
                .to_string()
                .contains("nvidia-ctk")
        );
    }

    #[test]
    fn a_mount_has_its_type_and_precedes_the_mounts_inside_it() {
        let text = "containerEdits:\n  mounts:\n\
            \x20 - {hostPath: /a, containerPath: /run/gpu/a, type: none, options: [bind]}\n\
            \x20 - {hostPath: tmpfs, containerPath: /run/gpu, type: tmpfs}";
        let mut spec = parts::empty_spec();
        let edits = parse(text).unwrap().container_edits;
        edits.apply(&mut spec, &mut UserSpec::default());
        let expected = json!([
            { "destination": "/run/gpu", "type": "tmpfs", "source": "tmpfs", "options": [] },
            { "destination": "/run/gpu/a", "type": "bind", "source": "/a", "options": ["bind"] },
        ]);
        assert_eq!(json!(spec.edit_mounts()), expected);
    }

    #[test]
    fn a_named_resource_selects_at_most_one_device() {
        let known = [
            "{kind: nvidia.com/gpu, devices: [{name: GPU-45cb-01}, {name: a}, {name: all}]}",
            "{kind: example.com/fpga, devices: [{name: a}, {name: b}]}",
        ]
        .map(|text| parse(text).unwrap());
        for (kind, name, expected) in [
            ("gpu", "GPU-45cb-01", Some("nvidia.com/gpu=GPU-45cb-01")),
            ("NVIDIA-GPU", "GPU-45cb", Some("nvidia.com/gpu=GPU-45cb-01")),
            ("gpu", "GPU-45", None),
            ("licence", "b", None),
            ("fpga", "a", Some("example.com/fpga=a")),
            ("nvidia.com/gpu", "a", Some("nvidia.com/gpu=a")),
            ("card", "a", None),
            ("licence", "all", None),
        ] {
            assert_eq!(
                of_resource(&known, kind, name).as_deref(),
                expected,
                "{kind}={name}"
            );
        }
    }
}
