//! Converts a service's host options: devices, namespaces, kernel limits, security and logging.

use std::collections::BTreeMap;

use swarm_flag_values::{self as flag_values, Decoded};
use swarm_proto::host::{SecurityOption, is_device_access};
use swarm_proto::log_driver::{self, LogError};
use swarm_proto::v1::{CpuMemoryOptions, HostDevice, HostOptions, LogDriver, Ulimit};
use swarm_proto::validate::{host as validate, text};

use super::fields::{Field, Fields};

/// The keyword for a namespace of the host, and its value in the spec.
const HOST: (&str, &str) = ("host", "host");
const HOST_OR_PRIVATE: [(&str, &str); 2] = [HOST, ("private", "")];

pub fn host(service: &Fields<'_>) -> HostOptions {
    let oom_score = service.get("oom_score_adj");
    let oom_score = oom_score.and_then(|field| {
        let score = field.integer()?;
        field.check(validate::oom_score_adj(score));
        Some(score)
    });
    let size = service.non_empty("shm_size");
    let size = size.and_then(|field| field.size());
    let devices = service.items("devices");
    let domain = service.non_empty("domainname").and_then(|field| {
        field.or_ignore(|field| field.validated(|name| text::domain("domain name", name)))
    });
    let cgroup = service
        .keyword("cgroup", &HOST_OR_PRIVATE)
        .map(str::to_owned);
    let uts = service.keyword("uts", &[HOST]);
    check_isolation(service);
    let limits = limits(service);
    HostOptions {
        privileged: service.boolean("privileged"),
        devices: devices
            .iter()
            .filter_map(|field| field.or_ignore(device))
            .collect(),
        device_cgroup_rules: service.texts("device_cgroup_rules"),
        pid_mode: namespace(service, "pid", &[HOST]),
        ipc_mode: ipc(service),
        uts_mode: uts.unwrap_or_default().to_owned(),
        cgroupns_mode: cgroup
            .unwrap_or_else(|| namespace(service, "cgroupns_mode", &HOST_OR_PRIVATE)),
        shm_size: size.unwrap_or_default(),
        security_options: security(service),
        ulimits: ulimits(service),
        sysctls: sysctls(service),
        oom_score_adj: oom_score.unwrap_or_default(),
        limits: (limits != CpuMemoryOptions::default()).then_some(limits),
        open_stdin: service.boolean("stdin_open"),
        domainname: domain.unwrap_or_default(),
        ..HostOptions::default()
    }
}

/// Rejects the kinds of isolation that containers cannot have.
fn check_isolation(service: &Fields<'_>) {
    let other = |key, accepted: &[&str]| {
        let field = service.non_empty(key)?;
        (!accepted.contains(&field.text()?)).then_some(field)
    };
    if let Some(field) = other("userns_mode", &["host"]) {
        field.problem(
            "is not supported: containers have no user namespace; remove this key, and set `user` to run without root",
        );
    }
    if let Some(field) = other("isolation", &["default", "process"]) {
        field.problem(
            "is not supported: containers are isolated only as processes; remove this key",
        );
    }
}

/// Reads `ipc`. A mode that shares the namespace with other containers is ignored.
fn ipc(service: &Fields<'_>) -> String {
    let Some(field) = service.non_empty("ipc") else {
        return String::new();
    };
    let kind = field.node.text().and_then(|text| text.split(':').next());
    if matches!(kind, Some("shareable" | "service" | "container")) {
        field.ignore("a task cannot share its IPC namespace with another container");
        return String::new();
    }
    let mode = field.keyword(&[HOST, ("private", ""), ("none", "none")]);
    mode.unwrap_or_default().to_owned()
}

/// Reads a namespace mode. A value other than `words` is ignored, which leaves the namespace private.
fn namespace(service: &Fields<'_>, key: &str, words: &[(&str, &str)]) -> String {
    let mode = service.non_empty(key);
    let mode = mode.and_then(|field| field.or_ignore(|field| field.keyword(words)));
    mode.unwrap_or_default().to_owned()
}

fn limits(service: &Fields<'_>) -> CpuMemoryOptions {
    let integer = |key: &str| -> i64 {
        let value = service.get(key).and_then(|field| field.integer());
        value.unwrap_or_default()
    };
    let blkio = service.section(
        "blkio_config",
        &[
            "device_read_bps",
            "device_read_iops",
            "device_write_bps",
            "device_write_iops",
            "weight",
            "weight_device",
        ],
    );
    for (key, field) in blkio.given() {
        if key != "weight" && !field.is_empty_or_false() {
            field.problem("per-device limits are not supported, because devices differ between nodes: use `weight`");
        }
    }
    let weight = blkio.get("weight").and_then(|field| field.integer());
    let swap = service
        .get("memswap_limit")
        .and_then(|field| field.read("must be a size, e.g. 512M", flag_values::memory_swap));
    CpuMemoryOptions {
        cpu_shares: integer("cpu_shares"),
        cpu_period: microseconds(service, "cpu_period"),
        cpu_quota: microseconds(service, "cpu_quota"),
        cpuset_cpus: service.text("cpuset"),
        memory_swap: swap.unwrap_or_default(),
        blkio_weight: weight.unwrap_or_default(),
        oom_kill_disable: service.boolean("oom_kill_disable"),
        memory_swappiness: service
            .get("mem_swappiness")
            .and_then(|field| field.integer()),
        ..CpuMemoryOptions::default()
    }
}

/// Reads a number of microseconds ("50000") or a duration ("50ms").
fn microseconds(service: &Fields<'_>, key: &str) -> i64 {
    let read = |text: &str| match text.parse() {
        Ok(number) => Ok(number),
        Err(_) => flag_values::parse_duration(text)
            .and_then(|span| i64::try_from(span.as_micros()).map_err(|error| error.to_string())),
    };
    let value = service.get(key);
    let value =
        value.and_then(|field| field.read("must be a number of microseconds, e.g. 50000", read));
    value.unwrap_or_default()
}

/// Reads a device mapping, e.g. "/dev/ttyUSB0:/dev/serial:rw", or a CDI device name.
fn device(field: &Field<'_>) -> Option<HostDevice> {
    let device = if field.is_map() {
        let fields = field.map(&["permissions", "source", "target"]);
        let given = |key| Some(fields.text(key)).filter(|text| !text.is_empty());
        let source = fields.text("source");
        Some(HostDevice {
            path_in_container: given("target").unwrap_or_else(|| source.clone()),
            path_on_host: source,
            access: given("permissions").unwrap_or_else(|| "rwm".to_owned()),
        })
    } else {
        flag_values::device(field.text()?).ok()
    };
    let device = device.filter(|device| {
        let paths = [&device.path_on_host, &device.path_in_container];
        let has_paths = paths.iter().all(|path| path.starts_with('/'));
        (has_paths || device.has_name()) && is_device_access(&device.access)
    });
    if device.is_none() {
        field.invalid("must be the path of a device, e.g. /dev/ttyUSB0:/dev/ttyUSB0:rw");
    }
    device
}

fn sysctls(service: &Fields<'_>) -> BTreeMap<String, String> {
    let pairs = service.get("sysctls").map(|field| field.pairs());
    let mut sysctls = BTreeMap::new();
    for pair in pairs.unwrap_or_default() {
        let (name, value) = (pair.name.trim(), pair.value.unwrap_or_default());
        pair.field.check(validate::sysctl(name, &value));
        sysctls.insert(name.to_owned(), value);
    }
    sysctls
}

fn security(service: &Fields<'_>) -> Vec<String> {
    let fields = service.items("security_opt");
    let given = fields.iter().filter(|field| field.node.text() != Some(""));
    given.filter_map(security_option).collect()
}

fn security_option(field: &Field<'_>) -> Option<String> {
    let text = field.text()?;
    let option = match SecurityOption::parse(text) {
        Some(SecurityOption::SeccompProfile(profile)) => seccomp(field, profile)?,
        Some(label @ SecurityOption::Label(_)) if label.may_confine() => {
            field.problem(
                "cannot be applied, because containers get no SELinux labels: remove it to run without the label",
            );
            return None;
        }
        Some(_) => text.to_owned(),
        None => {
            field.invalid(
                "must be a supported security option, e.g. no-new-privileges:true or seccomp=profile.json",
            );
            return None;
        }
    };
    field.check(validate::security_option_text(&option));
    Some(option)
}

/// Returns the path in the security option "seccomp=FILE".
pub fn seccomp_file(option: &str) -> Option<&str> {
    match SecurityOption::parse(option)? {
        SecurityOption::SeccompProfile(path) if !path.trim_start().starts_with('{') => Some(path),
        _ => None,
    }
}

/// Returns the option for a seccomp profile, which `field` gives as a path or as JSON.
fn seccomp(field: &Field<'_>, profile: &str) -> Option<String> {
    let json = match seccomp_file(field.text()?) {
        Some(path) => Decoded::new(&field.read_file(path)?).text,
        None => profile.to_owned(),
    };
    let option = flag_values::seccomp_option(&json);
    let report =
        |error| field.problem(format!("the seccomp profile is not a JSON object: {error}"));
    field
        .context
        .counted(field.node.location, option.map_err(report).ok()?)
}

fn ulimits(service: &Fields<'_>) -> Vec<Ulimit> {
    let limits = service.get("ulimits").map(|field| field.entries());
    let limit = |(name, field): (&str, Field<'_>)| {
        let (soft, hard) = if field.is_map() {
            let fields = field.map(&["hard", "soft"]);
            let get = |key: &str| fields.get(key).and_then(|field| field.integer::<i64>());
            let (soft, hard) = (get("soft"), get("hard"));
            (soft.or(hard)?, hard.or(soft)?)
        } else {
            let both = field.integer::<i64>()?;
            (both, both)
        };
        let limit = Ulimit {
            name: name.to_owned(),
            soft,
            hard,
        };
        field.check(validate::ulimit(&limit));
        Some(limit)
    };
    limits
        .unwrap_or_default()
        .into_iter()
        .filter_map(limit)
        .collect()
}

pub fn log_driver(service: &Fields<'_>) -> Option<LogDriver> {
    let logging = service
        .get("logging")
        .filter(|field| !field.is_empty_or_false())?;
    let fields = logging.map(&["driver", "options"]);
    let name = fields.non_empty("driver").and_then(|field| {
        let given = field.text()?;
        let known = log_driver::DRIVERS.into_iter().find(|it| *it == given);
        if known.is_none() {
            field.problem(LogError::Driver(given.to_owned()).to_string());
        }
        known
    });
    let mut driver = LogDriver {
        name: name.unwrap_or(log_driver::DRIVERS[0]).to_owned(),
        options: BTreeMap::new(),
    };
    let options = fields.get("options");
    let pairs = options.as_ref().map(Field::entries).unwrap_or_default();
    for (name, field) in &pairs {
        if driver.name == "none" {
            field.ignore("the driver none keeps no logs");
        } else if *name == "syslog-tls-skip-verify" {
            field.ignore("the server's certificate is always verified: set syslog-tls-ca-cert");
        } else if driver.has_effect(name) {
            let value = field.node.text().unwrap_or_default();
            driver.options.insert((*name).to_owned(), value.to_owned());
        } else {
            field.warn("has no effect: each log line already identifies its task");
        }
    }
    // The options of an unknown driver are not checked: the driver has been reported.
    if name.is_none() && fields.non_empty("driver").is_some() {
        return None;
    }
    let mut given = driver.clone();
    while let Err(error) = given.destination() {
        let (LogError::Option { option, .. } | LogError::Value { option, .. }) = &error else {
            break;
        };
        let Some((_, field)) = pairs.iter().find(|(name, _)| name == option) else {
            // The error is about a missing option, so report it at the `options` map itself.
            options
                .iter()
                .for_each(|options| options.problem(error.to_string()));
            break;
        };
        match &error {
            LogError::Value { must, .. } => field.invalid(&format!("must be {must}")),
            _ => field.problem(error.to_string()),
        }
        given.options.remove(option);
    }
    Some(driver)
}
