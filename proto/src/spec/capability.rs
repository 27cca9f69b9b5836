//! Names of Linux capabilities.

/// The name that stands for every capability.
pub const ALL: &str = "ALL";

/// The known capabilities, indexed by number.
pub const NAMES: [&str; 41] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_DAC_READ_SEARCH",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETPCAP",
    "CAP_LINUX_IMMUTABLE",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_BROADCAST",
    "CAP_NET_ADMIN",
    "CAP_NET_RAW",
    "CAP_IPC_LOCK",
    "CAP_IPC_OWNER",
    "CAP_SYS_MODULE",
    "CAP_SYS_RAWIO",
    "CAP_SYS_CHROOT",
    "CAP_SYS_PTRACE",
    "CAP_SYS_PACCT",
    "CAP_SYS_ADMIN",
    "CAP_SYS_BOOT",
    "CAP_SYS_NICE",
    "CAP_SYS_RESOURCE",
    "CAP_SYS_TIME",
    "CAP_SYS_TTY_CONFIG",
    "CAP_MKNOD",
    "CAP_LEASE",
    "CAP_AUDIT_WRITE",
    "CAP_AUDIT_CONTROL",
    "CAP_SETFCAP",
    "CAP_MAC_OVERRIDE",
    "CAP_MAC_ADMIN",
    "CAP_SYSLOG",
    "CAP_WAKE_ALARM",
    "CAP_BLOCK_SUSPEND",
    "CAP_AUDIT_READ",
    "CAP_PERFMON",
    "CAP_BPF",
    "CAP_CHECKPOINT_RESTORE",
];

/// Returns the canonical name of a capability: [`ALL`] or one of [`NAMES`]. Ignores case, and
/// accepts names without the `CAP_` prefix.
#[must_use]
pub fn parse(text: &str) -> Option<&'static str> {
    let upper = text.to_ascii_uppercase();
    match upper.strip_prefix("CAP_").unwrap_or(&upper) {
        ALL => Some(ALL),
        bare => NAMES
            .into_iter()
            .find(|name| name.strip_prefix("CAP_") == Some(bare)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_and_prefix_are_optional() {
        for text in ["net_admin", "NET_ADMIN", "cap_net_admin"] {
            assert_eq!(parse(text), Some("CAP_NET_ADMIN"));
        }
        assert_eq!((parse("all"), parse("CAP_ALL")), (Some(ALL), Some(ALL)));
        for unknown in ["", "CAP_", "FLY", "CAP_CAP_CHOWN"] {
            assert_eq!(parse(unknown), None, "{unknown}");
        }
    }
}
