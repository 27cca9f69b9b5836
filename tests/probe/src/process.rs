//! Probes the process itself: credentials, capabilities, limits, environment.

use std::fs;

use crate::facts::Facts;

/// Fields of `/proc/self/status` that depend on the engine.
const STATUS: &[&str] = &[
    "Umask",
    "Uid",
    "Gid",
    "Groups",
    "NSpid",
    "NSpgid",
    "NSsid",
    "PPid",
    "SigBlk",
    "SigIgn",
    "CapInh",
    "CapPrm",
    "CapEff",
    "CapBnd",
    "CapAmb",
    "NoNewPrivs",
    "Seccomp",
    "Seccomp_filters",
    "THP_enabled",
    "Cpus_allowed_list",
    "Mems_allowed_list",
];

/// Records credentials, groups, capabilities, seccomp, signals and namespaces.
pub fn collect(facts: &mut Facts) {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    for line in status.lines() {
        let Some((name, value)) = line.split_once(':') else {
            continue;
        };
        if STATUS.contains(&name) {
            let value: Vec<&str> = value.split_whitespace().collect();
            facts.add(format!("process/{name}"), value.join(" "));
        }
    }
    for (name, file) in [
        ("oom_score_adj", "/proc/self/oom_score_adj"),
        ("personality", "/proc/self/personality"),
        ("setgroups", "/proc/self/setgroups"),
        ("uid_map", "/proc/self/uid_map"),
        ("apparmor", "/proc/self/attr/current"),
        ("coredump_filter", "/proc/self/coredump_filter"),
        ("timerslack", "/proc/self/timerslack_ns"),
    ] {
        let value = fs::read_to_string(file).map_or_else(
            |error| crate::facts::errno(error.raw_os_error().unwrap_or(0)),
            |text| text.split_whitespace().collect::<Vec<_>>().join(" "),
        );
        facts.add(format!("process/{name}"), value);
    }
    // SAFETY: calls without pointers.
    unsafe {
        facts.add("process/nice", libc::getpriority(libc::PRIO_PROCESS, 0));
        facts.add("process/scheduler", libc::sched_getscheduler(0));
        facts.add("process/securebits", libc::prctl(libc::PR_GET_SECUREBITS));
        facts.add("process/dumpable", libc::prctl(libc::PR_GET_DUMPABLE));
        facts.add("process/keepcaps", libc::prctl(libc::PR_GET_KEEPCAPS));
        let mut signal = 0;
        libc::prctl(libc::PR_GET_PDEATHSIG, &raw mut signal);
        facts.add("process/parent death signal", signal);
        facts.add(
            "process/io priority",
            libc::syscall(libc::SYS_ioprio_get, 1, 0),
        );
    }
    let here = std::env::current_dir();
    facts.add(
        "process/directory",
        here.map_or_else(|error| error.to_string(), |dir| dir.display().to_string()),
    );
    let mut names: Vec<_> = fs::read_dir("/proc/self/ns")
        .into_iter()
        .flatten()
        .flatten()
        .collect();
    names.sort_by_key(fs::DirEntry::file_name);
    for entry in names {
        let target = fs::read_link(entry.path()).unwrap_or_default();
        let number = target.display().to_string();
        let number = number
            .split(['[', ']'])
            .nth(1)
            .and_then(|n| n.parse::<u64>().ok());
        // The initial namespaces have fixed inode numbers in this range.
        let kind = match number {
            Some(number) if (0xEFFF_FFF0..0xF000_0000).contains(&number) => "of the host",
            Some(_) => "own",
            None => "not readable",
        };
        facts.add(format!("namespace/{}", entry.file_name().display()), kind);
    }
    let read = |file: &str| {
        fs::read_to_string(file)
            .unwrap_or_default()
            .trim()
            .to_owned()
    };
    facts.add("domain name", read("/proc/sys/kernel/domainname"));
    let open: Vec<String> = fs::read_dir("/proc/self/fd")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            Some((
                entry.file_name().into_string().ok()?,
                fs::read_link(entry.path()).ok()?,
            ))
        })
        // Skip the probe's output file and the directory that is being read.
        .filter(|(_, target)| !target.starts_with("/.probe") && !target.starts_with("/proc"))
        .map(|(number, _)| number)
        .collect();
    facts.add("process/open files", open.join(" "));
}

/// Records the soft and hard resource limits.
pub fn limits(facts: &mut Facts) {
    let text = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    for line in text.lines().skip(1) {
        let (name, values) = line.split_at(line.len().min(26));
        let values: Vec<&str> = values.split_whitespace().take(2).collect();
        facts.add(format!("limit/{}", name.trim()), values.join(" "));
    }
}

/// Records each environment variable.
pub fn environment(facts: &mut Facts) {
    let raw = fs::read("/proc/self/environ").unwrap_or_default();
    for entry in raw
        .split(|byte| *byte == 0)
        .filter(|entry| !entry.is_empty())
    {
        let text = String::from_utf8_lossy(entry);
        match text.split_once('=') {
            Some((name, value)) => facts.add(format!("env/{name}"), format!("{value:?}")),
            None => facts.add(format!("env/{text}"), "without ="),
        }
    }
}
