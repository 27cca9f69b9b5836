//! Converts a service's host options: devices, namespaces, kernel limits, security and logging.

use std::collections::BTreeMap;

use swarm_proto::log_driver::{self, LogError};
use swarm_proto::v1::{CpuMemoryOptions, HostDevice, HostOptions, LogDriver, Ulimit};

use super::fields::{Field, Fields};
use crate::output::human;

pub fn host(service: &Fields<'_>) -> HostOptions {
    let oom_score = service.get("oom_score_adj");
    let oom_score = oom_score.and_then(|field| field.integer());
    let size = service.get("shm_size").and_then(|field| field.size());
    let limits = limits(service);
    HostOptions {
        privileged: service.boolean("privileged"),
        devices: service.items("devices").iter().filter_map(device).collect(),
        device_cgroup_rules: service.texts("device_cgroup_rules"),
        pid_mode: namespace(service, "pid", &[("host", "host")]),
        ipc_mode: namespace(service, "ipc", &[("host", "host"), ("private", "")]),
        uts_mode: namespace(service, "uts", &[("host", "host")]),
        cgroupns_mode: namespace(service, "cgroup", &[("host", "host"), ("private", "")]),
        shm_size: size.unwrap_or_default(),
        security_options: security(service),
        ulimits: ulimits(service),
        sysctls: service.labels("sysctls"),
        oom_score_adj: oom_score.unwrap_or_default(),
        limits: (limits != CpuMemoryOptions::default()).then_some(limits),
        open_stdin: service.boolean("stdin_open"),
        domainname: service.text("domainname"),
        ..HostOptions::default()
    }
}

fn namespace(service: &Fields<'_>, key: &str, words: &[(&str, &str)]) -> String {
    let mode = service.get(key).and_then(|field| field.keyword(words));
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
            field.problem("is not supported: nodes have different devices, use `weight`");
        }
    }
    let weight = blkio.get("weight").and_then(|field| field.integer());
    let swap = service
        .get("memswap_limit")
        .and_then(|field| match field.node.text() {
            Some("-1") => Some(-1),
            _ => field.size(),
        });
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
        Err(_) => human::parse_duration(text)
            .and_then(|span| i64::try_from(span.as_micros()).map_err(|error| error.to_string())),
    };
    let value = service.get(key);
    let value =
        value.and_then(|field| field.read("must be a number of microseconds, e.g. 50000", read));
    value.unwrap_or_default()
}

/// Reads a device mapping, e.g. "/dev/ttyUSB0:/dev/serial:rw".
fn device(field: &Field<'_>) -> Option<HostDevice> {
    let (source, target, access) = match field.is_map() {
        true => {
            let fields = field.map(&["permissions", "source", "target"]);
            (
                fields.text("source"),
                fields.text("target"),
                fields.text("permissions"),
            )
        }
        false => {
            let parts: Vec<&str> = field.text()?.split(':').collect();
            let (source, target, access) = match parts[..] {
                [source] => (source, "", ""),
                [source, next] if next.starts_with('/') => (source, next, ""),
                [source, access] => (source, "", access),
                [source, target, access] => (source, target, access),
                _ => ("", "", ""),
            };
            (source.to_owned(), target.to_owned(), access.to_owned())
        }
    };
    let or = |text: String, other: &str| {
        if text.is_empty() {
            other.to_owned()
        } else {
            text
        }
    };
    let access = or(access, "rwm");
    if !source.starts_with('/') || !access.chars().all(|letter| "rwm".contains(letter)) {
        field.invalid("must be the path of a device, e.g. /dev/ttyUSB0:/dev/ttyUSB0:rw");
        return None;
    }
    Some(HostDevice {
        path_in_container: or(target, &source),
        path_on_host: source,
        access,
    })
}

fn security(service: &Fields<'_>) -> Vec<String> {
    let fields = service.items("security_opt");
    let option = |field: Field<'_>| {
        let text = field.text()?;
        let is_known = match text.split_once([':', '=']).unwrap_or((text, "")) {
            ("no-new-privileges", value) => matches!(value, "" | "true" | "false"),
            ("seccomp", value) => matches!(value, "unconfined" | "builtin"),
            ("systempaths", value) => value == "unconfined",
            ("apparmor" | "label", value) => !value.is_empty(),
            _ => false,
        };
        if !is_known {
            field.invalid(
                "must be a supported security option, e.g. no-new-privileges:true or seccomp=unconfined",
            );
        }
        Some(text.to_owned())
    };
    fields.into_iter().filter_map(option).collect()
}

fn ulimits(service: &Fields<'_>) -> Vec<Ulimit> {
    let limits = service.get("ulimits").map(|field| field.entries());
    let limit = |(name, field): (&str, Field<'_>)| {
        let (soft, hard) = match field.is_map() {
            true => {
                let fields = field.map(&["hard", "soft"]);
                let get = |key: &str| fields.get(key).and_then(|field| field.integer::<i64>());
                let (soft, hard) = (get("soft"), get("hard"));
                (soft.or(hard)?, hard.or(soft)?)
            }
            false => {
                let both = field.integer::<i64>()?;
                (both, both)
            }
        };
        // -1 means no limit.
        if hard != -1 && (soft == -1 || soft > hard) {
            field.problem(format!(
                "the soft limit must not exceed the hard limit (given: {soft} and {hard})"
            ));
        }
        Some(Ulimit {
            name: name.to_owned(),
            soft,
            hard,
        })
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
    let name = fields.get("driver").map(|field| {
        let words = log_driver::DRIVERS.map(|word| (word, word));
        field.keyword(&words).unwrap_or_default()
    });
    let mut driver = LogDriver {
        name: name.unwrap_or(log_driver::DRIVERS[0]).to_owned(),
        options: BTreeMap::new(),
    };
    let options = fields.get("options");
    let pairs = options.as_ref().map(Field::entries).unwrap_or_default();
    for (name, field) in &pairs {
        if driver.has_effect(name) {
            let value = field.node.text().unwrap_or_default();
            driver.options.insert((*name).to_owned(), value.to_owned());
        } else {
            field.warn("has no effect: each log line already identifies its task");
        }
    }
    let mut given = driver.clone();
    while let Err(error) = given.destination() {
        let (LogError::Option { option, .. } | LogError::Value { option, .. }) = &error else {
            break;
        };
        let Some((_, field)) = pairs.iter().find(|(name, _)| name == option) else {
            // The error names an option that the file omits but that another option requires.
            (options.iter()).for_each(|options| options.problem(error.to_string()));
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
