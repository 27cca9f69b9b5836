//! Interpretation of a container's host options, shared by the CLI, managers and agents.

use crate::v1::HostDevice;

/// The valid ulimit names.
pub const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

impl HostDevice {
    /// Whether the device is given by CDI name, such as "nvidia.com/gpu=all", rather than by path.
    #[must_use]
    pub fn has_name(&self) -> bool {
        is_cdi_name(&self.path_on_host)
    }
}

/// Whether `text` is a CDI device name, such as "nvidia.com/gpu=all", rather than a path.
#[must_use]
pub fn is_cdi_name(text: &str) -> bool {
    !text.starts_with('/') && text.contains('=')
}

/// Whether `text` has only the device permissions "r", "w" and "m". An empty string means all.
#[must_use]
pub fn is_device_access(text: &str) -> bool {
    text.chars().all(|letter| "rwm".contains(letter))
}

/// An entry of `HostOptions.security_options`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecurityOption<'a> {
    /// Whether processes are barred from gaining privileges, such as through setuid programs.
    NoNewPrivileges(bool),
    /// The default seccomp filter.
    SeccompBuiltin,
    /// No seccomp filter.
    SeccompUnconfined,
    /// A seccomp profile in Docker's JSON format.
    SeccompProfile(&'a str),
    /// No masked or read-only paths in `/proc` and `/sys`.
    SystemPathsUnconfined,
    /// Whether the container's cgroups are mounted read-write.
    WritableCgroups(bool),
    /// The name of an AppArmor profile.
    AppArmor(&'a str),
    /// An SELinux label option.
    Label(&'a str),
}

impl<'a> SecurityOption<'a> {
    /// Parses "NAME", "NAME=VALUE" or "NAME:VALUE".
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        Some(match text.split_once(['=', ':']).unwrap_or((text, "")) {
            ("no-new-privileges", value) => Self::NoNewPrivileges(switch(value)?),
            ("writable-cgroups", value) => Self::WritableCgroups(switch(value)?),
            ("disable", "") => Self::Label("disable"),
            (_, "") => return None,
            ("seccomp", "builtin") => Self::SeccompBuiltin,
            ("seccomp", "unconfined") => Self::SeccompUnconfined,
            ("seccomp", profile) => Self::SeccompProfile(profile),
            ("systempaths", "unconfined") => Self::SystemPathsUnconfined,
            ("apparmor", profile) => Self::AppArmor(profile),
            ("label", label) => Self::Label(label),
            _ => return None,
        })
    }
}

/// Parses the value of a boolean security option, in the spellings that Docker accepts. An option
/// without a value is enabled.
fn switch(value: &str) -> Option<bool> {
    match value {
        "" | "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// The kernel namespace that confines the effect of a sysctl.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SysctlNamespace {
    /// The network namespace.
    Network,
    /// The IPC namespace.
    Ipc,
}

impl SysctlNamespace {
    /// Returns the namespace of a sysctl, or `None` if setting it would affect the host.
    #[must_use]
    pub fn of(name: &str) -> Option<Self> {
        const IPC: [&str; 3] = ["fs.mqueue.", "kernel.msg", "kernel.shm"];
        if name.starts_with("net.") {
            return Some(Self::Network);
        }
        let is_ipc = name == "kernel.sem" || IPC.iter().any(|prefix| name.starts_with(prefix));
        is_ipc.then_some(Self::Ipc)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn security_options_take_either_separator() {
        use SecurityOption::{Label, NoNewPrivileges, SeccompProfile, WritableCgroups};
        for (text, option) in [
            ("no-new-privileges", Some(NoNewPrivileges(true))),
            ("no-new-privileges:false", Some(NoNewPrivileges(false))),
            ("seccomp={\"a\":1}", Some(SeccompProfile("{\"a\":1}"))),
            ("label:type:spc_t", Some(Label("type:spc_t"))),
            ("no-new-privileges=maybe", None),
            ("no-new-privileges=1", Some(NoNewPrivileges(true))),
            ("writable-cgroups", Some(WritableCgroups(true))),
            ("writable-cgroups=false", Some(WritableCgroups(false))),
            ("apparmor=", None),
            ("systempaths=confined", None),
        ] {
            assert_eq!(SecurityOption::parse(text), option, "{text}");
        }
    }

    #[test]
    fn only_network_and_ipc_sysctls_are_namespaced() {
        let of = SysctlNamespace::of;
        assert_eq!(of("net.core.somaxconn"), Some(SysctlNamespace::Network));
        assert_eq!(of("kernel.shmmax"), Some(SysctlNamespace::Ipc));
        assert_eq!(of("vm.max_map_count"), None);
    }
}
