//! The discrete-event engine: steps the hosts and advances simulated time.
//!
//! Each host has its own current-thread tokio runtime, and all run on one thread. A step runs a
//! host until its runtime would block; the blocking timeout becomes the host's next timer. A crash
//! drops the runtime, which cancels each task at an await. Time does not advance within a step.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use tokio::runtime::Builder;

use crate::rng::Rng;
use crate::sim::{Host, STEP_COST_MAX, Sim};
use crate::units::{HostId, MICRO, MILLI, WALL_START};
use crate::world::{self, Event, HostState};
use crate::{libc_seam, nodes};

static PANICKED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static PANIC: std::cell::RefCell<Option<String>> = const { std::cell::RefCell::new(None) };
}

/// Installs a hook that records the first panic. Any panic fails the seed.
fn watch_panics() {
    std::panic::set_hook(Box::new(|info| {
        if PANICKED.swap(true, Ordering::Relaxed) {
            return;
        }
        let trace = std::backtrace::Backtrace::force_capture();
        PANIC.with(|place| *place.borrow_mut() = Some(format!("panic: {info}\n{trace}")));
    }));
}

impl Sim {
    /// Creates a simulation without hosts. A process can have only one.
    pub fn new(seed: u64) -> Self {
        watch_panics();
        world::make(seed);
        libc_seam::set_clock(0, WALL_START);
        libc_seam::swap_random(Rng::new(seed, "driver").word());
        libc_seam::activate();
        Self {
            hosts: Vec::new(),
            seed,
            rng: Rng::new(seed, "faults"),
            after_step: None,
            failure: None,
            done: false,
            steps: 0,
        }
    }

    /// Adds a host that is switched off.
    pub fn add_host(&mut self) -> HostId {
        let id = self.hosts.len();
        self.hosts.push(Host {
            runtime: None,
            random: Rng::new(self.seed, &format!("host {id}")).word(),
            timer_version: 0,
            timer_at: None,
            skew: 0,
            busy_until: 0,
            step_cost: 20 * MICRO,
        });
        world::with(|world| world.hosts.push(HostState::default()));
        id
    }

    /// Starts a process on the host.
    pub fn boot(&mut self, host: HostId, main: impl Future<Output = ()> + Send + 'static) {
        assert!(
            self.hosts[host].runtime.is_none(),
            "the host is already running"
        );
        world::with(|world| {
            let state = &mut world.hosts[host];
            state.boot += 1;
            state.up = true;
            state.powered = true;
            state.wakes.clear();
            world.make_runnable(host);
            world.trace(4, host as u64, 1);
        });
        self.enter(host, |sim| {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .max_blocking_threads(1)
                .build()
                .expect("a runtime");
            drop(runtime.spawn(main));
            sim.hosts[host].runtime = Some(runtime);
        });
    }

    /// Spawns a task in the host's process. Does nothing if the host is down.
    pub fn spawn(&mut self, host: HostId, task: impl Future<Output = ()> + Send + 'static) {
        self.enter(host, |sim| {
            if let Some(runtime) = &sim.hosts[host].runtime {
                drop(runtime.spawn(task));
            }
        });
        world::with(|world| world.make_runnable(host));
    }

    /// Kills the host's process like `kill -9`. With `power`, also powers off the machine.
    pub fn crash(&mut self, host: HostId, power: bool) {
        let Some(runtime) = self.hosts[host].runtime.take() else {
            if power {
                world::with(|world| world.hosts[host].powered = false);
            }
            return;
        };
        world::with(|world| {
            world.trace(4, host as u64, 2 + u64::from(power));
            world.hosts[host].powered = !power;
            world.host_ends(host);
            let state = &mut world.hosts[host];
            state.up = false;
        });
        self.enter(host, |_| {
            let guard = runtime.enter();
            nodes::forget(host);
            drop(guard);
            drop(runtime);
        });
        let wakes = world::with(|world| {
            world.runnable.retain(|other| *other != host);
            std::mem::take(&mut world.hosts[host].wakes)
        });
        drop(wakes);
        self.hosts[host].timer_version += 1;
        self.hosts[host].timer_at = None;
    }

    /// Suspends the host for `nanos` nanoseconds, like SIGSTOP followed by SIGCONT.
    pub fn pause(&mut self, host: HostId, nanos: u64) {
        let until = world::now() + nanos;
        let busy = &mut self.hosts[host].busy_until;
        *busy = (*busy).max(until);
    }

    /// Returns whether the host is suspended for longer than a step can take.
    pub fn is_paused(&self, host: HostId) -> bool {
        self.hosts[host].busy_until > world::now() + STEP_COST_MAX
    }

    /// Ends a pause.
    pub fn resume(&mut self, host: HostId) {
        let now = world::now();
        if self.hosts[host].busy_until > now {
            self.hosts[host].busy_until = now;
            self.set_timer(host, now);
        }
    }

    /// Calls `run` with the host's clock and random number stream installed.
    fn enter<T>(&mut self, host: HostId, run: impl FnOnce(&mut Self) -> T) -> T {
        let now = world::with(|world| {
            world.running = Some(host);
            world.now()
        });
        libc_seam::set_clock(now, WALL_START + self.hosts[host].skew);
        let outer = libc_seam::swap_random(self.hosts[host].random);
        let value = run(self);
        self.hosts[host].random = libc_seam::swap_random(outer);
        libc_seam::set_clock(now, WALL_START);
        world::with(|world| world.running = None);
        value
    }

    /// Runs until the given time, or until the seed fails or completes.
    pub fn run_until(&mut self, until: u64) {
        while self.failure.is_none() && !self.done {
            let runnable = world::with(|world| std::mem::take(&mut world.runnable));
            for host in runnable {
                self.step(host);
                self.note_panic();
            }
            if world::with(|world| !world.runnable.is_empty()) {
                continue;
            }
            let Some(event) = world::with(|world| world.pop(until)) else {
                world::with(|world| world.advance(until));
                return;
            };
            self.dispatch(event);
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Timer { host, version } => {
                if self.hosts[host].timer_version == version {
                    self.hosts[host].timer_at = None;
                    world::with(|world| world.make_runnable(host));
                }
            }
            Event::Wake { host, boot, waker } => world::with(|world| {
                if world.hosts[host].boot == boot && world.hosts[host].up {
                    world.wake(host, waker);
                }
            }),
            Event::Net(event) => world::with(|world| world.net(event)),
            Event::Call(call) => call(self),
        }
    }

    fn note_panic(&mut self) {
        if PANICKED.load(Ordering::Relaxed) && self.failure.is_none() {
            let reason = PANIC.with(|place| place.borrow_mut().take());
            self.fail(reason.unwrap_or_else(|| "a panic".to_owned()));
        }
    }

    fn step(&mut self, host: HostId) {
        let now = world::now();
        if self.hosts[host].runtime.is_none() {
            return;
        }
        if self.hosts[host].busy_until > now {
            let at = self.hosts[host].busy_until;
            return self.set_timer(host, at);
        }
        self.steps += 1;
        let before = libc_seam::drawn();
        let idle = self.enter(host, |sim| {
            let Some(runtime) = &sim.hosts[host].runtime else {
                return None;
            };
            libc_seam::begin_step();
            let caught = std::panic::catch_unwind(AssertUnwindSafe(|| {
                runtime.block_on(UntilIdle { host });
            }));
            let idle = libc_seam::end_step();
            if caught.is_err() {
                PANICKED.store(true, Ordering::Relaxed);
            }
            idle
        });
        world::trace(5, host as u64, libc_seam::drawn() - before);
        let cost = self.hosts[host].step_cost;
        self.hosts[host].busy_until = now + cost;
        if let Some(timeout) = idle
            && let Ok(timeout) = u64::try_from(timeout)
        {
            self.set_timer(host, (now + timeout * MILLI).max(now + cost));
        } else {
            self.hosts[host].timer_version += 1;
            self.hosts[host].timer_at = None;
        }
        if let Some(mut check) = self.after_step.take() {
            check(self, host);
            self.after_step.get_or_insert(check);
        }
    }

    fn set_timer(&mut self, host: HostId, at: u64) {
        let state = &mut self.hosts[host];
        if state.timer_at == Some(at) {
            return;
        }
        state.timer_at = Some(at);
        state.timer_version += 1;
        let version = state.timer_version;
        world::with(|world| world.schedule(at, Event::Timer { host, version }));
    }
}

/// A future that fires the host's pending wakers and completes when its runtime is idle.
struct UntilIdle {
    host: HostId,
}

impl Future for UntilIdle {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let wakes = world::with(|world| std::mem::take(&mut world.hosts[self.host].wakes));
        for waker in wakes {
            waker.wake();
        }
        if libc_seam::idle_or_wake(cx.waker()) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}
