//! The system calls that the init makes.

use core::ffi::{CStr, c_char};

use self::architecture::number;
use crate::errno::Errno;

#[cfg_attr(target_arch = "aarch64", path = "sys/aarch64.rs")]
#[cfg_attr(target_arch = "x86_64", path = "sys/x86_64.rs")]
mod architecture;

pub type Pid = i32;

pub const SIGILL: usize = 4;
pub const SIGTRAP: usize = 5;
pub const SIGABRT: usize = 6;
pub const SIGBUS: usize = 7;
pub const SIGFPE: usize = 8;
pub const SIGSEGV: usize = 11;
pub const SIGCHLD: usize = 17;
pub const SIGTTIN: usize = 21;
pub const SIGTTOU: usize = 22;
pub const SIGSYS: usize = 31;

/// A set of signals, with one bit for each.
pub type SignalSet = u64;
pub const ALL_SIGNALS: SignalSet = SignalSet::MAX;

/// How a process has ended.
#[derive(Clone, Copy)]
pub enum Status {
    Exited(u8),
    Killed(u8),
}

/// Makes a system call. The arguments that are not given are zero.
///
/// # Safety
/// The call may write only to memory that the caller has lent it.
unsafe fn call(number: usize, given: &[usize]) -> Result<usize, Errno> {
    /// The kernel returns an error as a negative number, down to minus this.
    const ERRNO_MAX: usize = 4095;
    let args = core::array::from_fn(|at| given.get(at).copied().unwrap_or(0));
    // SAFETY: guaranteed by the caller.
    let result = unsafe { architecture::syscall(number, args) };
    match result.wrapping_neg() {
        errno @ 1..=ERRNO_MAX => Err(Errno(errno)),
        _ => Ok(result),
    }
}

pub fn write(descriptor: usize, bytes: &[u8]) -> Result<usize, Errno> {
    let args = [descriptor, bytes.as_ptr() as usize, bytes.len()];
    // SAFETY: writes no memory.
    unsafe { call(number::WRITE, &args) }
}

pub fn exit(code: u8) -> ! {
    loop {
        // SAFETY: writes no memory.
        let _ = unsafe { call(number::EXIT_GROUP, &[code.into()]) };
    }
}

pub fn getpid() -> Pid {
    // SAFETY: writes no memory.
    unsafe { call(number::GETPID, &[]) }.unwrap_or(0) as Pid
}

/// Returns the child's PID in the parent, and `None` in the child.
pub fn fork() -> Result<Option<Pid>, Errno> {
    // SAFETY: without flags, the child gets a copy of the memory.
    let pid = unsafe { call(number::CLONE, &[SIGCHLD]) }?;
    Ok((pid != 0).then_some(pid as Pid))
}

/// Returns only on failure.
pub fn execve(path: &CStr, args: *const *const c_char, env: *const *const c_char) -> Errno {
    let args = [path.as_ptr() as usize, args as usize, env as usize];
    // SAFETY: writes no memory, and the kernel checks the pointers that it reads.
    let result = unsafe { call(number::EXECVE, &args) };
    result.err().unwrap_or(Errno(0))
}

/// Makes `leader` the leader of a new process group.
pub fn create_process_group(leader: Pid) -> Result<(), Errno> {
    // SAFETY: writes no memory.
    unsafe { call(number::SETPGID, &[leader as usize]) }.map(drop)
}

/// Makes `group` the foreground process group of the terminal at standard input.
pub fn set_foreground_group(group: Pid) -> Result<(), Errno> {
    const STDIN: usize = 0;
    const TIOCSPGRP: usize = 0x5410;
    let args = [STDIN, TIOCSPGRP, &raw const group as usize];
    // SAFETY: writes no memory.
    unsafe { call(number::IOCTL, &args) }.map(drop)
}

pub fn become_subreaper() -> Result<(), Errno> {
    const PR_SET_CHILD_SUBREAPER: usize = 36;
    // SAFETY: writes no memory.
    unsafe { call(number::PRCTL, &[PR_SET_CHILD_SUBREAPER, 1]) }.map(drop)
}

/// Blocks exactly the signals in `mask`. Returns the previous mask.
pub fn set_signal_mask(mask: SignalSet) -> Result<SignalSet, Errno> {
    const SIG_SETMASK: usize = 2;
    let mut previous: SignalSet = 0;
    let (new, old) = (&raw const mask as usize, &raw mut previous as usize);
    let args = [SIG_SETMASK, new, old, size_of::<SignalSet>()];
    // SAFETY: writes only `previous`.
    unsafe { call(number::RT_SIGPROCMASK, &args) }?;
    Ok(previous)
}

/// Waits for any blocked signal, and returns its number.
pub fn wait_for_signal() -> Result<usize, Errno> {
    let set = ALL_SIGNALS;
    let args = [&raw const set as usize, 0, 0, size_of::<SignalSet>()];
    // SAFETY: writes no memory.
    unsafe { call(number::RT_SIGTIMEDWAIT, &args) }
}

/// Sends a signal to a process or, if `target` is negative, to a process group.
pub fn kill(target: Pid, signal: usize) -> Result<(), Errno> {
    // SAFETY: writes no memory.
    unsafe { call(number::KILL, &[target as usize, signal]) }.map(drop)
}

/// Reaps a child that has ended. Returns `None` if all children are running.
pub fn reap() -> Result<Option<(Pid, Status)>, Errno> {
    const ANY_CHILD: Pid = -1;
    const WNOHANG: usize = 1;
    let mut status: u32 = 0;
    let args = [ANY_CHILD as usize, &raw mut status as usize, WNOHANG];
    // SAFETY: writes only `status`.
    let pid = unsafe { call(number::WAIT4, &args) }?;
    let status = match status & 0x7f {
        0 => Status::Exited((status >> 8) as u8),
        signal => Status::Killed(signal as u8),
    };
    Ok((pid != 0).then_some((pid as Pid, status)))
}
