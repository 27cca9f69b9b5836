//! The system call interface of Linux on AArch64.

pub mod number {
    pub const CLONE: usize = 220;
    pub const EXECVE: usize = 221;
    pub const EXIT_GROUP: usize = 94;
    pub const GETPID: usize = 172;
    pub const IOCTL: usize = 29;
    pub const KILL: usize = 129;
    pub const PRCTL: usize = 167;
    pub const RT_SIGPROCMASK: usize = 135;
    pub const RT_SIGTIMEDWAIT: usize = 137;
    pub const SETPGID: usize = 154;
    pub const WAIT4: usize = 260;
    pub const WRITE: usize = 64;
}

/// # Safety
/// The call may write only to memory that the caller has lent it.
pub unsafe fn syscall(number: usize, args: [usize; 5]) -> usize {
    let result;
    // SAFETY: the kernel changes no other registers than those listed.
    unsafe {
        core::arch::asm!(
            "svc 0",
            in("x8") number,
            inlateout("x0") args[0] => result,
            in("x1") args[1],
            in("x2") args[2],
            in("x3") args[3],
            in("x4") args[4],
            options(nostack),
        );
    }
    result
}
