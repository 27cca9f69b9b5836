//! Interpretation of a container's host options, shared by the CLI, managers and agents.

use crate::v1::{HostDevice, TaskSpec};

/// The network mode, and the name of the network, that selects the host's network namespace.
pub const HOST_NETWORK: &str = "host";
/// The network mode, and the name of the network, that gives a container only loopback.
pub const NO_NETWORK: &str = "none";
/// The error for a port that is published on one address, together with host networking.
pub const HOST_PORT_ADDRESS: &str = "a port's address cannot be applied with host networking, where the program itself chooses its addresses: remove the port and make the program listen on that address, or do without host networking";
/// The name of the AppArmor profile that containers get by default.
pub const DEFAULT_APPARMOR_PROFILE: &str = "docker-default";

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

impl TaskSpec {
    /// Returns [`HOST_NETWORK`], [`NO_NETWORK`], or an empty string for the networks of the spec.
    #[must_use]
    pub fn network_mode(&self) -> &str {
        self.host.as_ref().map_or("", |host| &host.network_mode)
    }

    /// Whether the tasks have only a loopback interface.
    #[must_use]
    pub fn has_no_network(&self) -> bool {
        self.network_mode() == NO_NETWORK
    }

    /// Turns an attachment to [`HOST_NETWORK`] or [`NO_NETWORK`] into the network mode. One that
    /// contradicts the mode stays in the list, for the managers to reject.
    pub fn settle_network_mode(&mut self) {
        for mode in [HOST_NETWORK, NO_NETWORK] {
            let is_attached = self.networks.iter().any(|network| network.target == mode);
            if is_attached && ["", mode].contains(&self.network_mode()) {
                self.networks.retain(|network| network.target != mode);
                mode.clone_into(&mut self.host.get_or_insert_default().network_mode);
            }
        }
    }
}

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

    /// Whether the option names a profile or label, which may confine a container more than the
    /// defaults do. It must therefore never be dropped.
    #[must_use]
    pub fn may_confine(self) -> bool {
        match self {
            Self::SeccompProfile(_) => true,
            Self::AppArmor(profile) => !matches!(profile, "unconfined" | DEFAULT_APPARMOR_PROFILE),
            Self::Label(label) => !matches!(
                label,
                "disable" | "nested" | "type:spc_t" | "type:container_runtime_t"
            ),
            _ => false,
        }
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
