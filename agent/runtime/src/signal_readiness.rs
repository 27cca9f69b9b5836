//! Checks whether a container's init process is ready to handle a signal.
//!
//! This module reads only `/proc`. The stop signal is sent only once, and a process that is still
//! starting can miss it in two ways:
//!
//! - The kernel drops a signal to PID 1 of a namespace if the signal is neither caught nor blocked.
//! - A handler often only sets a flag that the main loop checks, so a signal that arrives before
//!   the loop runs has no effect until the next signal. For example, nginx catches SIGQUIT before
//!   it writes its PID file, then calls `sigsuspend` before checking the flag. A process that is
//!   sleeping is past this stage.

use std::fs;
use std::time::Duration;

use crate::timing::STARTUP_CPU_TIME;

/// The effect that a signal would have if it were sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalEffect {
    /// The kernel would drop the signal.
    Dropped,
    /// A handler is installed, but the program is still starting and may not act on the signal.
    Early,
    /// The signal would be handled. Also the result if the process cannot be inspected.
    Handled,
}

/// Returns the effect that `signal` would have on the process now. SIGKILL and SIGSTOP always take
/// effect.
pub(super) fn signal_effect(pid: i32, signal: i32) -> SignalEffect {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    match signal {
        libc::SIGKILL | libc::SIGSTOP => SignalEffect::Handled,
        _ => effect_from_proc(&read("status"), &read("syscall"), &read("stat"), signal),
    }
}

/// Determines the signal's effect from the contents of the `/proc/PID` files. An unreadable file is
/// passed as an empty string.
fn effect_from_proc(status: &str, syscall: &str, stat: &str, signal: i32) -> SignalEffect {
    let Some(bit) = u32::try_from(signal - 1).ok().filter(|&bit| bit < 64) else {
        return SignalEffect::Handled;
    };
    let has = |key: &str| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(key))
            .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
            .is_none_or(|mask| mask & (1 << bit) != 0)
    };
    if has("SigBlk:") || waits_for_signals(syscall) {
        SignalEffect::Handled
    } else if !has("SigCgt:") {
        SignalEffect::Dropped
    } else if is_starting(stat) {
        SignalEffect::Early
    } else {
        SignalEffect::Handled
    }
}

/// Returns whether the process is in `sigwait` or a similar call. During that call, the kernel
/// shows the awaited signals as neither caught nor blocked.
fn waits_for_signals(syscall: &str) -> bool {
    // 177 and 421 are the `rt_sigtimedwait` syscall numbers in 32-bit programs. They are
    // unambiguous, because no blocking 64-bit syscall has either number.
    let waiting = [libc::SYS_rt_sigtimedwait, 177, 421];
    let number = syscall.split(' ').next().and_then(|n| n.parse().ok());
    number.is_some_and(|number: i64| waiting.contains(&number))
}

/// Returns whether the process seems to be still starting: it is in state R (running) or D (disk
/// wait), and has used less than [`STARTUP_CPU_TIME`] of CPU time.
fn is_starting(stat: &str) -> bool {
    // The command name in parentheses may contain any character, so count fields after it.
    let Some((_, rest)) = stat.rsplit_once(") ") else {
        return false;
    };
    let mut fields = rest.split(' ');
    let busy = matches!(fields.next(), Some("R" | "D"));
    let ticks: u64 = fields.skip(10).take(2).flat_map(str::parse::<u64>).sum();
    // `/proc` reports CPU time in hundredths of a second, regardless of the kernel's tick rate.
    busy && Duration::from_millis(ticks * 10) < STARTUP_CPU_TIME
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: u64 = 1 << (libc::SIGTERM - 1);

    fn status(blocked: u64, caught: u64) -> String {
        format!("Name:\tx\nSigBlk:\t{blocked:016x}\nSigIgn:\t{TERM:016x}\nSigCgt:\t{caught:016x}\n")
    }

    fn stat(state: &str, user: u64, system: u64) -> String {
        format!("7 (a) (b) {state} 1 1 1 0 -1 4194560 10 0 0 0 {user} {system} 90 90 20 0 1 0 5")
    }

    fn effect(blocked: u64, caught: u64, syscall: &str, stat: &str) -> SignalEffect {
        effect_from_proc(&status(blocked, caught), syscall, stat, libc::SIGTERM)
    }

    #[test]
    fn a_signal_that_is_neither_caught_nor_blocked_is_dropped() {
        let asleep = stat("S", 1, 1);
        assert_eq!(effect(0, 0, "", &asleep), SignalEffect::Dropped);
        assert_eq!(effect(1, 1, "", &asleep), SignalEffect::Dropped);
        assert_eq!(effect(0, TERM, "", &asleep), SignalEffect::Handled);
        assert_eq!(effect(TERM, 0, "", &stat("R", 1, 1)), SignalEffect::Handled);
    }

    #[test]
    fn a_process_in_sigwait_handles_signals() {
        let call = format!("{} 0x7ffd 0x0 0x0 0x8 0x0 0x0", libc::SYS_rt_sigtimedwait);
        assert_eq!(effect(0, 0, &call, &stat("S", 1, 1)), SignalEffect::Handled);
        for call in ["running\n", "61 0x1 0x2", "-1 0x7ffd 0x0", ""] {
            assert_eq!(
                effect(0, 0, call, &stat("S", 1, 1)),
                SignalEffect::Dropped,
                "{call}"
            );
        }
    }

    #[test]
    fn a_handler_is_trusted_once_its_program_has_slept_or_worked_for_a_while() {
        assert_eq!(effect(0, TERM, "", &stat("R", 3, 2)), SignalEffect::Early);
        assert_eq!(effect(0, TERM, "", &stat("D", 60, 39)), SignalEffect::Early);
        assert_eq!(
            effect(0, TERM, "", &stat("R", 60, 40)),
            SignalEffect::Handled
        );
        assert_eq!(effect(0, TERM, "", &stat("T", 3, 2)), SignalEffect::Handled);
    }

    #[test]
    fn a_process_that_cannot_be_inspected_counts_as_ready() {
        assert_eq!(
            effect_from_proc("", "", "", libc::SIGTERM),
            SignalEffect::Handled
        );
        for odd in [-1, 0, 65] {
            assert_eq!(
                effect_from_proc(&status(0, 0), "", &stat("R", 0, 0), odd),
                SignalEffect::Handled
            );
        }
        assert_eq!(effect(0, TERM, "", ""), SignalEffect::Handled);
        assert_eq!(
            signal_effect(i32::MAX, libc::SIGTERM),
            SignalEffect::Handled
        );
        // Uses a child rather than the test process, whose threads briefly block all signals while
        // spawning other threads.
        let mut asleep = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let pid = i32::try_from(asleep.id()).unwrap();
        let received = [libc::SIGUSR2, libc::SIGKILL].map(|signal| signal_effect(pid, signal));
        asleep.kill().and_then(|()| asleep.wait()).unwrap();
        assert_eq!(received, [SignalEffect::Dropped, SignalEffect::Handled]);
    }
}
