//! The system call interface of Linux on x86-64.

pub mod number {
    pub const CLONE: usize = 56;
    pub const EXECVE: usize = 59;
    pub const EXIT_GROUP: usize = 231;
    pub const GETPID: usize = 39;
    pub const IOCTL: usize = 16;
    pub const KILL: usize = 62;
    pub const PRCTL: usize = 157;
    pub const RT_SIGPROCMASK: usize = 14;
    pub const RT_SIGTIMEDWAIT: usize = 128;
    pub const SETPGID: usize = 109;
    pub const WAIT4: usize = 61;
    pub const WRITE: usize = 1;
}

/// # Safety
/// The call may write only to memory that the caller has lent it.
pub unsafe fn syscall(number: usize, args: [usize; 5]) -> usize {
    let result;
    // SAFETY: the kernel changes no other registers than those listed.
    unsafe {
        core::arch::asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") args[0],
            in("rsi") args[1],
            in("rdx") args[2],
            in("r10") args[3],
            in("r8") args[4],
            lateout("rcx") _,
            lateout("r11") _,
            options(nostack),
        );
    }
    result
}
