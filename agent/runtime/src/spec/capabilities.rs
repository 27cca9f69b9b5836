//! Computes a container's capabilities from Docker's defaults and the user's additions and
//! removals.

use oci_spec::runtime::{Capabilities, Capability};
use swarm_proto::capability;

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

/// Converts one of [`capability::NAMES`] to its OCI value.
fn to_oci(name: &str) -> Option<Capability> {
    name.strip_prefix("CAP_")?.parse().ok()
}

/// Returns Docker's default capabilities, without those in `drop` and with those in `add`. The
/// result is limited to the capabilities that swarmd itself has (the bit mask `held`): adding "ALL"
/// grants exactly those, and defaults that swarmd lacks are omitted.
pub(crate) fn capabilities(
    add: &[String],
    drop: &[String],
    held: u64,
) -> Result<Capabilities, RuntimeError> {
    let parse = |names: &[String]| -> Result<(bool, Capabilities), RuntimeError> {
        let mut all = false;
        let mut set = Capabilities::new();
        for name in names {
            let unknown = || RuntimeError::InvalidConfig(format!("unknown capability {name:?}"));
            match capability::parse(name).ok_or_else(unknown)? {
                capability::ALL => all = true,
                known => _ = set.insert(to_oci(known).ok_or_else(unknown)?),
            }
        }
        Ok((all, set))
    };
    let numbered = capability::NAMES.into_iter().enumerate();
    let held = numbered.filter(|(number, _)| held >> number & 1 == 1);
    let held: Capabilities = held.filter_map(|(_, name)| to_oci(name)).collect();
    let (add_all, add) = parse(add)?;
    let (drop_all, drop) = parse(drop)?;
    let mut known = capability::NAMES.into_iter().filter_map(to_oci);
    if let Some(name) = known.find(|one| add.contains(one) && !held.contains(one)) {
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
    fn every_known_capability_has_an_oci_value() {
        for name in capability::NAMES {
            assert_eq!(serde_json::to_value(to_oci(name)).unwrap(), name);
        }
    }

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
