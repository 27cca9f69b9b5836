//! The BPF instructions that run before libseccomp's filter, for syscalls that it cannot handle.
//!
//! - A syscall that is newer than every syscall in the profile gets `ENOSYS` instead of the default
//!   action, as in runc. C libraries fall back to an older syscall on `ENOSYS`, but not on `EPERM`.
//! - A syscall in the profile whose name the host's libseccomp does not know gets the profile's
//!   action.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use libseccomp::{ScmpArch, ScmpSyscall};
use oci_spec::runtime::{LinuxSeccomp, LinuxSeccompAction as Action};

/// The syscalls that some libseccomp 2.5 releases lack, in order from [`FIRST_RECENT`]. They have
/// the same numbers on all architectures in [`ABIS`].
const RECENT: [&str; 31] = [
    "process_madvise",
    "epoll_pwait2",
    "mount_setattr",
    "quotactl_fd",
    "landlock_create_ruleset",
    "landlock_add_rule",
    "landlock_restrict_self",
    "memfd_secret",
    "process_mrelease",
    "futex_waitv",
    "set_mempolicy_home_node",
    "cachestat",
    "fchmodat2",
    "map_shadow_stack",
    "futex_wake",
    "futex_wait",
    "futex_requeue",
    "statmount",
    "listmount",
    "lsm_get_self_attr",
    "lsm_set_self_attr",
    "lsm_list_modules",
    "mseal",
    "setxattrat",
    "getxattrat",
    "listxattrat",
    "removexattrat",
    "open_tree_attr",
    "file_getattr",
    "file_setattr",
    "listns",
];
const FIRST_RECENT: u32 = 440;

/// The recent syscalls that exist on only one architecture.
const RECENT_SPECIFIC: [(ScmpArch, &str, u32); 3] = [
    (ScmpArch::X8664, "uretprobe", 335),
    (ScmpArch::X8664, "uprobe", 336),
    (ScmpArch::Riscv64, "riscv_hwprobe", 258),
];

/// The bit that distinguishes x32 syscalls from those of x86-64.
const X32: u32 = 0x4000_0000;
const UNKNOWN: u32 = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned();

/// The syscall numbering of one architecture.
struct Abi {
    arch: ScmpArch,
    /// The `AUDIT_ARCH_*` value that the kernel passes to the filter.
    audit: u32,
    /// The ranges in which the kernel assigns numbers in ascending order. The gaps hold old,
    /// architecture-specific syscalls, such as `set_tls` on ARM.
    ranges: &'static [RangeInclusive<u32>],
}

#[expect(clippy::single_range_in_vec_init, reason = "these are lists of ranges")]
const ABIS: [Abi; 7] = {
    const ALL: &[RangeInclusive<u32>] = &[0..=u32::MAX];
    const fn abi(arch: ScmpArch, audit: u32, ranges: &'static [RangeInclusive<u32>]) -> Abi {
        Abi {
            arch,
            audit,
            ranges,
        }
    }
    [
        abi(ScmpArch::X8664, 0xc000_003e, &[0..=X32 - 1]),
        abi(
            ScmpArch::X32,
            0xc000_003e,
            &[X32..=X32 + 511, X32 + 548..=u32::MAX],
        ),
        abi(ScmpArch::X86, 0x4000_0003, ALL),
        abi(ScmpArch::Aarch64, 0xc000_00b7, ALL),
        abi(
            ScmpArch::Arm,
            0x4000_0028,
            &[0..=0xe_ffff, 0x10_0000..=u32::MAX],
        ),
        abi(ScmpArch::Riscv64, 0xc000_00f3, ALL),
        abi(ScmpArch::Ppc64Le, 0xc000_0015, ALL),
    ]
};

/// Returns the prelude for `filter`. It falls through for the syscalls that it does not decide.
pub(super) fn build(filter: &LinuxSeccomp) -> Vec<u8> {
    let listed = filter.architectures().iter().flatten();
    let mut arches: Vec<ScmpArch> = listed.flat_map(|arch| arch.to_string().parse()).collect();
    // libseccomp adds the native architecture to every filter.
    arches.push(ScmpArch::native());
    let mut program = Vec::new();
    for abi in ABIS.iter().filter(|abi| arches.contains(&abi.arch)) {
        for (numbers, verdict) in abi.verdicts(filter) {
            program.extend(instructions(abi.audit, &numbers, verdict).as_flattened());
        }
    }
    program
}

impl Abi {
    /// Returns the ranges of syscall numbers that the prelude decides, each with its return value.
    fn verdicts(&self, filter: &LinuxSeccomp) -> Vec<(RangeInclusive<u32>, u32)> {
        let (mut unnamed, mut known) = (BTreeMap::new(), Vec::new());
        for rule in filter.syscalls().iter().flatten() {
            let verdict = match rule.args().as_deref() {
                None | Some([]) => return_value(rule.action(), rule.errno_ret()),
                // The prelude cannot check arguments, so the syscall appears not to exist.
                Some(_) => UNKNOWN,
            };
            for name in rule.names() {
                match ScmpSyscall::from_name_by_arch(name, self.arch) {
                    // A negative number means that this architecture lacks the syscall.
                    Ok(call) => known.extend(u32::try_from(call.as_raw_syscall())),
                    Err(_) => {
                        if let Some(number) = self.recent(name) {
                            known.push(number);
                            unnamed.entry(number).or_insert(verdict);
                        }
                    }
                }
            }
        }
        let mut verdicts: Vec<(RangeInclusive<u32>, u32)> = Vec::new();
        for (number, verdict) in unnamed {
            match verdicts.last_mut() {
                Some((run, same)) if *same == verdict && run.end() + 1 == number => {
                    *run = *run.start()..=number;
                }
                _ => verdicts.push((number..=number, verdict)),
            }
        }
        known.retain(|number| self.ranges.iter().any(|range| range.contains(number)));
        let denies = !matches!(
            filter.default_action(),
            Action::ScmpActAllow | Action::ScmpActLog
        );
        if let Some(highest) = known.into_iter().max().filter(|_| denies) {
            let above = self.ranges.iter().filter(|range| *range.end() > highest);
            let newer = above.map(|range| (highest + 1).max(*range.start())..=*range.end());
            verdicts.extend(newer.map(|numbers| (numbers, UNKNOWN)));
        }
        verdicts
    }

    /// Returns the number of a syscall that libseccomp may not know.
    fn recent(&self, name: &str) -> Option<u32> {
        let base = if self.arch == ScmpArch::X32 { X32 } else { 0 };
        let common = RECENT.into_iter().zip(base + FIRST_RECENT..);
        let specific = RECENT_SPECIFIC
            .into_iter()
            .filter_map(|(arch, name, number)| (arch == self.arch).then_some((name, number)));
        common
            .chain(specific)
            .find_map(|(known, number)| (known == name).then_some(number))
    }
}

/// Returns the `SECCOMP_RET_*` value for an action.
fn return_value(action: Action, errno: Option<u32>) -> u32 {
    let errno = errno.unwrap_or(libc::EPERM.cast_unsigned());
    match action {
        Action::ScmpActAllow => libc::SECCOMP_RET_ALLOW,
        Action::ScmpActErrno => libc::SECCOMP_RET_ERRNO | (errno & libc::SECCOMP_RET_DATA),
        Action::ScmpActKill | Action::ScmpActKillThread => libc::SECCOMP_RET_KILL_THREAD,
        Action::ScmpActKillProcess => libc::SECCOMP_RET_KILL_PROCESS,
        Action::ScmpActTrap => libc::SECCOMP_RET_TRAP,
        Action::ScmpActLog => libc::SECCOMP_RET_LOG,
        // The kernel returns the same for these actions if no supervisor is attached.
        Action::ScmpActNotify | Action::ScmpActTrace => UNKNOWN,
    }
}

/// Encodes "return `verdict` if the architecture is `audit` and the syscall is in `numbers`".
fn instructions(audit: u32, numbers: &RangeInclusive<u32>, verdict: u32) -> [[u8; 8]; 6] {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W};
    // Offsets in `struct seccomp_data`.
    const NUMBER: u32 = 0;
    const ARCHITECTURE: u32 = 4;
    // A jump gives the number of instructions to skip if its condition is true, and if it is false.
    let encode = |code: u32, if_true: u8, if_false: u8, operand: u32| {
        let ([a, b], [c, d, e, f]) = ((code as u16).to_ne_bytes(), operand.to_ne_bytes());
        [a, b, if_true, if_false, c, d, e, f]
    };
    [
        encode(BPF_LD | BPF_W | BPF_ABS, 0, 0, ARCHITECTURE),
        encode(BPF_JMP | BPF_JEQ, 0, 4, audit),
        encode(BPF_LD | BPF_W | BPF_ABS, 0, 0, NUMBER),
        encode(BPF_JMP | BPF_JGE, 0, 2, *numbers.start()),
        encode(BPF_JMP | BPF_JGT, 1, 0, *numbers.end()),
        encode(BPF_RET, 0, 0, verdict),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_of_recent_syscalls_agree_with_libseccomp() {
        let specific = RECENT_SPECIFIC.map(|(_, name, _)| name);
        for abi in &ABIS {
            for name in RECENT.into_iter().chain(specific) {
                let call = ScmpSyscall::from_name_by_arch(name, abi.arch).ok();
                let number = call.and_then(|call| u32::try_from(call.as_raw_syscall()).ok());
                if let (Some(theirs), Some(ours)) = (number, abi.recent(name)) {
                    assert_eq!(theirs, ours, "{name} on {:?}", abi.arch);
                }
            }
        }
    }
}
