//! Computes a container's capabilities from Docker's defaults and the user's additions and
//! removals.

use oci_spec::runtime::{Capabilities, Capability};

use crate::RuntimeError;

/// Docker's default capabilities.
const DEFAULT: [Capability; 14] = [
    Capability::AuditWrite,
    Capability::Chown,
    Capability::DacOverride,
    Capability::Fowner,
    Capability::Fsetid,
    Capability::Kill,
    Capability::Mknod,
    Capability::NetBindService,
    Capability::NetRaw,
    Capability::Setfcap,
    Capability::Setgid,
    Capability::Setpcap,
    Capability::Setuid,
    Capability::SysChroot,
];

/// All known capabilities, indexed by number.
pub(super) const ALL: [Capability; 41] = [
    Capability::Chown,
    Capability::DacOverride,
    Capability::DacReadSearch,
    Capability::Fowner,
    Capability::Fsetid,
    Capability::Kill,
    Capability::Setgid,
    Capability::Setuid,
    Capability::Setpcap,
    Capability::LinuxImmutable,
    Capability::NetBindService,
    Capability::NetBroadcast,
    Capability::NetAdmin,
    Capability::NetRaw,
    Capability::IpcLock,
    Capability::IpcOwner,
    Capability::SysModule,
    Capability::SysRawio,
    Capability::SysChroot,
    Capability::SysPtrace,
    Capability::SysPacct,
    Capability::SysAdmin,
    Capability::SysBoot,
    Capability::SysNice,
    Capability::SysResource,
    Capability::SysTime,
    Capability::SysTtyConfig,
    Capability::Mknod,
    Capability::Lease,
    Capability::AuditWrite,
    Capability::AuditControl,
    Capability::Setfcap,
    Capability::MacOverride,
    Capability::MacAdmin,
    Capability::Syslog,
    Capability::WakeAlarm,
    Capability::BlockSuspend,
    Capability::AuditRead,
    Capability::Perfmon,
    Capability::Bpf,
    Capability::CheckpointRestore,
];

/// Returns Docker's default capabilities minus `drop` plus `add`. `held` is the bit mask of the
/// capabilities that the node can grant. Adding "ALL" grants everything in `held`, and defaults
/// that are not in `held` are omitted.
pub(crate) fn capabilities(
    add: &[String],
    drop: &[String],
    held: u64,
) -> Result<Capabilities, RuntimeError> {
    let parse = |names: &[String]| -> Result<(bool, Capabilities), RuntimeError> {
        let mut all = false;
        let mut set = Capabilities::new();
        for name in names {
            let upper = name.to_ascii_uppercase();
            if upper == "ALL" || upper == "CAP_ALL" {
                all = true;
                continue;
            }
            let bare = upper.strip_prefix("CAP_").unwrap_or(&upper);
            set.insert(bare.parse().map_err(|_| {
                RuntimeError::InvalidConfig(format!("unknown capability {name:?}"))
            })?);
        }
        Ok((all, set))
    };
    let numbered = ALL.into_iter().enumerate();
    let held = numbered.filter(|(number, _)| held >> number & 1 == 1);
    let held: Capabilities = held.map(|(_, name)| name).collect();
    let (add_all, add) = parse(add)?;
    let (drop_all, drop) = parse(drop)?;
    if let Some(name) = ALL
        .iter()
        .find(|one| add.contains(one) && !held.contains(one))
    {
        return Err(RuntimeError::InvalidConfig(format!(
            "capability CAP_{name} cannot be granted on this node: swarmd does not have it"
        )));
    }
    let mut set: Capabilities = match (add_all, drop_all) {
        (true, _) => held,
        (false, true) => Capabilities::new(),
        (false, false) => {
            let mut default = Capabilities::from(DEFAULT);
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
            [Capability::NetAdmin].into()
        );
        assert_eq!(caps(&["ALL"], &["cap_sys_admin"]).unwrap().len(), 40);
        assert!(!caps(&[], &["CHOWN"]).unwrap().contains(&Capability::Chown));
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
