//! Converts Docker's container create request into protobuf messages. Pure.

mod validate;
pub mod versions;

use serde_json::Value;
use swarm_docker_api::engine::create::CreateRequest;
use swarm_docker_api::engine::stored::StoredRequest;
use swarm_docker_api::serialize::to_json;
use swarm_docker_api::time::span;
use swarm_engine::NewContainer;
use swarm_proto::v1::{Container, ContainerSpec, HostOptions, Mount};

use super::warnings;
use crate::request::read;
use crate::response::ApiError;

/// Converts a create request. `image` is the image's configuration in Docker's JSON format.
///
/// # Errors
/// Fails if a field has the wrong type, is invalid, or requests an unsupported feature.
pub fn container(name: &str, given: &Value, image: &Value) -> Result<NewContainer, ApiError> {
    let mut request: CreateRequest = read(given.clone())?;
    validate::request(&request)?;
    let log_driver = warnings::log_driver(&request.host_config.log_config)?;
    // Collect the mounts before merging in the image's defaults, so that they exclude the image's
    // volumes. The engine adds those itself.
    let mounts = request.mounts()?;
    let stored = StoredRequest::new(given, &request.config, image);
    request.config = read(stored.config.clone())?;
    let networking = request.networking()?;
    let spec = spec(&request, mounts)?;

    let (config, mut host) = (request.config, request.host_config);
    if let (Some(memory @ 1..), None | Some(0)) = (host.memory, host.memory_swap) {
        // Docker's default: as much swap as memory.
        host.memory_swap = Some(memory.saturating_mul(2));
    }
    // 0 and -1 mean no limit.
    host.pids_limit = host.pids_limit.filter(|limit| *limit > 0);
    Ok(NewContainer {
        volumes_from: host.volumes_from.take().unwrap_or_default(),
        volume_driver: host.volume_driver.clone(),
        container: Container {
            name: name.trim_start_matches('/').to_owned(),
            spec: Some(spec),
            resources: Some(host.resources()),
            restart: Some(host.restart_policy.take().unwrap_or_default().try_into()?),
            auto_remove: host.auto_remove,
            networking: Some(networking),
            docker_config: to_json(&stored).to_string(),
            log_driver,
            host: Some(HostOptions {
                open_stdin: config.open_stdin,
                stdin_once: config.stdin_once,
                domainname: config.domainname,
                ..host.into()
            }),
            ..Container::default()
        },
    })
}

/// Converts the settings shared with service tasks. `request` includes the image's defaults.
fn spec(request: &CreateRequest, mounts: Vec<Mount>) -> Result<ContainerSpec, ApiError> {
    let (config, host) = (request.config.clone(), &request.host_config);
    let command = config.command();
    if command.is_empty() {
        return Err(ApiError::bad_request("no command specified"));
    }
    let list = |list: &Option<Vec<String>>| list.clone().unwrap_or_default();
    let env = config.env.into_iter().flatten();
    Ok(ContainerSpec {
        image: config.image,
        labels: config.labels.unwrap_or_default(),
        command,
        hostname: config.hostname,
        // "NAME" without a value unsets the image's variable.
        env: env.filter(|variable| variable.contains('=')).collect(),
        dir: config.working_dir,
        user: config.user,
        groups: list(&host.group_add),
        tty: config.tty,
        read_only: host.readonly_rootfs,
        mounts,
        stop_signal: config.stop_signal,
        stop_grace_period: config
            .stop_timeout
            .map(|seconds| span(grace(seconds).saturating_mul(1_000_000_000))),
        healthcheck: config.healthcheck.map(TryInto::try_into).transpose()?,
        init: host.init.unwrap_or_default(),
        capability_add: list(&host.cap_add),
        capability_drop: list(&host.cap_drop),
        hosts: list(&host.extra_hosts),
        dns_nameservers: list(&host.dns),
        dns_search: list(&host.dns_search),
        dns_options: list(&host.dns_options),
        ..ContainerSpec::default()
    })
}

/// Returns the stop timeout in seconds. A negative value means forever, represented as a century.
fn grace(seconds: i64) -> i64 {
    match seconds {
        0.. => seconds,
        _ => 100 * 365 * 24 * 3600,
    }
}

#[cfg(test)]
mod tests;
