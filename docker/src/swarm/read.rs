//! Converts service specs from Docker's JSON to protobuf. Pure.
//!
//! Validates only what the managers cannot see: enum names, and features that the protobuf messages
//! have no field for. The managers validate the rest, as for any client.

use std::collections::BTreeMap;

use prost_types::Duration;
use serde_json::Value;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{
    self, EndpointMode, FailureAction, GlobalMode, MountType, PortProtocol, PublishMode,
    ReplicatedMode, RestartCondition, SpreadOver, UpdateOrder, placement_preference, service_mode,
};

use super::input::{
    Attachment, BindOptions, ContainerSpec, EndpointSpec, FileReference, Healthcheck, Mode, Mount,
    Placement, Port, Requirements, Resources, RestartPolicy, ServiceSpec, TaskSpec, TmpfsOptions,
    UpdateConfig, VolumeOptions,
};
use super::{extra, write};
use crate::fields::span;
use crate::request::read;
use crate::response::ApiError;

/// Converts a service spec. Fields without a protobuf equivalent go into `docker_extra`.
///
/// # Errors
/// Fails if a field has the wrong type or requests an unsupported feature.
pub fn service_spec(mut given: Value) -> Result<v1::ServiceSpec, ApiError> {
    let mut spec = converted(read(given.clone())?)?;
    // The deprecated top-level `Networks` is stored in the task template instead.
    if let Some(given) = given.as_object_mut() {
        given.retain(|key, _| !key.eq_ignore_ascii_case("Networks"));
    }
    spec.docker_extra = extra::extract(&given, &write::service_spec(&spec));
    Ok(spec)
}

fn converted(spec: ServiceSpec) -> Result<v1::ServiceSpec, ApiError> {
    let mut template = spec.task_template;
    if template.networks.is_empty() {
        template.networks = spec.networks;
    }
    let task = task_spec(template)?;
    Ok(v1::ServiceSpec {
        annotations: Some(v1::Annotations {
            name: spec.name,
            labels: spec.labels,
        }),
        task: Some(task.into()),
        mode: Some(mode(spec.mode)?),
        update: spec.update_config.map(update_config).transpose()?,
        rollback: spec.rollback_config.map(update_config).transpose()?,
        endpoint: spec.endpoint_spec.map(endpoint_spec).transpose()?,
        ..v1::ServiceSpec::default()
    })
}

/// Rejects an unsupported feature by name, unless `value` is unset.
///
/// # Errors
/// Fails with 501 if `value` is set.
pub fn reject_if_set(feature: &str, value: &Value) -> Result<(), ApiError> {
    if extra::is_unset(value) {
        return Ok(());
    }
    Err(ApiError::unsupported(format!(
        "{feature} is not supported by this engine"
    )))
}

/// Parses an enum value by name. An empty string selects the first entry.
fn word<T: Copy>(what: &str, given: &str, words: &[(&str, T)]) -> Result<T, ApiError> {
    let found = words.iter().find(|(word, _)| *word == given);
    match (found, given) {
        (Some((_, value)), _) => Ok(*value),
        (None, "") => Ok(words[0].1),
        (None, _) => Err(ApiError::bad_request(format!("invalid {what}: {given:?}"))),
    }
}

fn mode(mode: Mode) -> Result<v1::ServiceMode, ApiError> {
    let modes = [
        mode.replicated.is_some(),
        mode.global.is_some(),
        mode.replicated_job.is_some(),
        mode.global_job.is_some(),
    ];
    if modes.iter().filter(|given| **given).count() > 1 {
        return Err(ApiError::bad_request("must specify only one service mode"));
    }
    let mode = match (mode.global, mode.replicated_job, mode.global_job) {
        (Some(_), ..) => service_mode::Mode::Global(GlobalMode {}),
        (_, Some(job), _) => service_mode::Mode::ReplicatedJob(v1::ReplicatedJob {
            total_completions: job.total_completions,
            max_concurrent: job.max_concurrent,
        }),
        (_, _, Some(_)) => service_mode::Mode::GlobalJob(v1::GlobalJob {}),
        _ => service_mode::Mode::Replicated(ReplicatedMode {
            replicas: Some(mode.replicated.and_then(|mode| mode.replicas).unwrap_or(1)),
            autoscale: None,
        }),
    };
    Ok(v1::ServiceMode { mode: Some(mode) })
}

fn task_spec(task: TaskSpec) -> Result<v1::TaskSpec, ApiError> {
    reject_if_set("a plugin service", &task.plugin_spec)?;
    reject_if_set("NetworkAttachmentSpec", &task.network_attachment_spec)?;
    word("runtime", &task.runtime, &[("container", ())])?;
    let container = task
        .container_spec
        .ok_or_else(|| ApiError::bad_request("mismatched Runtime and *Spec fields"))?;
    let generic_resources = task.resources.as_ref().map(generic).transpose()?;
    let mut host = host_options(&container, task.resources.as_ref())?;
    let mut networks: Vec<_> = task.networks.into_iter().map(attachment).collect();
    // Clients also refer to the host network by its ID.
    let is_host = |network: &v1::NetworkAttachmentConfig| {
        network.target == "host" || network.target == docker_id("host")
    };
    if networks.iter().any(is_host) {
        networks.retain(|network| !is_host(network));
        "host".clone_into(&mut host.network_mode);
    }
    Ok(v1::TaskSpec {
        container: Some(container_spec(container)?),
        host: (host != v1::HostOptions::default()).then_some(host),
        log_driver: task.log_driver.map(|driver| v1::LogDriver {
            name: driver.name,
            options: driver.options,
        }),
        generic_resources: generic_resources.unwrap_or_default(),
        resources: task.resources.as_ref().map(requirements),
        restart: task.restart_policy.map(restart_policy).transpose()?,
        placement: task.placement.map(placement),
        networks,
        force_update: task.force_update,
        silence: None,
    })
}

/// Converts the security options, ulimits, sysctls and swap settings.
fn host_options(
    spec: &ContainerSpec,
    resources: Option<&Requirements>,
) -> Result<v1::HostOptions, ApiError> {
    let privileges = spec.privileges.as_ref();
    let mut security_options = Vec::new();
    if let Some(privileges) = privileges {
        reject_if_set("CredentialSpec", &privileges.credential_spec)?;
        // Accept `Disable`, since SELinux labelling is never applied.
        let mut context = privileges.se_linux_context.clone();
        if let Some(context) = context.as_object_mut() {
            context.retain(|key, _| !key.eq_ignore_ascii_case("Disable"));
        }
        reject_if_set("SELinuxContext", &context)?;
        if privileges.no_new_privileges {
            security_options.push("no-new-privileges".to_owned());
        }
        for (name, profile) in [
            ("seccomp", &privileges.seccomp),
            ("apparmor", &privileges.app_armor),
        ] {
            let mode = profile.as_ref().map_or("", |profile| &profile.mode);
            match mode {
                "" | "default" => {}
                "unconfined" | "disabled" => security_options.push(format!("{name}=unconfined")),
                other => {
                    return Err(ApiError::unsupported(format!(
                        "{name} profile mode {other:?} is not supported by this engine: use default or unconfined"
                    )));
                }
            }
        }
    }
    let ulimits = spec.ulimits.iter().map(|limit| v1::Ulimit {
        name: limit.name.clone(),
        soft: limit.soft,
        hard: limit.hard,
    });
    let swap = resources.and_then(|resources| resources.swap_bytes);
    let swappiness = resources.and_then(|resources| resources.memory_swappiness);
    let limits = (swap.is_some() || swappiness.is_some()).then(|| v1::CpuMemoryOptions {
        memory_swap: swap.unwrap_or(0),
        memory_swappiness: swappiness,
        ..v1::CpuMemoryOptions::default()
    });
    Ok(v1::HostOptions {
        security_options,
        ulimits: ulimits.collect(),
        sysctls: spec.sysctls.clone(),
        oom_score_adj: spec.oom_score_adj,
        limits,
        ..v1::HostOptions::default()
    })
}

fn container_spec(spec: ContainerSpec) -> Result<v1::ContainerSpec, ApiError> {
    reject_if_set("OpenStdin of a service", &spec.open_stdin)?;
    if !matches!(spec.isolation.as_str(), "" | "default") {
        return Err(ApiError::unsupported(format!(
            "isolation {:?} is not supported on Linux",
            spec.isolation
        )));
    }
    let dns = spec.dns_config.unwrap_or_default();
    let mounts: Result<Vec<_>, _> = spec.mounts.iter().map(mount).collect();
    Ok(v1::ContainerSpec {
        image: spec.image,
        labels: spec.labels,
        command: spec.command,
        args: spec.args,
        hostname: spec.hostname,
        env: spec.env,
        dir: spec.dir,
        user: spec.user,
        groups: spec.groups,
        tty: spec.tty,
        read_only: spec.read_only,
        mounts: mounts?,
        stop_signal: spec.stop_signal,
        stop_grace_period: spec.stop_grace_period.map(span),
        healthcheck: spec.healthcheck.map(healthcheck).transpose()?,
        init: spec.init.unwrap_or_default(),
        capability_add: spec.capability_add,
        capability_drop: spec.capability_drop,
        hosts: spec.hosts.iter().flat_map(|line| host(line)).collect(),
        dns_nameservers: dns.nameservers,
        dns_search: dns.search,
        dns_options: dns.options,
        secrets: references(spec.secrets)?,
        configs: references(spec.configs)?,
        ..v1::ContainerSpec::default()
    })
}

fn references(given: Vec<FileReference>) -> Result<Vec<v1::FileReference>, ApiError> {
    let number = |what: &str, text: &str| match text {
        "" => Ok(0),
        text => text.parse().map_err(|_| {
            ApiError::bad_request(format!("invalid {what} {text:?}: it must be a number"))
        }),
    };
    let reference = |one: FileReference| {
        reject_if_set("a runtime config", &one.runtime)?;
        Ok(v1::FileReference {
            // Concatenation picks the non-empty field: a reference is to a secret or to a config.
            id: one.secret_id + &one.config_id,
            name: one.secret_name + &one.config_name,
            target: one.file.name,
            uid: number("UID", &one.file.uid)?,
            gid: number("GID", &one.file.gid)?,
            mode: one.file.mode,
        })
    };
    given.into_iter().map(reference).collect()
}

/// Converts the hosts entry "1.2.3.4 a b" to "a:1.2.3.4" and "b:1.2.3.4".
fn host(line: &str) -> Vec<String> {
    let mut words = line.split_whitespace();
    let address = words.next().unwrap_or_default();
    let names: Vec<String> = words.map(|name| format!("{name}:{address}")).collect();
    if names.is_empty() {
        // Pass a malformed entry on unchanged, so that the managers reject it.
        return vec![line.to_owned()];
    }
    names
}

/// Converts a mount of a task or a standalone container.
///
/// # Errors
/// Fails if the mount type is unknown or an option is unsupported.
pub fn mount(mount: &Mount) -> Result<v1::Mount, ApiError> {
    let kind = word(
        "mount type",
        &mount.r#type,
        &[
            ("bind", MountType::Bind),
            ("volume", MountType::Volume),
            ("tmpfs", MountType::Tmpfs),
        ],
    )?;
    let at = |what: &str| format!("{what} of mount {}", mount.target);
    let (no_bind, no_volume) = (BindOptions::default(), VolumeOptions::default());
    let no_tmpfs = TmpfsOptions::default();
    let volume = mount.volume_options.as_ref().unwrap_or(&no_volume);
    reject_if_set(&at("ImageOptions"), &mount.image_options)?;
    reject_if_set(&at("ClusterOptions"), &mount.cluster_options)?;
    let bind = mount.bind_options.as_ref().unwrap_or(&no_bind);
    let recursive = match bind {
        bind if bind.non_recursive => "disabled",
        bind if bind.read_only_non_recursive => "writable",
        bind if bind.read_only_force_recursive => "readonly",
        _ => "",
    };
    let tmpfs = mount.tmpfs_options.as_ref().unwrap_or(&no_tmpfs);
    reject_if_set(&at("TmpfsOptions.Options"), &tmpfs.options)?;
    Ok(v1::Mount {
        r#type: kind.into(),
        bind_propagation: bind.propagation.clone(),
        tmpfs_size_bytes: tmpfs.size_bytes,
        tmpfs_mode: tmpfs.mode,
        read_only: mount.read_only,
        create_source: bind.create_mountpoint,
        no_copy: volume.no_copy,
        volume_labels: volume.labels.clone(),
        volume_driver: (volume.driver_config.as_ref())
            .map_or_else(String::new, |driver| driver.name.clone()),
        volume_options: (volume.driver_config.as_ref())
            .map_or_else(BTreeMap::new, |driver| driver.options.clone()),
        source: mount.source.clone(),
        target: mount.target.clone(),
        sub_path: volume.subpath.clone(),
        bind_recursive: recursive.to_owned(),
    })
}

/// Converts a health check.
///
/// # Errors
/// Fails if the retry count is negative, or if a non-zero duration is below 1 ms.
pub fn healthcheck(check: Healthcheck) -> Result<v1::HealthConfig, ApiError> {
    for (what, nanos) in [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ] {
        if nanos != 0 && nanos < 1_000_000 {
            return Err(ApiError::bad_request(format!(
                "{what} in Healthcheck cannot be less than 1ms"
            )));
        }
    }
    let given = |nanos: i64| (nanos != 0).then(|| span(nanos));
    let retries = u32::try_from(check.retries)
        .map_err(|_| ApiError::bad_request("Healthcheck.Retries cannot be negative"))?;
    Ok(v1::HealthConfig {
        test: check.test,
        interval: given(check.interval),
        timeout: given(check.timeout),
        retries,
        start_period: given(check.start_period),
        start_interval: given(check.start_interval),
    })
}

fn requirements(requirements: &Requirements) -> v1::ResourceRequirements {
    let amount = |resources: &Resources| v1::Resources {
        nano_cpus: resources.nano_cpus,
        memory_bytes: resources.memory_bytes,
    };
    let limits = requirements.limits.as_ref();
    v1::ResourceRequirements {
        limits: limits.map(amount),
        reservations: requirements.reservations.as_ref().map(amount),
        pids_limit: limits.map_or(0, |limits| limits.pids),
    }
}

/// Returns the reserved generic resources, as counts by kind.
fn generic(requirements: &Requirements) -> Result<BTreeMap<String, u64>, ApiError> {
    let wanted = (requirements.reservations.iter()).flat_map(|part| &part.generic_resources);
    let mut counts = BTreeMap::new();
    for one in wanted {
        let Some(discrete) = &one.discrete_resource_spec else {
            let kind = one
                .named_resource_spec
                .as_ref()
                .map_or("", |named| &named.kind);
            return Err(ApiError::bad_request(format!(
                "invalid generic-resource request `{kind}`, Named Generic Resources is not supported for service create or update"
            )));
        };
        let count = u64::try_from(discrete.value).unwrap_or(0);
        *counts.entry(discrete.kind.clone()).or_default() += count;
    }
    Ok(counts)
}

fn restart_policy(policy: RestartPolicy) -> Result<v1::RestartPolicy, ApiError> {
    let condition = word(
        "RestartCondition",
        &policy.condition,
        &[
            ("any", RestartCondition::Any),
            ("none", RestartCondition::None),
            ("on-failure", RestartCondition::OnFailure),
        ],
    )?;
    Ok(v1::RestartPolicy {
        condition: condition.into(),
        delay: policy.delay.map(span),
        max_attempts: policy.max_attempts,
        window: policy.window.map(span),
    })
}

fn placement(placement: Placement) -> v1::Placement {
    let preferences = placement.preferences.into_iter().filter_map(|preference| {
        let spread = SpreadOver {
            spread_descriptor: preference.spread?.spread_descriptor,
        };
        Some(v1::PlacementPreference {
            preference: Some(placement_preference::Preference::Spread(spread)),
        })
    });
    let platforms = placement.platforms.into_iter();
    v1::Placement {
        constraints: placement.constraints,
        preferences: preferences.collect(),
        max_replicas: placement.max_replicas,
        platforms: platforms
            .map(|platform| v1::Platform {
                architecture: platform.architecture,
                os: platform.os,
            })
            .collect(),
    }
}

fn attachment(attachment: Attachment) -> v1::NetworkAttachmentConfig {
    v1::NetworkAttachmentConfig {
        target: attachment.target,
        aliases: attachment.aliases,
        driver_opts: attachment.driver_opts,
        ..v1::NetworkAttachmentConfig::default()
    }
}

fn update_config(config: UpdateConfig) -> Result<v1::UpdateConfig, ApiError> {
    let given = |nanos: i64| -> Option<Duration> { (nanos != 0).then(|| span(nanos)) };
    let failure_action = word(
        "update failure action",
        &config.failure_action,
        &[
            ("pause", FailureAction::Pause),
            ("continue", FailureAction::Continue),
            ("rollback", FailureAction::Rollback),
        ],
    )?;
    let order = word(
        "update order",
        &config.order,
        &[
            ("stop-first", UpdateOrder::StopFirst),
            ("start-first", UpdateOrder::StartFirst),
        ],
    )?;
    Ok(v1::UpdateConfig {
        parallelism: config.parallelism,
        delay: given(config.delay),
        failure_action: failure_action.into(),
        monitor: given(config.monitor),
        max_failure_ratio: config.max_failure_ratio,
        order: order.into(),
    })
}

fn endpoint_spec(spec: EndpointSpec) -> Result<v1::EndpointSpec, ApiError> {
    let mode = word(
        "resolution mode",
        &spec.mode,
        &[("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::Dnsrr)],
    )?;
    let ports: Result<_, _> = spec.ports.into_iter().map(port).collect();
    Ok(v1::EndpointSpec {
        mode: mode.into(),
        ports: ports?,
    })
}

fn port(port: Port) -> Result<v1::PortConfig, ApiError> {
    let protocol = word(
        "protocol",
        &port.protocol.to_ascii_lowercase(),
        &[
            ("tcp", PortProtocol::Tcp),
            ("udp", PortProtocol::Udp),
            ("sctp", PortProtocol::Sctp),
        ],
    )?;
    let publish_mode = word(
        "publish mode",
        &port.publish_mode,
        &[
            ("ingress", PublishMode::Ingress),
            ("host", PublishMode::Host),
        ],
    )?;
    Ok(v1::PortConfig {
        name: port.name,
        protocol: protocol.into(),
        target_port: port.target_port,
        published_port: port.published_port,
        publish_mode: publish_mode.into(),
        ..v1::PortConfig::default()
    })
}
