//! Container Device Interface (CDI) support, for devices requested by name, such as
//! "nvidia.com/gpu=all".
//!
//! A vendor's CDI spec lists what a container needs besides the device nodes: libraries,
//! environment variables and hooks. The specs are files on the node; `nvidia-ctk cdi generate`
//! writes NVIDIA's.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The default CDI spec directories. The later directory takes precedence.
pub(crate) const DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// Maximum size of a CDI spec file, in bytes.
const LENGTH_MAX: u64 = 8 << 20;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Description {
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
    pub options: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Hook {
    #[serde(skip_serializing)]
    pub hook_name: String,
    pub path: String,
    pub args: Vec<String>,
    pub env: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<i64>,
}

/// Reads the CDI specs on this node, with blocking I/O. An unreadable file causes only a warning,
/// because it may describe a device that the container does not need.
pub(super) fn read(dirs: &[PathBuf]) -> Vec<Description> {
    let files = dirs.iter().filter_map(|dir| fs::read_dir(dir).ok());
    let mut paths: Vec<_> = files
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();
    paths.retain(|path| {
        matches!(
            path.extension().and_then(|end| end.to_str()),
            Some("json" | "yaml" | "yml")
        )
    });
    paths.sort();
    let read = |path: &Path| -> Result<Description, String> {
        let length = fs::metadata(path).map_err(|err| err.to_string())?.len();
        if length > LENGTH_MAX {
            return Err(format!(
                "{length} bytes exceed the limit of {LENGTH_MAX} bytes"
            ));
        }
        let text = fs::read_to_string(path).map_err(|err| err.to_string())?;
        parse(&text)
    };
    let mut found = Vec::new();
    for path in paths {
        match read(&path) {
            Ok(description) => found.push(description),
            Err(reason) => {
                tracing::warn!(path = %path.display(), reason, "skipping an invalid CDI spec")
            }
        }
    }
    found
}

/// Parses a CDI spec in JSON or YAML.
fn parse(text: &str) -> Result<Description, String> {
    serde_saphyr::from_str(text).map_err(|err| err.to_string())
}

/// Returns the container edits for the device `name`: first those for its whole device class, then
/// those specific to the device.
///
/// # Errors
/// Fails if no CDI spec defines the device. The message lists the available devices.
pub(super) fn find<'a>(
    descriptions: &'a [Description],
    name: &str,
) -> Result<(&'a Edits, &'a Edits), String> {
    let (kind, device) = name.split_once('=').unwrap_or((name, ""));
    // Later specs of the same device override earlier ones.
    let of_kind = descriptions.iter().rev().filter(|one| one.kind == kind);
    let mut found = of_kind.filter_map(|description| {
        let device = (description.devices.iter()).find(|one| one.name == device)?;
        Some((&description.container_edits, &device.container_edits))
    });
    if let Some(found) = found.next() {
        return Ok(found);
    }
    let known = descriptions.iter().flat_map(|one| {
        let kind = &one.kind;
        (one.devices.iter()).map(move |device| format!("{kind}={}", device.name))
    });
    let known: Vec<_> = known.take(20).collect();
    Err(match known.as_slice() {
        [] => "this node has no CDI specs; for NVIDIA GPUs, \
               `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml` writes one"
            .to_owned(),
        known => format!("this node has {}", known.join(", ")),
    })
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

    /// Applies the edits to an OCI spec, except for device nodes, whose numbers must be looked up
    /// on the host.
    pub fn apply(&self, spec: &mut Value) {
        let mut push = |path: &[&str], value: Value| {
            let mut at = &mut *spec;
            for key in path {
                at = &mut at[*key];
            }
            match at {
                Value::Array(values) => values.push(value),
                other => *other = json!([value]),
            }
        };
        for variable in &self.env {
            push(&["process", "env"], json!(variable));
        }
        for group in &self.groups {
            push(&["process", "user", "additionalGids"], json!(group));
        }
        for mount in &self.mounts {
            let options = match mount.options.as_slice() {
                [] => json!(["rbind", "ro", "nosuid", "nodev"]),
                options => json!(options),
            };
            let mount = json!({ "destination": mount.container_path, "source": mount.host_path, "type": "bind", "options": options });
            push(&["mounts"], mount);
        }
        for hook in &self.hooks {
            push(&["hooks", &hook.hook_name], json!(hook));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let mut spec = json!({ "process": { "env": ["A=1"], "user": {} }, "mounts": [] });
        edits.apply(&mut spec);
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
    fn the_error_for_an_unknown_device_lists_the_available_ones() {
        let known = [parse(NVIDIA).unwrap()];
        let error = find(&known, "nvidia.com/gpu=7").unwrap_err();
        assert_eq!(error, "this node has nvidia.com/gpu=0, nvidia.com/gpu=all");
        assert!(
            find(&[], "nvidia.com/gpu=all")
                .unwrap_err()
                .contains("nvidia-ctk")
        );
    }
}
