//! Overrides the libc functions for time, randomness and blocking. The simulation serves them while
//! it is active; otherwise they go to the kernel.
//!
//! Symbols in the executable take precedence over libc's, so std, tokio and ring need no changes.
//! State is in atomics, because these functions can be called while the world is borrowed. It
//! describes only the currently running host; the engine swaps it between steps.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::task::Waker;

use libc::{c_int, c_long, c_uint, c_void, size_t, ssize_t};

/// Whether the simulation is active.
static ACTIVE: AtomicBool = AtomicBool::new(false);
/// Simulated nanoseconds since the start.
static MONOTONIC: AtomicU64 = AtomicU64::new(0);
/// The running host's wall clock at simulated time 0, in nanoseconds since the Unix epoch.
static WALL: AtomicI64 = AtomicI64::new(0);
/// State of the running host's random number generator.
static RANDOM: AtomicU64 = AtomicU64::new(0);
/// Total number of random bytes generated, for the trace.
static DRAWN: AtomicU64 = AtomicU64::new(0);
/// Bitmap of the runtimes' `eventfd`s. Writes to them are dropped, since no thread blocks on them.
static EVENT_FDS: [AtomicU64; 64] = [const { AtomicU64::new(0) }; 64];

thread_local! {
    static PARK: Park = const { Park {
        stepping: Cell::new(false),
        idle: Cell::new(None),
        turns: Cell::new(0),
        root: RefCell::new(None),
    } };
}

/// The parking state of the running host's runtime.
struct Park {
    stepping: Cell<bool>,
    /// The timeout with which the runtime would block, in milliseconds; -1 means indefinitely.
    idle: Cell<Option<i32>>,
    turns: Cell<u64>,
    /// Wakes the future that the step waits for.
    root: RefCell<Option<Waker>>,
}

/// Limit of `epoll_wait` calls per step. A host that exceeds it is in a busy loop.
const TURNS_MAX: u64 = 100_000;

/// Activates the simulated clock and random numbers.
pub fn activate() {
    ACTIVE.store(true, Relaxed);
}

/// Sets the simulated time, and the running host's wall clock at time 0.
pub fn set_clock(now: u64, wall: i64) {
    MONOTONIC.store(now, Relaxed);
    WALL.store(wall, Relaxed);
}

/// Replaces the state of the random number generator and returns the old state.
pub fn swap_random(state: u64) -> u64 {
    RANDOM.swap(state, Relaxed)
}

/// Returns the number of random bytes generated so far.
pub fn drawn() -> u64 {
    DRAWN.load(Relaxed)
}

/// Marks the start of a step.
pub fn begin_step() {
    PARK.with(|park| {
        park.stepping.set(true);
        park.idle.set(None);
        park.turns.set(0);
    });
}

/// Ends a step and returns the runtime's blocking timeout (milliseconds, -1 for indefinitely).
pub fn end_step() -> Option<i32> {
    let (idle, waker) = PARK.with(|park| {
        park.stepping.set(false);
        (park.idle.take(), park.root.borrow_mut().take())
    });
    drop(waker);
    idle
}

/// Returns whether the running host is idle. If not, `waker` is woken once it is.
pub fn idle_or_wake(waker: &Waker) -> bool {
    PARK.with(|park| {
        if park.idle.get().is_some() {
            return true;
        }
        let mut root = park.root.borrow_mut();
        if root.as_ref().is_none_or(|known| !known.will_wake(waker)) {
            *root = Some(waker.clone());
        }
        false
    })
}

/// Reads the real monotonic clock in nanoseconds, to measure the simulator's speed.
pub fn real_nanos() -> u64 {
    let mut at = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    let at_ptr = &raw mut at;
    // SAFETY: the kernel writes one timespec there.
    unsafe {
        raw::syscall6(
            libc::SYS_clock_gettime,
            [
                c_long::from(libc::CLOCK_MONOTONIC),
                at_ptr as c_long,
                0,
                0,
                0,
                0,
            ],
        );
    }
    at.tv_sec.unsigned_abs() * 1_000_000_000 + at.tv_nsec.unsigned_abs()
}

/// Advances a SplitMix64 generator and returns its next value.
pub fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut word = *state;
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

fn fill(buf: *mut c_void, len: size_t) -> ssize_t {
    let mut state = RANDOM.load(Relaxed);
    let mut at = buf.cast::<u8>();
    let mut left = len;
    while left > 0 {
        let word = next_random(&mut state).to_le_bytes();
        let part = left.min(word.len());
        // SAFETY: the caller gives `len` writable bytes, and `part` of them are left.
        unsafe {
            std::ptr::copy_nonoverlapping(word.as_ptr(), at, part);
            at = at.add(part);
        }
        left -= part;
    }
    RANDOM.store(state, Relaxed);
    DRAWN.fetch_add(len as u64, Relaxed);
    len.cast_signed()
}

fn abort(message: &str) -> ! {
    eprintln!(
        "simulation: {message}\n{}",
        std::backtrace::Backtrace::force_capture()
    );
    std::process::abort()
}

fn result(value: c_long) -> c_long {
    if (-4095..0).contains(&value) {
        // SAFETY: `__errno_location` returns a valid pointer to this thread's errno.
        unsafe { *libc::__errno_location() = (-value) as c_int };
        return -1;
    }
    value
}

mod raw {
    use libc::c_long;

    #[cfg(target_arch = "x86_64")]
    pub unsafe fn syscall6(number: c_long, args: [c_long; 6]) -> c_long {
        let ret: c_long;
        // SAFETY: the kernel's calling convention; the caller vouches for the call itself.
        unsafe {
            std::arch::asm!(
                "syscall",
                inlateout("rax") number => ret,
                in("rdi") args[0], in("rsi") args[1], in("rdx") args[2],
                in("r10") args[3], in("r8") args[4], in("r9") args[5],
                lateout("rcx") _, lateout("r11") _,
                options(nostack),
            );
        }
        ret
    }

    #[cfg(target_arch = "aarch64")]
    pub unsafe fn syscall6(number: c_long, args: [c_long; 6]) -> c_long {
        let ret: c_long;
        // SAFETY: the kernel's calling convention; the caller vouches for the call itself.
        unsafe {
            std::arch::asm!(
                "svc 0",
                in("x8") number, inlateout("x0") args[0] => ret,
                in("x1") args[1], in("x2") args[2], in("x3") args[3],
                in("x4") args[4], in("x5") args[5],
                options(nostack),
            );
        }
        ret
    }
}

// ---- libc overrides ----

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, at: *mut libc::timespec) -> c_int {
    if ACTIVE.load(Relaxed) {
        let monotonic = MONOTONIC.load(Relaxed);
        let nanos = match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => (WALL.load(Relaxed)
                + monotonic.cast_signed())
            .max(0)
            .unsigned_abs(),
            // Start the monotonic clock at an uptime of 1000 s.
            _ => monotonic + 1_000_000_000_000,
        };
        // SAFETY: the caller passes a writable timespec.
        unsafe {
            (*at).tv_sec = (nanos / 1_000_000_000).cast_signed();
            (*at).tv_nsec = (nanos % 1_000_000_000).cast_signed();
        }
        return 0;
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    let ret = unsafe {
        raw::syscall6(
            libc::SYS_clock_gettime,
            [c_long::from(clock), at as c_long, 0, 0, 0, 0],
        )
    };
    result(ret) as c_int
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn gettimeofday(at: *mut libc::timeval, _zone: *mut c_void) -> c_int {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `now` is a local, and the caller passes a writable timeval in `at`.
    unsafe {
        clock_gettime(libc::CLOCK_REALTIME, &raw mut now);
        (*at).tv_sec = now.tv_sec;
        (*at).tv_usec = now.tv_nsec / 1000;
    }
    0
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buf: *mut c_void, len: size_t, flags: c_uint) -> ssize_t {
    if ACTIVE.load(Relaxed) {
        return fill(buf, len);
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    let ret = unsafe {
        raw::syscall6(
            libc::SYS_getrandom,
            [
                buf as c_long,
                len.cast_signed() as c_long,
                c_long::from(flags),
                0,
                0,
                0,
            ],
        )
    };
    result(ret) as ssize_t
}

/// libc's `syscall` is variadic. Fixed arguments are ABI-compatible on both supported targets.
///
/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(
    number: c_long,
    a: c_long,
    b: c_long,
    c: c_long,
    d: c_long,
    e: c_long,
    f: c_long,
) -> c_long {
    if number == libc::SYS_getrandom && ACTIVE.load(Relaxed) {
        return fill(a as *mut c_void, b.cast_unsigned() as size_t) as c_long;
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    result(unsafe { raw::syscall6(number, [a, b, c, d, e, f]) })
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn epoll_wait(
    fd: c_int,
    events: *mut libc::epoll_event,
    max: c_int,
    timeout: c_int,
) -> c_int {
    let simulated = ACTIVE.load(Relaxed)
        && PARK.with(|park| {
            if !park.stepping.get() {
                return false;
            }
            park.turns.set(park.turns.get() + 1);
            if park.turns.get() > TURNS_MAX {
                abort("a host is in a busy loop");
            }
            if timeout != 0 {
                park.idle.set(Some(timeout));
                if let Some(root) = &*park.root.borrow() {
                    root.wake_by_ref();
                }
            }
            true
        });
    if simulated {
        // Simulated hosts have no real file descriptors to wait for.
        return 0;
    }
    // epoll_pwait with no mask is epoll_wait, on every architecture.
    // SAFETY: the caller's arguments are forwarded unchanged.
    let ret = unsafe {
        raw::syscall6(
            libc::SYS_epoll_pwait,
            [
                c_long::from(fd),
                events as c_long,
                c_long::from(max),
                c_long::from(timeout),
                0,
                8,
            ],
        )
    };
    result(ret) as c_int
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn eventfd(initial: c_uint, flags: c_int) -> c_int {
    // SAFETY: the caller's arguments are forwarded unchanged.
    let fd = result(unsafe {
        raw::syscall6(
            libc::SYS_eventfd2,
            [c_long::from(initial), c_long::from(flags), 0, 0, 0, 0],
        )
    }) as c_int;
    if ACTIVE.load(Relaxed)
        && let Some((word, bit)) = event_bit(fd)
    {
        word.fetch_or(bit, Relaxed);
    }
    fd
}

fn event_bit(fd: c_int) -> Option<(&'static AtomicU64, u64)> {
    let fd = usize::try_from(fd).ok()?;
    Some((EVENT_FDS.get(fd / 64)?, 1 << (fd % 64)))
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, buf: *const c_void, len: size_t) -> ssize_t {
    if let Some((word, bit)) = event_bit(fd)
        && word.load(Relaxed) & bit != 0
    {
        return len.cast_signed();
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    let ret = unsafe {
        raw::syscall6(
            libc::SYS_write,
            [
                c_long::from(fd),
                buf as c_long,
                len.cast_signed() as c_long,
                0,
                0,
                0,
            ],
        )
    };
    result(ret) as ssize_t
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn close(fd: c_int) -> c_int {
    if let Some((word, bit)) = event_bit(fd) {
        word.fetch_and(!bit, Relaxed);
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    result(unsafe { raw::syscall6(libc::SYS_close, [c_long::from(fd), 0, 0, 0, 0, 0]) }) as c_int
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pthread_create(
    thread: *mut libc::pthread_t,
    attr: *const libc::pthread_attr_t,
    start: extern "C" fn(*mut c_void) -> *mut c_void,
    arg: *mut c_void,
) -> c_int {
    if ACTIVE.load(Relaxed) {
        // Determinism requires a single thread, and no simulated code needs another.
        abort("simulated code tried to start a thread");
    }
    type Real = unsafe extern "C" fn(
        *mut libc::pthread_t,
        *const libc::pthread_attr_t,
        extern "C" fn(*mut c_void) -> *mut c_void,
        *mut c_void,
    ) -> c_int;
    // SAFETY: libc's function has this signature, and the arguments are forwarded unchanged.
    unsafe {
        let real = libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr());
        std::mem::transmute::<*mut c_void, Real>(real)(thread, attr, start, arg)
    }
}

/// Reports a single CPU, so that code does not start threads to work in parallel.
///
/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sched_getaffinity(
    process: libc::pid_t,
    size: size_t,
    processors: *mut libc::cpu_set_t,
) -> c_int {
    if !ACTIVE.load(Relaxed) {
        let args = [c_long::from(process), size as c_long, processors as c_long];
        let [process, size, processors] = args;
        // SAFETY: the caller's arguments are forwarded unchanged.
        let written = result(unsafe {
            raw::syscall6(
                libc::SYS_sched_getaffinity,
                [process, size, processors, 0, 0, 0],
            )
        });
        // The system call returns a byte count, but the libc wrapper returns 0.
        return written.min(0) as c_int;
    }
    // SAFETY: the caller gives `size` writable bytes.
    unsafe {
        processors.cast::<u8>().write_bytes(0, size);
        libc::CPU_SET(0, &mut *processors);
    }
    0
}
