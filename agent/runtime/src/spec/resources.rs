//! Converts resource limits and device rules to the `linux.resources` of an OCI spec. Does no I/O.

use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, LinuxPids, LinuxResources};
use swarm_proto::host::is_device_access;
use swarm_proto::v1::{CpuMemoryOptions, ResourceRequirements, Resources};

use crate::RuntimeError;

const CPU_PERIOD_MICROS: u64 = 100_000;

/// Converts the memory, CPU and PID limits.
pub(crate) fn limits(wanted: &ResourceRequirements) -> Result<LinuxResources, RuntimeError> {
    let limits = wanted.limits.unwrap_or_default();
    let mut resources = LinuxResources::default();
    if limits.memory_bytes < 0 || limits.nano_cpus < 0 || wanted.pids_limit < 0 {
        return Err(RuntimeError::InvalidConfig(
            "memory, CPU and PID limits must not be negative".into(),
        ));
    }
    if limits.memory_bytes > 0 {
        // Enforce Docker's minimum, because a process cannot start with less memory.
        if limits.memory_bytes < 6 << 20 {
            return Err(RuntimeError::InvalidConfig(
                "Minimum memory limit allowed is 6MB".into(),
            ));
        }
        let memory = resources.memory_mut().get_or_insert_default();
        memory.set_limit(Some(limits.memory_bytes));
    }
    if limits.nano_cpus > 0 {
        let quota = i128::from(limits.nano_cpus) * i128::from(CPU_PERIOD_MICROS) / 1_000_000_000;
        // The kernel's minimum quota is one millisecond per period.
        let quota = i64::try_from(quota).unwrap_or(i64::MAX).max(1000);
        let cpu = resources.cpu_mut().get_or_insert_default();
        cpu.set_quota(Some(quota))
            .set_period(Some(CPU_PERIOD_MICROS));
    }
    if wanted.pids_limit > 0 {
        let mut pids = LinuxPids::default();
        pids.set_limit(wanted.pids_limit);
        resources.set_pids(Some(pids));
    }
    Ok(resources)
}

/// Returns the memory that the kernel protects from reclaim, in bytes; 0 for none. That is the soft
/// limit in `options` or else the service's reservation, which is cut to the memory limit.
#[must_use]
pub fn memory_reservation(wanted: &ResourceRequirements, options: &CpuMemoryOptions) -> i64 {
    if options.memory_reservation > 0 {
        return options.memory_reservation;
    }
    let reserved = wanted.reservations.unwrap_or_default().memory_bytes.max(0);
    match wanted.limits.unwrap_or_default().memory_bytes {
        limit @ 1.. => reserved.min(limit),
        _ => reserved,
    }
}

/// Adds the advanced CPU, memory and block I/O limits, which the caller has validated. Zero and
/// empty values are left unset.
pub(crate) fn add_advanced(resources: &mut LinuxResources, limits: &CpuMemoryOptions) {
    let cpu = resources.cpu_mut();
    if let Ok(shares @ 1..) = u64::try_from(limits.cpu_shares) {
        cpu.get_or_insert_default().set_shares(Some(shares));
    }
    if let Ok(period @ 1..) = u64::try_from(limits.cpu_period) {
        cpu.get_or_insert_default().set_period(Some(period));
    }
    if limits.cpu_quota > 0 {
        cpu.get_or_insert_default()
            .set_quota(Some(limits.cpu_quota));
    }
    if !limits.cpuset_cpus.is_empty() {
        cpu.get_or_insert_default()
            .set_cpus(Some(limits.cpuset_cpus.clone()));
    }
    if !limits.cpuset_mems.is_empty() {
        cpu.get_or_insert_default()
            .set_mems(Some(limits.cpuset_mems.clone()));
    }
    let memory = resources.memory_mut();
    if limits.memory_reservation > 0 {
        memory
            .get_or_insert_default()
            .set_reservation(Some(limits.memory_reservation));
    }
    if limits.oom_kill_disable {
        memory
            .get_or_insert_default()
            .set_disable_oom_killer(Some(true));
    }
    if let Ok(weight @ 1..) = u16::try_from(limits.blkio_weight) {
        resources
            .block_io_mut()
            .get_or_insert_default()
            .set_weight(Some(weight));
    }
}

/// Returns the swap that a container may use in addition to its memory, in bytes; `None` means
/// unlimited. By default, a container may use as much swap as its memory limit.
pub(crate) fn swap(
    limits: Option<&CpuMemoryOptions>,
    basic: Option<&Resources>,
) -> Result<Option<i64>, RuntimeError> {
    let memory = basic.map_or(0, |basic| basic.memory_bytes);
    match limits.map_or(0, |limits| limits.memory_swap) {
        _ if memory == 0 && limits.is_some_and(|limits| limits.memory_swap > 0) => {
            Err(RuntimeError::InvalidConfig(
                "You should always set the Memory limit when using Memoryswap limit, see usage"
                    .into(),
            ))
        }
        0 => Ok((memory > 0).then_some(memory)),
        both if both < 0 => Ok(None),
        both if both < memory => Err(RuntimeError::InvalidConfig(
            "Minimum memoryswap limit should be larger than memory limit, see usage".into(),
        )),
        both => Ok(Some(both - memory)),
    }
}

/// Returns a rule that allows `access`, a subset of "rwm", to matching devices. `None` matches any
/// type or number.
pub(crate) fn allow_device(
    kind: Option<LinuxDeviceType>,
    major: Option<i64>,
    minor: Option<i64>,
    access: &str,
) -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::default();
    rule.set_allow(true)
        .set_typ(kind)
        .set_major(major)
        .set_minor(minor)
        .set_access(Some(access.to_owned()));
    rule
}

/// Returns the default device rules. Containers may use the harmless standard devices, and may
/// create but not open other device nodes.
pub(crate) fn default_device_rules() -> Vec<LinuxDeviceCgroup> {
    use LinuxDeviceType::{B, C};
    /// The (major, minor) numbers of the standard devices in /dev: null, zero, full, random,
    /// urandom, tty, console and ptmx.
    const STANDARD: [(i64, i64); 8] = [
        (1, 3),
        (1, 5),
        (1, 7),
        (1, 8),
        (1, 9),
        (5, 0),
        (5, 1),
        (5, 2),
    ];
    const PTY_MAJOR: i64 = 136;
    let mut deny_all = allow_device(None, None, None, "rwm");
    deny_all.set_allow(false);
    let mut rules = vec![deny_all];
    rules.extend([C, B].map(|kind| allow_device(Some(kind), None, None, "m")));
    rules.extend(
        STANDARD.map(|(major, minor)| allow_device(Some(C), Some(major), Some(minor), "rwm")),
    );
    rules.push(allow_device(Some(C), Some(PTY_MAJOR), None, "rwm"));
    rules
}

/// Parses a device cgroup rule, such as "c 1:3 rwm" or "a *:* rwm".
pub(crate) fn parse_device_rule(rule: &str) -> Option<LinuxDeviceCgroup> {
    let mut words = rule.split(' ');
    let (kind, numbers, access) = (words.next()?, words.next()?, words.next()?);
    let (major, minor) = numbers.split_once(':')?;
    let good = matches!(kind, "a" | "b" | "c")
        && (1..=3).contains(&access.len())
        && is_device_access(access);
    if words.next().is_some() || !good {
        return None;
    }
    let number = |text: &str| match text {
        "*" => Some(None),
        text => text.parse::<u32>().ok().map(|number| Some(number.into())),
    };
    Some(allow_device(
        Some(kind.parse().ok()?),
        number(major)?,
        number(minor)?,
        access,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_is_cut_to_the_limit_and_yields_to_a_soft_limit() {
        let memory = |memory_bytes| {
            Some(Resources {
                memory_bytes,
                nano_cpus: 0,
            })
        };
        let protected = |reserved, limit, soft_limit| {
            let wanted = ResourceRequirements {
                reservations: memory(reserved),
                limits: memory(limit),
                pids_limit: 0,
            };
            let options = CpuMemoryOptions {
                memory_reservation: soft_limit,
                ..CpuMemoryOptions::default()
            };
            memory_reservation(&wanted, &options)
        };
        assert_eq!(protected(0, 64, 0), 0);
        assert_eq!(protected(96, 0, 0), 96);
        assert_eq!(protected(96, 128, 0), 96);
        assert_eq!(protected(96, 64, 0), 64);
        assert_eq!(protected(96, 64, 32), 32);
    }
}
