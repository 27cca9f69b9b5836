//! State shared by all hosts: simulated time, the event queue, the network and the trace.
//!
//! It is thread-local, because host code accesses it from inside futures. Borrows must be short and
//! must never span a call into host code.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use crate::fabric::{Fabric, NetEvent};
use crate::sim::Sim;
use crate::units::HostId;

/// A scheduled event.
pub enum Event {
    /// The host's next timer.
    Timer { host: HostId, version: u64 },
    /// Wakes a task that is sleeping on the host.
    Wake {
        host: HostId,
        boot: u64,
        waker: Waker,
    },
    /// A network event.
    Net(NetEvent),
    /// A callback on the engine, such as a fault or a step of the scenario.
    Call(Box<dyn FnOnce(&mut Sim)>),
}

struct Scheduled {
    at: u64,
    order: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

/// The shared state of one host.
#[derive(Debug, Default)]
pub struct HostState {
    /// Number of process starts. Events and sockets from an earlier start are ignored.
    pub boot: u64,
    /// Whether the process is running.
    pub up: bool,
    /// Whether the kernel is running, and so refuses connections to closed ports.
    pub powered: bool,
    /// Wakers to fire at the host's next step.
    pub wakes: Vec<Waker>,
}

/// The state shared by all hosts.
pub struct World {
    now: u64,
    orders: u64,
    queue: BinaryHeap<Scheduled>,
    /// Hosts.
    pub hosts: Vec<HostState>,
    /// The host that is currently running.
    pub running: Option<HostId>,
    /// Hosts with pending work.
    pub runnable: Vec<HostId>,
    /// The network.
    pub fabric: Fabric,
    trace: u64,
    traced: u64,
}

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

/// Calls `change` on the world. The closure must not run host code.
pub fn with<T>(change: impl FnOnce(&mut World) -> T) -> T {
    WORLD.with(|world| {
        change(
            world
                .borrow_mut()
                .as_mut()
                .expect("the world is initialized"),
        )
    })
}

/// Returns whether the world is accessible, which it is not during process exit.
pub fn exists() -> bool {
    WORLD.try_with(|world| world.try_borrow().is_ok_and(|world| world.is_some())) == Ok(true)
}

/// Initializes the world.
pub fn make(seed: u64) {
    let world = World {
        now: 0,
        orders: 0,
        queue: BinaryHeap::new(),
        hosts: Vec::new(),
        running: None,
        runnable: Vec::new(),
        fabric: Fabric::new(seed),
        trace: seed,
        traced: 0,
    };
    WORLD.with(|place| *place.borrow_mut() = Some(world));
}

/// Simulated nanoseconds since the start.
pub fn now() -> u64 {
    with(|world| world.now)
}

impl World {
    /// Simulated nanoseconds since the start.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Schedules an event.
    pub fn schedule(&mut self, at: u64, event: Event) {
        self.orders += 1;
        self.queue.push(Scheduled {
            at: at.max(self.now),
            order: self.orders,
            event,
        });
    }

    /// Pops the next event that is due by `until`, and advances time to it.
    pub fn pop(&mut self, until: u64) -> Option<Event> {
        if self.queue.peek()?.at > until {
            return None;
        }
        let next = self.queue.pop()?;
        self.now = next.at;
        Some(next.event)
    }

    /// Advances time without processing events.
    pub fn advance(&mut self, to: u64) {
        self.now = self.now.max(to);
    }

    /// Returns the number of scheduled events.
    pub fn pending(&self) -> usize {
        self.queue.len()
    }

    /// Queues a waker for the host's next step, and makes the host runnable.
    pub fn wake(&mut self, host: HostId, waker: Waker) {
        self.hosts[host].wakes.push(waker);
        self.make_runnable(host);
    }

    /// Marks a running host as having pending work.
    pub fn make_runnable(&mut self, host: HostId) {
        if self.hosts[host].up && !self.runnable.contains(&host) {
            self.runnable.push(host);
        }
    }

    /// Adds a record to the trace hash. The same seed must produce the same records in order.
    pub fn trace(&mut self, kind: u64, a: u64, b: u64) {
        for word in [self.now, kind, a, b] {
            self.trace = (self.trace ^ word)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(29);
        }
        self.traced += 1;
    }

    /// Returns the trace hash and the number of records in it.
    pub fn trace_hash(&self) -> (u64, u64) {
        (self.trace, self.traced)
    }
}

/// Adds to the trace.
pub fn trace(kind: u64, a: u64, b: u64) {
    with(|world| world.trace(kind, a, b));
}

/// Hashes bytes for the trace. Fast, and not cryptographic.
pub fn digest(bytes: &[u8]) -> u64 {
    let mut hash = bytes.len() as u64;
    let (chunks, remainder) = bytes.as_chunks();
    for chunk in chunks {
        let word = u64::from_le_bytes(*chunk);
        hash = (hash ^ word)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(31);
    }
    for byte in remainder {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    }
    hash ^ (hash >> 32)
}

/// Schedules a callback on the engine.
pub fn call_at(at: u64, call: impl FnOnce(&mut Sim) + 'static) {
    with(|world| world.schedule(at, Event::Call(Box::new(call))));
}

/// Schedules a callback on the engine, `nanos` simulated nanoseconds from now.
pub fn after(nanos: u64, call: impl FnOnce(&mut Sim) + 'static) {
    call_at(now() + nanos, call);
}

/// Sleeps for `nanos` simulated nanoseconds. tokio's timers have only millisecond resolution.
pub fn sleep(nanos: u64) -> Sleep {
    Sleep {
        until: with(|world| world.now + nanos),
    }
}

/// See [`sleep`].
pub struct Sleep {
    until: u64,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        with(|world| {
            if world.now >= self.until {
                return Poll::Ready(());
            }
            let host = world.running.expect("polled on a host");
            let boot = world.hosts[host].boot;
            let waker = cx.waker().clone();
            world.schedule(self.until, Event::Wake { host, boot, waker });
            Poll::Pending
        })
    }
}
