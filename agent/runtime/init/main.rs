//! The init that runs as PID 1 of a container with `--init`. It starts the container's command,
//! forwards signals to it, reaps orphans, and exits with the command's status.
//!
//! Its behaviour, variables and messages are those of Docker's init, which is tini. It must run in
//! any image, so it is static and uses no C library. `build.rs` compiles it, and the shim embeds it.

#![no_std]
#![no_main]

mod errno;
mod exec;
mod freestanding;
mod options;
mod output;
mod strings;
mod sys;

use core::fmt;

use crate::errno::Errno;
use crate::options::{Options, USAGE};
use crate::output::{Lossy, STDERR, STDOUT, print_line};
use crate::strings::Strings;
use crate::sys::{Pid, Status};

/// The signals that are not forwarded: those that report a fault or a terminal access of the
/// receiving process itself.
const NOT_FORWARDED: [usize; 9] = [
    sys::SIGILL,
    sys::SIGTRAP,
    sys::SIGABRT,
    sys::SIGBUS,
    sys::SIGFPE,
    sys::SIGSEGV,
    sys::SIGTTIN,
    sys::SIGTTOU,
    sys::SIGSYS,
];

/// A system call that has failed, and its purpose.
struct Failure(&'static str, Errno);

fn failed_to(purpose: &'static str) -> impl Fn(Errno) -> Failure {
    move |errno| Failure(purpose, errno)
}

/// Returns the exit code of the init.
fn main(mut args: Strings, env: Strings) -> u8 {
    let Some(options) = Options::parse(&mut args, &env) else {
        print_line(STDERR, format_args!("{USAGE}"));
        return 1;
    };
    let child = start(args, &env, &options);
    let code = child.and_then(|child| supervise(child, &options));
    code.unwrap_or_else(|Failure(purpose, errno)| {
        fatal(format_args!("cannot {purpose}: {errno}"));
        1
    })
}

/// Starts the command in a process group of its own.
fn start(command: Strings, env: &Strings, options: &Options) -> Result<Pid, Failure> {
    // From here on, a signal stays pending until `supervise` takes it.
    let mask = sys::set_signal_mask(sys::ALL_SIGNALS).map_err(failed_to("block signals"))?;
    if options.subreaper {
        sys::become_subreaper().map_err(failed_to("become a subreaper"))?;
    }
    let name = Lossy(command.first().unwrap_or_default());
    if let Some(child) = sys::fork().map_err(failed_to("start the command"))? {
        // Both processes create the group, so that it exists whichever runs first.
        let _ = sys::create_process_group(child);
        info(
            options,
            format_args!("Spawned child process '{name}' with pid '{child}'"),
        );
        return Ok(child);
    }
    let own = sys::getpid();
    sys::create_process_group(own).map_err(failed_to("create a process group"))?;
    // Ctrl-C then reaches the command directly. This fails if there is no terminal.
    let _ = sys::set_foreground_group(own);
    sys::set_signal_mask(mask).map_err(failed_to("unblock signals"))?;
    let errno = exec::search_and_execute(command, env);
    fatal(format_args!("exec {name} failed: {errno}"));
    sys::exit(match errno {
        Errno::ENOENT => 127,
        Errno::EACCES => 126,
        _ => 1,
    })
}

/// Forwards signals and reaps processes until `child` has ended. Returns its exit code, or 128 plus
/// the number of the signal that killed it.
fn supervise(child: Pid, options: &Options) -> Result<u8, Failure> {
    let target = if options.signal_group { -child } else { child };
    loop {
        match sys::wait_for_signal() {
            Ok(sys::SIGCHLD) => {}
            Ok(signal) if NOT_FORWARDED.contains(&signal) => {}
            Ok(signal) => match sys::kill(target, signal) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(errno) => return Err(Failure("forward a signal", errno)),
            },
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(Failure("wait for a signal", errno)),
        }
        while let Some((pid, status)) = sys::reap().map_err(failed_to("reap a process"))? {
            if pid == child {
                return Ok(exit_code(status, options));
            }
        }
    }
}

fn exit_code(status: Status, options: &Options) -> u8 {
    match status {
        Status::Exited(code) => {
            info(
                options,
                format_args!("Main child exited normally (with status '{code}')"),
            );
            code
        }
        Status::Killed(signal) => {
            info(
                options,
                format_args!("Main child exited with signal (with signal '{signal}')"),
            );
            128 + signal
        }
    }
}

fn fatal(message: fmt::Arguments<'_>) {
    let pid = sys::getpid();
    print_line(STDERR, format_args!("[FATAL tini ({pid})] {message}"));
}

fn info(options: &Options, message: fmt::Arguments<'_>) {
    if options.verbose {
        let pid = sys::getpid();
        print_line(STDOUT, format_args!("[INFO  tini ({pid})] {message}"));
    }
}
