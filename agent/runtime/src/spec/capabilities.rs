//! Computes a container's capabilities from Docker's defaults and the user's additions and
//! removals.

use std::collections::BTreeSet;

use crate::RuntimeError;

/// Docker's default capabilities.
const DEFAULT: [&str; 14] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];

/// All known capabilities, indexed by number.
pub(super) const ALL: [&str; 41] = [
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

/// Returns Docker's default capabilities minus `drop` plus `add`. `held` is the bit mask of the
/// capabilities that the node can grant. Adding "ALL" grants everything in `held`, and defaults
/// that are not in `held` are omitted.
pub(crate) fn capabilities(
    add: &[String],
    drop: &[String],
    held: u64,
) -> Result<BTreeSet<&'static str>, RuntimeError> {
    let parse = |names: &[String]| -> Result<(bool, BTreeSet<&'static str>), RuntimeError> {
        let mut all = false;
        let mut set = BTreeSet::new();
        for name in names {
            let upper = name.to_ascii_uppercase();
            if upper == "ALL" || upper == "CAP_ALL" {
                all = true;
                continue;
            }
            let bare = upper.strip_prefix("CAP_").unwrap_or(&upper);
            let known = ALL.iter().find(|known| &known[4..] == bare);
            set.insert(*known.ok_or_else(|| {
                RuntimeError::InvalidConfig(format!("unknown capability {name:?}"))
            })?);
        }
        Ok((all, set))
    };
    let numbered = ALL.into_iter().enumerate();
    let held = numbered.filter(|(number, _)| held >> number & 1 == 1);
    let held: BTreeSet<&'static str> = held.map(|(_, name)| name).collect();
    let (add_all, add) = parse(add)?;
    let (drop_all, drop) = parse(drop)?;
    if let Some(name) = add.difference(&held).next() {
        return Err(RuntimeError::InvalidConfig(format!(
            "capability {name} cannot be granted on this node: swarmd does not have it"
        )));
    }
    let mut set: BTreeSet<&'static str> = match (add_all, drop_all) {
        (true, _) => held,
        (false, true) => BTreeSet::new(),
        (false, false) => {
            let mut default = BTreeSet::from(DEFAULT);
            default.retain(|name| held.contains(name));
            default
        }
    };
    set.retain(|name| !drop.contains(name));
    set.extend(add);
    Ok(set)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_are_dockers_unless_changed() {
        let with = |held: u64, add: &[&str], drop: &[&str]| {
            let own = |words: &[&str]| {
                words
                    .iter()
                    .map(|&word| word.to_owned())
                    .collect::<Vec<_>>()
            };
            capabilities(&own(add), &own(drop), held)
        };
        let caps = |add: &[&str], drop: &[&str]| with(u64::MAX, add, drop);
        assert_eq!(caps(&[], &[]).unwrap(), DEFAULT.into());
        assert_eq!(
            caps(&["net_admin"], &["ALL"]).unwrap(),
            ["CAP_NET_ADMIN"].into()
        );
        assert_eq!(caps(&["ALL"], &["cap_sys_admin"]).unwrap().len(), 40);
        assert!(!caps(&[], &["CHOWN"]).unwrap().contains("CAP_CHOWN"));
        assert!(
            caps(&["CAP_X"], &[])
                .unwrap_err()
                .to_string()
                .contains("CAP_X")
        );
        // A node that has neither CAP_SYS_RESOURCE (24) nor CAP_MKNOD (27).
        let some = !(1u64 << 24 | 1 << 27);
        assert_eq!(with(some, &["ALL"], &[]).unwrap().len(), 39);
        assert_eq!(with(some, &[], &[]).unwrap().len(), 13);
        let refused = with(some, &["mknod"], &[]).unwrap_err().to_string();
        assert!(refused.contains("CAP_MKNOD"), "{refused}");
    }
}
