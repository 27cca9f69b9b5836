//! Hides the [secret values](swarm_proto::hidden) in the JSON of containers and volumes.
//!
//! Works on the finished response, so that it also covers those of other nodes, and the fields that
//! are returned as a client has sent them.

use http_body_util::BodyExt as _;
use serde_json::Value;
use swarm_proto::hidden::{self, HIDDEN};

use crate::response::{self, ApiError, ApiResponse, ApiResult};

/// The paths of the objects whose values are secret, in a container and in a volume.
const OPTIONS: [&[&str]; 4] = [
    &["HostConfig", "LogConfig", "Config"],
    &[
        "HostConfig",
        "Mounts",
        "VolumeOptions",
        "DriverConfig",
        "Options",
    ],
    &["Options"],
    // A plugin may repeat the options here.
    &["Status"],
];

/// Rewrites a response that has a container, a volume, or a list of `Volumes`.
///
/// # Errors
/// Fails if the response is incomplete or is not JSON.
pub async fn without_values(response: ApiResponse) -> ApiResult {
    let status = response.status();
    if !status.is_success() {
        return Ok(response);
    }
    let unreadable = |error: &dyn std::fmt::Display| {
        ApiError::internal(format!("cannot read the node's response: {error}"))
    };
    let body = response.into_body().collect().await;
    let body = body.map_err(|error| unreadable(&error))?.to_bytes();
    let mut json = serde_json::from_slice(&body).map_err(|error| unreadable(&error))?;
    hide(&mut json);
    visit(&mut json, &["Volumes"], &hide);
    Ok(response::json(status, &json))
}

fn hide(object: &mut Value) {
    visit(object, &["Config", "Env"], &|variable| {
        if let Value::String(variable) = variable {
            *variable = hidden::variable(variable);
        }
    });
    for path in OPTIONS {
        visit(object, path, &|options| {
            let options = options.as_object_mut().into_iter();
            for value in options.flat_map(|options| options.values_mut()) {
                *value = HIDDEN.into();
            }
        });
    }
}

/// Calls `edit` with each value at `path`. An array stands for its items, and keys match in any
/// case, as in Docker.
fn visit(value: &mut Value, path: &[&str], edit: &dyn Fn(&mut Value)) {
    match (value, path) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| visit(item, path, edit)),
        (value, []) => edit(value),
        (Value::Object(fields), [first, rest @ ..]) => {
            for (key, field) in fields {
                if key.eq_ignore_ascii_case(first) {
                    visit(field, rest, edit);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use serde_json::json;

    use super::*;

    fn objects(value: &str) -> [Value; 3] {
        let volume = json!({"Name": "data", "Options": {"o": value}, "Status": {"url": value}});
        let container = json!({
            "Config": {"Env": [format!("PIN={value}"), "UNSET"], "Labels": {"Options": "a"}},
            "State": {"Status": "running"},
            "HostConfig": {
                "LogConfig": {"Type": "otlp", "Config": {"otlp-headers": value}},
                "mounts": [{"volumeOptions": {"DriverConfig": {"options": {"o": value}}}}],
            },
        });
        [json!({"Volumes": [volume]}), volume, container]
    }

    #[tokio::test]
    async fn only_the_values_of_variables_and_options_are_hidden() {
        for (given, expected) in objects("hunter2").into_iter().zip(objects(HIDDEN)) {
            let response = without_values(response::json(StatusCode::OK, &given)).await;
            let body = response.unwrap().into_body().collect().await.unwrap();
            let shown: Value = serde_json::from_slice(&body.to_bytes()).unwrap();
            assert_eq!(shown, expected);
        }
    }
}
