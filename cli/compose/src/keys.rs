//! The keys of a Compose service, classified as supported, ignored or rejected as unsupported.

use super::fields::Fields;

/// Keys that follow the Compose specification, except as noted in `docs/reference/compose.md`.
pub const SUPPORTED: [&str; 75] = [
    "blkio_config",
    "build",
    "cap_add",
    "cap_drop",
    "cgroup",
    "cgroupns_mode",
    "command",
    "configs",
    "container_name",
    "cpu_period",
    "cpu_quota",
    "cpu_shares",
    "cpus",
    "cpuset",
    "depends_on",
    "deploy",
    "device_cgroup_rules",
    "devices",
    "dns",
    "dns_opt",
    "dns_search",
    "domainname",
    "entrypoint",
    "env_file",
    "environment",
    "extends",
    "extra_hosts",
    "gpus",
    "group_add",
    "healthcheck",
    "hostname",
    "image",
    "init",
    "ipc",
    "isolation",
    "label_file",
    "labels",
    "links",
    "logging",
    "mem_limit",
    "mem_reservation",
    "mem_swappiness",
    "memswap_limit",
    "network_mode",
    "networks",
    "oom_kill_disable",
    "oom_score_adj",
    "pid",
    "pids_limit",
    "platform",
    "ports",
    "pre_start",
    "privileged",
    "profiles",
    "pull_policy",
    "read_only",
    "restart",
    "runtime",
    "scale",
    "secrets",
    "security_opt",
    "shm_size",
    "stdin_open",
    "stop_grace_period",
    "stop_signal",
    "sysctls",
    "tmpfs",
    "tty",
    "ulimits",
    "use_api_socket",
    "user",
    "userns_mode",
    "uts",
    "volumes",
    "working_dir",
];

/// Keys that concern only Compose's own commands, and are ignored without a warning.
const CLIENT_ONLY: [&str; 2] = ["attach", "develop"];

/// Keys that are ignored with a warning, each with the reason.
const IGNORED: [(&str, &str); 5] = [
    ("credential_spec", "credential specs apply only to Windows"),
    ("expose", "all ports are reachable within a network"),
    (
        "external_links",
        "attach both services to the same external network, where DNS resolves their names",
    ),
    ("mac_address", "each task gets its own MAC address"),
    (
        "pull_refresh_after",
        "the image is resolved at each deployment",
    ),
];

/// Keys that are rejected with an error, each with a hint on what to use instead.
const UNSUPPORTED: [(&str, &str); 12] = [
    (
        "annotations",
        "containers cannot have annotations: use `labels`",
    ),
    (
        "cgroup_parent",
        "the limits of that cgroup would not apply: remove this key, and set them in `deploy.resources.limits`",
    ),
    ("cpu_count", "this key applies only to Windows: use `cpus`"),
    (
        "cpu_percent",
        "this key applies only to Windows: use `cpus`",
    ),
    (
        "cpu_rt_period",
        "containers cannot use real-time scheduling: remove this key",
    ),
    (
        "cpu_rt_runtime",
        "containers cannot use real-time scheduling: remove this key",
    ),
    (
        "models",
        "run the model as a separate service, and set its address in `environment`",
    ),
    (
        "post_start",
        "run the hook from `command`, or as a separate service with `depends_on`",
    ),
    ("pre_stop", "handle `stop_signal` in the program instead"),
    (
        "provider",
        "services run only as containers: give the service an `image`",
    ),
    ("storage_opt", "use a volume, or `tmpfs` with a size"),
    (
        "volumes_from",
        "list the same volumes under `volumes` in both services",
    ),
];

/// Returns all keys that a service may have.
pub fn service_keys() -> Vec<&'static str> {
    let others = IGNORED.iter().chain(&UNSUPPORTED).map(|(key, _)| *key);
    SUPPORTED
        .into_iter()
        .chain(CLIENT_ONLY)
        .chain([super::routes::KEY])
        .chain(others)
        .collect()
}

/// Reports each ignored or unsupported key, unless its value is empty or false.
pub fn report(fields: &Fields<'_>) {
    let given = |key| fields.get(key).filter(|field| !field.is_empty_or_false());
    for (key, reason) in IGNORED {
        if let Some(field) = given(key) {
            field.ignore(reason);
        }
    }
    for (key, instead) in UNSUPPORTED {
        if let Some(field) = given(key) {
            field.problem(format!("is not supported: {instead}"));
        }
    }
}
