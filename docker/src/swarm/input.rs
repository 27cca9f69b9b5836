//! Request bodies of Docker's service endpoints. Keys are case-insensitive, so keys with irregular
//! capitalisation (NanoCPUs, TTY) also match.
//!
//! Fields of type [`Value`] belong to unsupported features, and are rejected unless empty.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

macro_rules! inputs {
    ($($(#[$doc:meta])* $name:ident { $($field:ident: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Default, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        #[allow(missing_docs)] // Docker's API describes them
        pub struct $name { $(pub $field: $kind,)* }
    )*};
}

inputs! {
    /// A service's spec.
    ServiceSpec {
        name: String,
        labels: BTreeMap<String, String>,
        task_template: TaskSpec,
        mode: Mode,
        update_config: Option<UpdateConfig>,
        rollback_config: Option<UpdateConfig>,
        networks: Vec<Attachment>,
        endpoint_spec: Option<EndpointSpec>,
    }
    /// The template of a service's tasks.
    TaskSpec {
        container_spec: Option<ContainerSpec>,
        plugin_spec: Value,
        network_attachment_spec: Value,
        resources: Option<Requirements>,
        restart_policy: Option<RestartPolicy>,
        placement: Option<Placement>,
        networks: Vec<Attachment>,
        log_driver: Option<Driver>,
        force_update: u64,
        runtime: String,
    }
    /// A task's container settings.
    ContainerSpec {
        image: String,
        labels: BTreeMap<String, String>,
        command: Vec<String>,
        args: Vec<String>,
        hostname: String,
        env: Vec<String>,
        dir: String,
        user: String,
        groups: Vec<String>,
        privileges: Option<Privileges>,
        init: Option<bool>,
        stop_signal: String,
        tty: bool,
        open_stdin: Value,
        read_only: bool,
        mounts: Vec<Mount>,
        stop_grace_period: Option<i64>,
        healthcheck: Option<Healthcheck>,
        hosts: Vec<String>,
        dns_config: Option<DnsConfig>,
        secrets: Vec<FileReference>,
        configs: Vec<FileReference>,
        isolation: String,
        sysctls: BTreeMap<String, String>,
        capability_add: Vec<String>,
        capability_drop: Vec<String>,
        ulimits: Vec<Ulimit>,
        oom_score_adj: i32,
    }
    /// A container's security settings.
    Privileges {
        credential_spec: Value,
        se_linux_context: Value,
        seccomp: Option<Profile>,
        app_armor: Option<Profile>,
        no_new_privileges: bool,
    }
    /// A seccomp or AppArmor profile.
    Profile {
        mode: String,
        profile: Value,
    }
    /// A process resource limit.
    Ulimit {
        name: String,
        soft: i64,
        hard: i64,
    }
    /// A reference to a secret or a config.
    FileReference {
        file: FileTarget,
        runtime: Value,
        secret_id: String,
        secret_name: String,
        config_id: String,
        config_name: String,
    }
    /// The path, owner and mode of a secret or config in the container.
    FileTarget {
        name: String,
        uid: String,
        gid: String,
        mode: Option<u32>,
    }
    /// A container's DNS settings.
    DnsConfig {
        nameservers: Vec<String>,
        search: Vec<String>,
        options: Vec<String>,
    }
    /// A mount.
    Mount {
        r#type: String,
        source: String,
        target: String,
        read_only: bool,
        consistency: String,
        bind_options: Option<BindOptions>,
        volume_options: Option<VolumeOptions>,
        image_options: Value,
        tmpfs_options: Option<TmpfsOptions>,
        cluster_options: Value,
    }
    /// Options of a bind mount.
    BindOptions {
        propagation: String,
        non_recursive: bool,
        create_mountpoint: bool,
        read_only_non_recursive: bool,
        read_only_force_recursive: bool,
    }
    /// Options of a volume mount.
    VolumeOptions {
        no_copy: bool,
        labels: BTreeMap<String, String>,
        subpath: String,
        driver_config: Option<Driver>,
    }
    /// Options of a tmpfs mount.
    TmpfsOptions {
        size_bytes: i64,
        mode: u32,
        options: Value,
    }
    /// A health check. Durations are in nanoseconds.
    Healthcheck {
        test: Vec<String>,
        interval: i64,
        timeout: i64,
        start_period: i64,
        start_interval: i64,
        retries: i64,
    }
    /// Limits and reservations.
    Requirements {
        limits: Option<Resources>,
        reservations: Option<Resources>,
        swap_bytes: Option<i64>,
        memory_swappiness: Option<i64>,
    }
    /// An amount of resources.
    Resources {
        nano_cpus: i64,
        memory_bytes: i64,
        pids: i64,
        generic_resources: Vec<GenericResource>,
    }
    /// A user-defined node resource that tasks reserve exclusively.
    GenericResource {
        named_resource_spec: Option<NamedResource>,
        discrete_resource_spec: Option<DiscreteResource>,
    }
    /// A generic resource identified by name.
    NamedResource {
        kind: String,
        value: String,
    }
    /// A number of units of a generic resource.
    DiscreteResource {
        kind: String,
        value: i64,
    }
    /// A task's restart policy.
    RestartPolicy {
        condition: String,
        delay: Option<i64>,
        max_attempts: u64,
        window: Option<i64>,
    }
    /// Placement constraints and preferences.
    Placement {
        constraints: Vec<String>,
        preferences: Vec<Preference>,
        max_replicas: u64,
        platforms: Vec<Platform>,
    }
    /// A placement preference.
    Preference {
        spread: Option<Spread>,
    }
    /// A preference to spread tasks over the values of a label.
    Spread {
        spread_descriptor: String,
    }
    /// An image's architecture and operating system.
    Platform {
        architecture: String,
        os: String,
    }
    /// A network attachment of a service's tasks.
    Attachment {
        target: String,
        aliases: Vec<String>,
        driver_opts: BTreeMap<String, String>,
    }
    /// A driver and its options.
    Driver {
        name: String,
        options: BTreeMap<String, String>,
    }
    /// The service mode. At most one field is set.
    Mode {
        replicated: Option<Replicated>,
        global: Option<Nothing>,
        replicated_job: Option<ReplicatedJob>,
        global_job: Option<Nothing>,
    }
    /// Settings of a replicated job.
    ReplicatedJob {
        max_concurrent: Option<u64>,
        total_completions: Option<u64>,
    }
    /// Settings of a replicated service.
    Replicated {
        replicas: Option<u64>,
    }
    /// A mode without settings.
    Nothing {}
    /// Settings of a rolling update or rollback.
    UpdateConfig {
        parallelism: u64,
        delay: i64,
        failure_action: String,
        monitor: i64,
        max_failure_ratio: f32,
        order: String,
    }
    /// A service's endpoint mode and published ports.
    EndpointSpec {
        mode: String,
        ports: Vec<Port>,
    }
    /// A published port.
    Port {
        name: String,
        protocol: String,
        target_port: u32,
        published_port: u32,
        publish_mode: String,
    }
}
