//! Probes which system calls the engine's seccomp filter allows.

use crate::facts::{Facts, in_child, returned};

macro_rules! calls {
    ($($name:ident)*) => { &[$((stringify!($name), libc::$name)),*] };
}

/// System calls on which seccomp profiles differ. None has an effect with all-invalid arguments.
const CALLS: &[(&str, i64)] = calls!(
    SYS_acct SYS_add_key SYS_bpf SYS_chroot SYS_clock_adjtime SYS_clock_settime SYS_clone3 SYS_copy_file_range
    SYS_delete_module SYS_fanotify_init SYS_finit_module SYS_fsconfig SYS_fsmount SYS_fsopen SYS_fspick
    SYS_get_mempolicy SYS_init_module SYS_io_uring_enter SYS_io_uring_register SYS_io_uring_setup SYS_kcmp
    SYS_kexec_load SYS_keyctl SYS_landlock_create_ruleset SYS_lookup_dcookie SYS_mbind SYS_membarrier
    SYS_memfd_create SYS_memfd_secret SYS_mount SYS_mount_setattr SYS_move_mount SYS_move_pages
    SYS_name_to_handle_at SYS_open_by_handle_at SYS_open_tree SYS_openat2 SYS_perf_event_open SYS_pidfd_getfd
    SYS_pidfd_open SYS_pidfd_send_signal SYS_pivot_root SYS_pkey_alloc SYS_process_madvise SYS_process_mrelease
    SYS_process_vm_readv SYS_process_vm_writev SYS_ptrace SYS_quotactl SYS_quotactl_fd SYS_request_key
    SYS_rseq SYS_seccomp SYS_set_mempolicy SYS_setns SYS_settimeofday SYS_statx SYS_swapoff SYS_swapon
    SYS_syslog SYS_umount2 SYS_unshare SYS_userfaultfd SYS_vmsplice SYS_futex_waitv
    SYS_close_range SYS_faccessat2 SYS_epoll_pwait2 SYS_fchmodat2
);

/// Records each call's errno. "ok" or an error about the arguments means that the call is allowed.
pub fn collect(facts: &mut Facts) {
    for (name, number) in CALLS {
        let result = in_child(|| {
            // SAFETY: every pointer is invalid, so the kernel refuses it; runs in a forked child.
            returned(unsafe {
                libc::syscall(*number, -1_i64, -1_i64, -1_i64, -1_i64, -1_i64, -1_i64)
            })
        });
        facts.add(format!("call/{}", name.trim_start_matches("SYS_")), result);
    }
    // Profiles allow `personality` only for the common execution domains.
    for domain in [
        0x0000_0000_u64,
        0x0000_0008,
        0x0002_0000,
        0x0002_0008,
        0x0004_0000,
    ] {
        // SAFETY: no pointers; runs in a forked child.
        let result = in_child(|| returned(unsafe { libc::personality(domain) }.into()));
        facts.add(format!("call/personality {domain:x}"), result);
    }
}
