//! Parses `--gpus`, with Docker's grammar.

use std::collections::BTreeSet;

use swarm_docker_api::engine::host_config::DeviceRequest;
use swarm_proto::host::is_device_access;
use swarm_proto::v1::HostDevice;

use super::csv;
use super::host::gpu;

/// Parses `--gpus` into the devices that it selects; see [`gpu_request`].
pub fn gpus(text: &str) -> Result<Vec<HostDevice>, String> {
    let request = gpu_request(text)?;
    Ok(request.cdi_names().iter().map(|name| gpu(name)).collect())
}

/// Parses `--gpus`: "all", a count, or fields such as `"device=0,2",capabilities=utility`.
///
/// Beyond Docker's grammar, a list after "device=" needs no quotes, and a GPU's UUID or a full CDI
/// name needs no "device=".
pub fn gpu_request(text: &str) -> Result<DeviceRequest, String> {
    let invalid = |why: String| format!("invalid --gpus value {text:?}: {why}");
    let mut request = DeviceRequest::default();
    let (mut capabilities, mut seen, mut previous) = (Vec::new(), BTreeSet::new(), "");
    let fields = csv::fields(text)?;
    for field in &fields {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) if !key.contains('/') => (key, value),
            _ if previous == "device" => {
                request.device_ids.push(field.clone());
                continue;
            }
            _ if is_device_id(field) => ("device", field.as_str()),
            _ => ("count", field.as_str()),
        };
        if !seen.insert(key) {
            return Err(invalid(format!(
                "gpu request key '{key}' can be specified only once"
            )));
        }
        let list = || value.split(',').map(str::to_owned).collect();
        match key {
            "driver" => value.clone_into(&mut request.driver),
            "count" => request.count = count(value).map_err(invalid)?,
            "device" => request.device_ids = list(),
            "capabilities" => capabilities = list(),
            // No effect, as with Docker's NVIDIA driver.
            "options" => {}
            _ => return Err(invalid(format!("unexpected key '{key}' in '{field}'"))),
        }
        previous = key;
    }
    if request.device_ids.iter().any(String::is_empty) {
        return Err(invalid("a device ID is empty".to_owned()));
    }
    match (request.count, request.device_ids.is_empty()) {
        (0, true) if !seen.contains("count") => request.count = 1,
        (0, _) | (_, true) => {}
        _ => return Err(invalid("cannot set both a count and device IDs".to_owned())),
    }
    request.check_driver().map_err(|error| error.to_string())?;
    capabilities.push("gpu".to_owned());
    request.capabilities = vec![capabilities];
    Ok(request)
}

/// Whether a value without a key names a device: a CDI name, an ID such as "GPU-3a23c669" or
/// "mig1:0", or an index with permissions ("0:rw").
fn is_device_id(text: &str) -> bool {
    let prefix = text.get(..3).unwrap_or_default().to_ascii_lowercase();
    text.contains('=')
        || matches!(prefix.as_str(), "gpu" | "mig")
        || text
            .split_once(':')
            .is_some_and(|(_, access)| is_device_access(access))
}

/// Parses a number of GPUs. "all" becomes -1.
fn count(text: &str) -> Result<i32, String> {
    match text {
        "all" => Ok(-1),
        _ if text.contains(':') => Err(format!("to select a MIG device, use \"device={text}\"")),
        _ => text.parse().map_err(|_| {
            format!("invalid count ({text}): value must be either \"all\" or an integer")
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_a_count_and_device_names_the_gpus() {
        for (text, expected) in [
            ("1", "0"),
            ("2", "0 1"),
            ("0", ""),
            ("count=2,driver=nvidia", "0 1"),
            ("all,capabilities=utility", "all"),
            (r#""capabilities=compute,utility""#, "0"),
            ("device=1", "1"),
            (r#""device=1,3",capabilities=compute"#, "1 3"),
            ("device=1,3", "1 3"),
            ("GPU-3a23", "GPU-3a23"),
            ("device=amd.com/gpu=0", "amd.com/gpu=0"),
            ("driver=cdi,device=amd.com/gpu=all", "amd.com/gpu=all"),
        ] {
            let names = gpus(text).unwrap().into_iter();
            let names: Vec<String> = names.map(|device| device.path_on_host).collect();
            assert_eq!(
                names.join(" ").replace("nvidia.com/gpu=", ""),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (text, expected) in [
            ("", "invalid count ()"),
            ("many", "invalid count (many)"),
            ("1,count=2", "'count' can be specified only once"),
            ("2,device=0", "both a count and device IDs"),
            ("device=", "device ID is empty"),
            ("colour=red", "unexpected key 'colour'"),
            ("driver=other", "could not select device driver"),
        ] {
            let error = gpus(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
