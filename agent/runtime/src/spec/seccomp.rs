//! Seccomp filters: builds Docker's default profile in OCI format, compiles it to BPF and loads it.

mod prelude;
pub(crate) mod profile;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::sync::Arc;

use libseccomp::error::SeccompError;
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use nix::sys::memfd::{MFdFlags, memfd_create};
use oci_spec::runtime::{
    Arch, Capabilities, Capability, LinuxSeccomp, LinuxSeccompAction as Action, LinuxSeccompArg,
    LinuxSeccompArgBuilder, LinuxSeccompOperator as Operator, LinuxSyscall,
};
use parking_lot::Mutex;
use serde::Deserialize;

use super::parts::built;

/// The format of `data/seccomp.json`: Docker's default profile, with the syscalls grouped by the
/// condition under which they are allowed.
#[derive(Deserialize)]
struct Profile {
    default_errno: u32,
    personality: Vec<u64>,
    deny_socket_families: Vec<u64>,
    namespace_flags: u64,
    architectures: BTreeMap<String, Architecture>,
    with_capability: HashMap<Capability, Vec<String>>,
    allow: Vec<String>,
}

#[derive(Deserialize)]
struct Architecture {
    names: Vec<Arch>,
    allow: Vec<String>,
}

/// The marker stored instead of a BPF program for a container without a seccomp filter.
pub(crate) const UNCONFINED: &[u8] = b"unconfined";

/// Builds the default filter for the given capabilities and architecture, such as "x86_64".
pub(crate) fn default_filter(capabilities: &Capabilities, architecture: &str) -> LinuxSeccomp {
    let profile: Profile = serde_json::from_str(include_str!("../data/seccomp.json"))
        .expect("the built-in seccomp profile should be valid JSON");
    let mut allow: BTreeSet<String> = profile.allow.into_iter().collect();
    for (capability, calls) in profile.with_capability {
        if capabilities.contains(&capability) {
            allow.extend(calls);
        }
    }
    let mut architectures = Vec::new();
    let mut known = profile.architectures;
    if let Some(found) = known.remove(architecture) {
        architectures = found.names;
        allow.extend(found.allow);
    }
    let allow_if = |name: &str, op: Operator, value: u64, value_two: u64| {
        let argument = LinuxSeccompArgBuilder::default().index(0usize).op(op);
        let argument = built(argument.value(value).value_two(value_two).build());
        let mut rule = rule(vec![name.to_owned()], Action::ScmpActAllow);
        rule.set_args(Some(vec![argument]));
        rule
    };
    let mut syscalls = vec![rule(allow.into_iter().collect(), Action::ScmpActAllow)];
    if !capabilities.contains(&Capability::SysAdmin) {
        // Allow `clone` only without the flags that create namespaces. Seccomp cannot read the
        // flags of `clone3`, which are behind a pointer, so it gets ENOSYS and libc falls back to
        // `clone`.
        let flags = profile.namespace_flags;
        syscalls.push(allow_if("clone", Operator::ScmpCmpMaskedEq, flags, 0));
        let mut clone3 = rule(vec!["clone3".to_owned()], Action::ScmpActErrno);
        clone3.set_errno_ret(Some(libc::ENOSYS.cast_unsigned()));
        syscalls.push(clone3);
    }
    for value in profile.personality {
        syscalls.push(allow_if("personality", Operator::ScmpCmpEq, value, 0));
    }
    for (mask, value) in all_but(&profile.deny_socket_families) {
        syscalls.push(allow_if("socket", Operator::ScmpCmpMaskedEq, mask, value));
    }
    let mut filter = LinuxSeccomp::default();
    filter
        .set_default_action(Action::ScmpActErrno)
        .set_default_errno_ret(Some(profile.default_errno))
        .set_architectures(Some(architectures))
        .set_syscalls(Some(syscalls));
    filter
}

fn rule(names: Vec<String>, action: Action) -> LinuxSyscall {
    let mut rule = LinuxSyscall::default();
    rule.set_names(names).set_action(action);
    rule
}

/// Why a filter cannot be compiled or applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("cannot compile the seccomp filter: {0}")]
    Compile(#[from] SeccompError),
    #[error("cannot create memfd: {0}")]
    Memfd(nix::Error),
    #[error("cannot read the seccomp filter: {0}")]
    Read(std::io::Error),
    #[error("cannot load the seccomp filter: the BPF program is too long")]
    TooLong,
    #[error("cannot load the seccomp filter: the BPF program is damaged")]
    Damaged,
    #[error("cannot load the seccomp filter: {0}")]
    Rejected(std::io::Error),
}

/// Compiles the filter to classic BPF, which takes milliseconds.
///
/// # Errors
/// Fails if this machine's libseccomp rejects the filter.
pub(crate) fn compile(filter: &LinuxSeccomp) -> Result<Vec<u8>, FilterError> {
    let program = context(filter)?;
    let file = memfd_create("seccomp", MFdFlags::MFD_CLOEXEC);
    let mut file = File::from(file.map_err(FilterError::Memfd)?);
    program.export_bpf(&file)?;
    let mut bytes = prelude::build(filter);
    file.rewind()
        .and_then(|()| file.read_to_end(&mut bytes))
        .map_err(FilterError::Read)?;
    Ok(bytes)
}

/// Translates the filter into libseccomp's representation.
fn context(filter: &LinuxSeccomp) -> Result<ScmpFilterContext, SeccompError> {
    let default = scmp_action(filter.default_action(), filter.default_errno_ret());
    let mut program = ScmpFilterContext::new(default)?;
    for architecture in filter.architectures().iter().flatten() {
        program.add_arch(architecture.to_string().parse()?)?;
    }
    for rule in filter.syscalls().iter().flatten() {
        let action = scmp_action(rule.action(), rule.errno_ret());
        // libseccomp rejects a rule whose action equals the default.
        if action == default {
            continue;
        }
        let conditions = rule.args().as_deref().unwrap_or_default();
        let args: Vec<ScmpArgCompare> = conditions.iter().map(scmp_condition).collect();
        let places: BTreeSet<usize> = conditions.iter().map(LinuxSeccompArg::index).collect();
        // libseccomp allows only one condition per syscall argument in a rule. If an argument has
        // several conditions, emit one rule per condition, as other runtimes do.
        let all: Vec<&[ScmpArgCompare]> = if places.len() < args.len() {
            args.chunks(1).collect()
        } else {
            vec![&args]
        };
        for name in rule.names() {
            // The prelude handles the syscalls that libseccomp does not know.
            let Ok(call) = ScmpSyscall::from_name(name) else {
                continue;
            };
            for args in &all {
                program.add_rule_conditional(action, call, args)?;
            }
        }
    }
    Ok(program)
}

fn scmp_action(action: Action, errno: Option<u32>) -> ScmpAction {
    let errno = errno.map_or(libc::EPERM, u32::cast_signed);
    match action {
        Action::ScmpActAllow => ScmpAction::Allow,
        Action::ScmpActErrno => ScmpAction::Errno(errno),
        Action::ScmpActKill | Action::ScmpActKillThread => ScmpAction::KillThread,
        Action::ScmpActKillProcess => ScmpAction::KillProcess,
        Action::ScmpActTrap => ScmpAction::Trap,
        Action::ScmpActLog => ScmpAction::Log,
        Action::ScmpActNotify => ScmpAction::Notify,
        Action::ScmpActTrace => ScmpAction::Trace(errno as u16),
    }
}

fn scmp_condition(argument: &LinuxSeccompArg) -> ScmpArgCompare {
    let value = argument.value();
    let (op, value) = match argument.op() {
        Operator::ScmpCmpEq => (ScmpCompareOp::Equal, value),
        Operator::ScmpCmpNe => (ScmpCompareOp::NotEqual, value),
        Operator::ScmpCmpLt => (ScmpCompareOp::Less, value),
        Operator::ScmpCmpLe => (ScmpCompareOp::LessOrEqual, value),
        Operator::ScmpCmpGe => (ScmpCompareOp::GreaterEqual, value),
        Operator::ScmpCmpGt => (ScmpCompareOp::Greater, value),
        // The argument, masked with `value`, must equal `value_two`.
        Operator::ScmpCmpMaskedEq => (
            ScmpCompareOp::MaskedEqual(value),
            argument.value_two().unwrap_or(0),
        ),
    };
    // An oversized argument index becomes `u32::MAX`, which libseccomp then rejects.
    ScmpArgCompare::new(
        u32::try_from(argument.index()).unwrap_or(u32::MAX),
        op,
        value,
    )
}

/// Returns (mask, value) pairs that together match every 32-bit value except those in `denied`.
///
/// Each pair becomes an allow rule, and any matching rule allows the call, so no pair may match a
/// denied value. The masks cover only the lower 32 bits, as the kernel ignores the rest.
fn all_but(denied: &[u64]) -> Vec<(u64, u64)> {
    let mut blocks = Vec::new();
    let mut rest = vec![(0, 0)];
    while let Some((mask, value)) = rest.pop() {
        if !denied.iter().any(|denied| denied & mask == value) {
            blocks.push((mask, value));
        } else if mask != u64::from(u32::MAX) {
            // Split the range in half at the highest unmasked bit.
            let bit = 1 << (31 - mask.count_ones());
            rest.extend([(mask | bit, value), (mask | bit, value | bit)]);
        }
    }
    blocks
}

/// A cache of compiled filters. Most containers use the same filter.
#[derive(Default)]
pub(crate) struct Compiled(Mutex<Vec<(LinuxSeccomp, Arc<[u8]>)>>);

impl Compiled {
    /// Maximum number of cached filters. Few are needed, because the default filter varies only
    /// with a container's capabilities.
    const MAX: usize = 16;

    /// Returns the BPF program for `filter`, compiling it on first use.
    pub(crate) fn program(&self, filter: &LinuxSeccomp) -> Result<Arc<[u8]>, FilterError> {
        // Hold the lock while compiling, so that concurrent callers reuse the result.
        let mut known = self.0.lock();
        if let Some((_, program)) = known.iter().find(|(known, _)| known == filter) {
            return Ok(program.clone());
        }
        let program: Arc<[u8]> = compile(filter)?.into();
        known.truncate(Self::MAX - 1);
        known.insert(0, (filter.clone(), program.clone()));
        Ok(program)
    }
}

/// Irreversibly applies the BPF program to this process and its descendants. Needs `CAP_SYS_ADMIN`
/// or `no_new_privs`.
///
/// # Errors
/// Fails if the program is malformed or the kernel rejects it.
pub(crate) fn load(program: &[u8]) -> Result<(), FilterError> {
    if program == UNCONFINED {
        return Ok(());
    }
    const INSTRUCTION: usize = size_of::<libc::sock_filter>();

    let length = u16::try_from(program.len() / INSTRUCTION);
    let length = length.map_err(|_| FilterError::TooLong)?;
    if length == 0 || !program.len().is_multiple_of(INSTRUCTION) {
        return Err(FilterError::Damaged);
    }
    let program = libc::sock_fprog {
        len: length,
        filter: program.as_ptr().cast_mut().cast(),
    };
    // SAFETY: the pointer refers to `length` instructions, which the kernel only reads.
    let result = unsafe {
        libc::prctl(
            libc::PR_SET_SECCOMP,
            libc::c_ulong::from(libc::SECCOMP_MODE_FILTER),
            &raw const program,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(FilterError::Rejected(std::io::Error::last_os_error())),
    }
}

// Syscall numbers differ on other architectures.
#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    const X86_64: u32 = 0xc000_003e;
    const I386: u32 = 0x4000_0003;

    fn allow() -> u32 {
        0x7fff_0000
    }

    fn refuse(errno: i32) -> u32 {
        0x0005_0000 | u32::try_from(errno).unwrap()
    }

    /// Evaluates the filter as the kernel would, using the few classic BPF instructions that
    /// filters contain.
    fn evaluate(program: &[u8], architecture: u32, call: i64, args: [u64; 6]) -> u32 {
        let mut data = Vec::new();
        data.extend(i32::try_from(call).unwrap().to_le_bytes());
        data.extend(architecture.to_le_bytes());
        data.extend(0u64.to_le_bytes());
        data.extend(args.iter().flat_map(|arg| arg.to_le_bytes()));
        let (mut place, mut register) = (0, 0u32);
        loop {
            let instruction = &program[place * 8..place * 8 + 8];
            let code = u16::from_le_bytes([instruction[0], instruction[1]]);
            let [yes, no] = [instruction[2], instruction[3]].map(usize::from);
            let constant = u32::from_le_bytes(instruction[4..].try_into().unwrap());
            place += 1;
            let jump = |holds: bool| if holds { yes } else { no };
            match code {
                // The opcodes are, in order: load, bitwise AND, jump, the conditional jumps (equal,
                // greater, greater or equal, any bit set) and return.
                0x20 => {
                    let at = constant as usize;
                    register = u32::from_le_bytes(data[at..at + 4].try_into().unwrap());
                }
                0x54 => register &= constant,
                0x05 => place += constant as usize,
                0x15 => place += jump(register == constant),
                0x25 => place += jump(register > constant),
                0x35 => place += jump(register >= constant),
                0x45 => place += jump(register & constant != 0),
                0x06 => return constant,
                other => panic!("instruction {other:#x}"),
            }
        }
    }

    fn program(capabilities: &[Capability]) -> Vec<u8> {
        let capabilities = capabilities.iter().copied().collect();
        compile(&default_filter(&capabilities, "x86_64")).unwrap()
    }

    fn first(value: u64) -> [u64; 6] {
        [value, 0, 0, 0, 0, 0]
    }

    #[test]
    fn ordinary_syscalls_are_allowed_and_host_changing_ones_denied() {
        let program = program(&[Capability::Chown, Capability::SysChroot]);
        for call in [
            libc::SYS_read,
            libc::SYS_execve,
            libc::SYS_chroot,
            libc::SYS_arch_prctl,
            libc::SYS_futex,
            libc::SYS_ptrace,
        ] {
            assert_eq!(evaluate(&program, X86_64, call, [0; 6]), allow(), "{call}");
        }
        for call in [
            libc::SYS_mount,
            libc::SYS_umount2,
            libc::SYS_unshare,
            libc::SYS_setns,
            libc::SYS_bpf,
            libc::SYS_init_module,
            libc::SYS_kexec_load,
            libc::SYS_open_by_handle_at,
            libc::SYS_keyctl,
            libc::SYS_add_key,
            libc::SYS_request_key,
            libc::SYS_userfaultfd,
            libc::SYS_io_uring_setup,
            libc::SYS_pivot_root,
            libc::SYS_swapon,
            libc::SYS_reboot,
            libc::SYS_settimeofday,
            libc::SYS_acct,
            libc::SYS_perf_event_open,
            libc::SYS_move_mount,
            libc::SYS_fsopen,
        ] {
            let action = evaluate(&program, X86_64, call, [0; 6]);
            assert_eq!(action, refuse(libc::EPERM), "{call}");
        }
    }

    #[test]
    fn syscalls_newer_than_the_profile_get_enosys() {
        let program = program(&[]);
        for (architecture, base) in [(X86_64, 0), (X86_64, 0x4000_0000), (I386, 0)] {
            let action_for = |call: i64| evaluate(&program, architecture, base + call, [0; 6]);
            // fchmodat2, statmount, listmount, mseal, setxattrat and removexattrat.
            for call in [452, 457, 458, 462, 463, 466] {
                assert_eq!(action_for(call), allow(), "{call}");
            }
            // lsm_get_self_attr needs a capability.
            assert_eq!(action_for(459), refuse(libc::EPERM));
            for call in [467, 500, 600, 5000] {
                assert_eq!(action_for(call), refuse(libc::ENOSYS), "{call}");
            }
        }
    }

    #[test]
    fn a_custom_profile_gets_enosys_only_if_it_denies_by_default() {
        let action_for = |default: &str, rule: &str, call: i64| {
            let text =
                format!(r#"{{"defaultAction": "SCMP_ACT_{default}", "syscalls": [{rule}]}}"#);
            let filter = profile::parse(&text, &Capabilities::new(), "x86_64").unwrap();
            evaluate(&compile(&filter).unwrap(), X86_64, call, [0; 6])
        };
        let close = r#"{"names": ["close"], "action": "SCMP_ACT_ALLOW"}"#;
        assert_eq!(
            action_for("ERRNO", close, libc::SYS_open),
            refuse(libc::EPERM)
        );
        assert_eq!(
            action_for("ERRNO", close, libc::SYS_stat),
            refuse(libc::ENOSYS)
        );
        let mseal = r#"{"names": ["mseal"], "action": "SCMP_ACT_ERRNO", "errnoRet": 13}"#;
        assert_eq!(action_for("ALLOW", mseal, 462), refuse(libc::EACCES));
        assert_eq!(action_for("ALLOW", mseal, 463), allow());
    }

    #[test]
    fn arm_programs_can_use_their_private_syscalls() {
        const ARM: u32 = 0x4000_0028;
        for host in ["arm", "aarch64"] {
            let program = compile(&default_filter(&Capabilities::new(), host)).unwrap();
            let action_for = |call| evaluate(&program, ARM, call, [0; 6]);
            // cacheflush and set_tls; then mount.
            assert_eq!([0xf_0002, 0xf_0005].map(action_for), [allow(); 2]);
            assert_eq!(action_for(21), refuse(libc::EPERM));
            assert_eq!(action_for(600), refuse(libc::ENOSYS));
        }
    }

    #[test]
    fn arguments_decide_where_a_call_is_allowed_in_part() {
        let program = program(&[]);
        let action_for = |call, value| evaluate(&program, X86_64, call, first(value));
        let thread = (libc::CLONE_VM | libc::CLONE_THREAD) as u64;
        assert_eq!(action_for(libc::SYS_clone, thread), allow());
        for namespace in [
            libc::CLONE_NEWNS,
            libc::CLONE_NEWUSER,
            libc::CLONE_NEWNET,
            libc::CLONE_NEWPID,
        ] {
            let flags = thread | namespace as u64;
            assert_eq!(action_for(libc::SYS_clone, flags), refuse(libc::EPERM));
        }
        assert_eq!(action_for(libc::SYS_clone3, 0), refuse(libc::ENOSYS));
        assert_eq!(action_for(libc::SYS_personality, 0), allow());
        assert_eq!(
            action_for(libc::SYS_personality, 0x1234),
            refuse(libc::EPERM)
        );
        assert_eq!(action_for(libc::SYS_socket, libc::AF_INET as u64), allow());
        for family in 0..64 {
            let denied = [libc::AF_VSOCK, libc::AF_ALG].contains(&family);
            let expected = if denied { refuse(libc::EPERM) } else { allow() };
            // The kernel ignores the upper 32 bits.
            for upper in [0, 1 << 32, 1 << 63] {
                let action = action_for(libc::SYS_socket, upper | family as u64);
                assert_eq!(action, expected, "{family} {upper:#x}");
            }
        }
    }

    #[test]
    fn capabilities_allow_their_syscalls() {
        let program = program(&[Capability::SysAdmin]);
        let action_for = |call, value| evaluate(&program, X86_64, call, first(value));
        for call in [
            libc::SYS_mount,
            libc::SYS_unshare,
            libc::SYS_setns,
            libc::SYS_clone3,
        ] {
            assert_eq!(action_for(call, 0), allow(), "{call}");
        }
        assert_eq!(
            action_for(libc::SYS_clone, libc::CLONE_NEWNS as u64),
            allow()
        );
        assert_eq!(action_for(libc::SYS_chroot, 0), refuse(libc::EPERM));
    }

    #[test]
    fn i386_programs_run_and_foreign_architectures_do_not() {
        let program = program(&[]);
        // On i386, read is syscall 3 and mount is syscall 21.
        assert_eq!(evaluate(&program, I386, 3, [0; 6]), allow());
        assert_eq!(evaluate(&program, I386, 21, [0; 6]), refuse(libc::EPERM));
        let arm = evaluate(&program, 0x4000_0028, 3, [0; 6]);
        assert!(arm != allow(), "{arm:#x}");
    }

    #[test]
    fn a_filter_round_trips_through_oci_json() {
        let filter = default_filter(&Capabilities::new(), "x86_64");
        let json = serde_json::to_value(&filter).unwrap();
        assert_eq!(json["defaultAction"], "SCMP_ACT_ERRNO");
        assert_eq!(json["architectures"][0], "SCMP_ARCH_X86_64");
        let clone = &json["syscalls"][1];
        assert_eq!(clone["args"][0]["op"], "SCMP_CMP_MASKED_EQ");
        assert_eq!(
            serde_json::from_value::<LinuxSeccomp>(json).unwrap(),
            filter
        );
    }

    #[test]
    fn equal_filters_are_compiled_once() {
        let compiled = Compiled::default();
        let plain = default_filter(&Capabilities::new(), "x86_64");
        let first = compiled.program(&plain).unwrap();
        let admin = default_filter(&Capabilities::from([Capability::SysAdmin]), "x86_64");
        assert_ne!(first, compiled.program(&admin).unwrap());
        assert!(Arc::ptr_eq(&first, &compiled.program(&plain).unwrap()));
    }

    #[test]
    fn a_malformed_program_is_not_loaded() {
        assert!(load(&[]).unwrap_err().to_string().contains("damaged"));
        assert!(load(&[0; 7]).unwrap_err().to_string().contains("damaged"));
        assert!(
            load(&[0; 8 << 16])
                .unwrap_err()
                .to_string()
                .contains("too long")
        );
    }
}
