//! Actions that the probe performs after writing its facts, to test how the engine reacts.

use std::ffi::c_int;
use std::sync::atomic::{AtomicI32, Ordering};

use crate::facts::Facts;

static LAST_SIGNAL: AtomicI32 = AtomicI32::new(0);

extern "C" fn remember(signal: c_int) {
    LAST_SIGNAL.store(signal, Ordering::SeqCst);
}

/// Performs one action and returns the exit status: `exit N`, `kill N` (signals itself), `eat MIB`
/// (allocates memory), `fork N`, `say TEXT` (stdout), `warn TEXT` (stderr), `wait` (exits with 0
/// on the first signal), `ignore` (records all signals) or `sleep SECONDS`.
pub fn act(words: &[&str], facts: &mut Facts) -> c_int {
    let number = words
        .get(1)
        .and_then(|word| word.parse::<i32>().ok())
        .unwrap_or(0);
    match words.first().copied() {
        None => 0,
        Some("exit") => number,
        Some("kill") => {
            // SAFETY: no pointers.
            unsafe { libc::kill(libc::getpid(), number) };
            // PID 1 of a namespace ignores signals that it sends to itself.
            facts.add("survived its own signal", number);
            facts.write();
            0
        }
        Some("eat") => {
            let mut eaten = Vec::new();
            for _ in 0..number {
                // Fill with ones: untouched zero pages would all share one physical page.
                eaten.push(vec![1_u8; 1 << 20]);
            }
            facts.add("could eat MiB", eaten.len());
            facts.write();
            0
        }
        Some("fork") => {
            let mut made = 0;
            for _ in 0..number {
                // SAFETY: the child only sleeps, until the container ends.
                let child = unsafe { libc::fork() };
                if child == 0 {
                    // SAFETY: no pointers.
                    unsafe {
                        libc::sleep(5);
                        libc::_exit(0)
                    }
                }
                if child < 0 {
                    break;
                }
                made += 1;
            }
            facts.add("could fork", made);
            facts.write();
            0
        }
        Some("say") => {
            println!("{}", words[1..].join(" "));
            0
        }
        Some("warn") => {
            eprintln!("{}", words[1..].join(" "));
            0
        }
        Some("sleep") => {
            std::thread::sleep(std::time::Duration::from_secs(number.unsigned_abs().into()));
            0
        }
        Some("wait" | "ignore") => {
            let ignore = words[0] == "ignore";
            for signal in 1..=64 {
                // SAFETY: the handler stores a number.
                unsafe { libc::signal(signal, remember as *const () as libc::sighandler_t) };
            }
            facts.add("ready", true);
            facts.write();
            loop {
                // SAFETY: no arguments.
                unsafe { libc::pause() };
                let signal = LAST_SIGNAL.load(Ordering::SeqCst);
                facts.add("got signal", signal);
                facts.write();
                if !ignore {
                    return 0;
                }
            }
        }
        Some(other) => {
            eprintln!("probe: cannot do {other}");
            2
        }
    }
}
