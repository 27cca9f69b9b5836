//! Applies the rules of a client's API version to its create request. Pure.
//!
//! The request is edited as JSON, because `inspect` returns it in that form.

use serde_json::{Map, Value};
use swarm_docker_api::engine::create::CreateRequest;

use crate::request::read;
use crate::response::ApiError;
use crate::version::ApiVersion;

/// The fields that are ignored in requests of older API versions, by the minor version that
/// introduced them. A list on the path stands for each of its items.
const INTRODUCED: [(u32, &[&str]); 5] = [
    (25, &["HostConfig", "AutoRemove"]),
    (
        42,
        &["HostConfig", "Mounts", "BindOptions", "CreateMountpoint"],
    ),
    (42, &["HostConfig", "ConsoleSize"]),
    (43, &["HostConfig", "Annotations"]),
    (44, &["Healthcheck", "StartInterval"]),
];

/// Rejects or removes what the API version does not have yet, and sets the version's defaults.
///
/// # Errors
/// Fails if a field has the wrong type, or cannot be ignored without harm.
pub fn adapt(given: &mut Value, version: ApiVersion) -> Result<(), ApiError> {
    let request: CreateRequest = read(given.clone())?;
    check(&request, version).map_err(ApiError::bad_request)?;
    for (minor, path) in INTRODUCED {
        if version < ApiVersion(1, minor) {
            remove(given, path);
        }
    }
    let ipc_mode = request.host_config.ipc_mode.unwrap_or_default();
    if version < ApiVersion(1, 40) && ipc_mode.is_empty() {
        remove(given, &["HostConfig", "IpcMode"]);
        if let Some(host) = host_config(given) {
            host.insert("IpcMode".to_owned(), "shareable".into());
        }
    }
    Ok(())
}

fn check(request: &CreateRequest, version: ApiVersion) -> Result<(), String> {
    let before = |minor| version < ApiVersion(1, minor);
    let networks = &request.networking_config.endpoints_config;
    if before(44) && networks.len() > 1 {
        let names: Vec<&str> = networks.keys().map(String::as_str).collect();
        return Err(format!(
            "Container cannot be created with multiple network endpoints: {}",
            names.join(", ")
        ));
    }
    for mount in request.host_config.mounts.iter().flatten() {
        let (bind, volume) = (mount.bind_options.as_ref(), mount.volume_options.as_ref());
        if before(44) && bind.is_some_and(|bind| bind.read_only_force_recursive) {
            return Err("BindOptions.ReadOnlyForceRecursive needs API v1.44 or newer".to_owned());
        }
        if before(45) && volume.is_some_and(|volume| !volume.subpath.is_empty()) {
            return Err("VolumeOptions.Subpath needs API v1.45 or newer".to_owned());
        }
        for (field, is_set, kind) in [
            ("VolumeOptions", volume.is_some(), "volume"),
            ("BindOptions", bind.is_some(), "bind"),
            ("TmpfsOptions", mount.tmpfs_options.is_some(), "tmpfs"),
        ] {
            let actual = &mount.r#type;
            if !before(42) && is_set && actual != kind && !actual.is_empty() {
                return Err(format!(
                    "{field} must not be specified on mount type {actual:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Removes the field at `path`, ignoring the case of keys.
fn remove(json: &mut Value, path: &[&str]) {
    let objects: Vec<_> = match json {
        Value::Array(items) => items.iter_mut().filter_map(Value::as_object_mut).collect(),
        other => other.as_object_mut().into_iter().collect(),
    };
    for fields in objects {
        fields.retain(|key, value| match path {
            [last] => !key.eq_ignore_ascii_case(last),
            [first, rest @ ..] if key.eq_ignore_ascii_case(first) => {
                remove(value, rest);
                true
            }
            _ => true,
        });
    }
}

/// Returns the request's `HostConfig`, which is added if it is absent or null.
fn host_config(given: &mut Value) -> Option<&mut Map<String, Value>> {
    let fields = given.as_object_mut()?;
    let key = fields
        .keys()
        .find(|key| key.eq_ignore_ascii_case("HostConfig"));
    let key = key.map_or("HostConfig", String::as_str).to_owned();
    let host = fields.entry(key).or_insert(Value::Null);
    if host.is_null() {
        *host = Map::new().into();
    }
    host.as_object_mut()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn adapted(mut given: Value, minor: u32) -> Result<Value, String> {
        adapt(&mut given, ApiVersion(1, minor)).map_err(|error| error.message)?;
        Ok(given)
    }

    #[test]
    fn newer_fields_are_ignored_and_older_defaults_apply() {
        let options = json!({"NonRecursive": true, "CreateMountpoint": true});
        let mount = json!({"Type": "bind", "BindOptions": options});
        let given = json!({"hostconfig": {"annotations": {"a": "b"}, "Mounts": [mount]}});
        assert_eq!(adapted(given.clone(), 43).unwrap(), given);
        // A field that restricts the container applies in every version.
        let mount = json!({"Type": "bind", "BindOptions": {"NonRecursive": true}});
        let expected = json!({"hostconfig": {"Mounts": [mount], "IpcMode": "shareable"}});
        assert_eq!(adapted(given, 39).unwrap(), expected);
        let bare = adapted(json!({}), 39).unwrap();
        assert_eq!(bare["HostConfig"]["IpcMode"], "shareable");
    }

    #[test]
    fn several_networks_and_subpaths_need_their_versions() {
        let networks = json!({"NetworkingConfig": {"EndpointsConfig": {"a": {}, "b": {}}}});
        let mount = json!({"Type": "volume", "VolumeOptions": {"Subpath": "a"}});
        for (given, since) in [
            (networks, 44),
            (json!({"HostConfig": {"Mounts": [mount]}}), 45),
        ] {
            assert!(adapted(given.clone(), since - 1).is_err());
            assert!(adapted(given, since).is_ok());
        }
    }
}
