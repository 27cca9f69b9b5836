//! The state of the engine, which scheduled callbacks receive. The `engine` module drives it.

use tokio::runtime::Runtime;

use crate::rng::Rng;
use crate::units::{HostId, MILLI};

/// Highest simulated CPU time of one step, in nanoseconds.
pub const STEP_COST_MAX: u64 = 3 * MILLI;

/// The engine's state for one host.
pub(crate) struct Host {
    pub(crate) runtime: Option<Runtime>,
    /// State of the host's random number generator.
    pub(crate) random: u64,
    pub(crate) timer_version: u64,
    pub(crate) timer_at: Option<u64>,
    /// Offset of the wall clock, in nanoseconds.
    pub(crate) skew: i64,
    /// Time until which the host is busy or paused.
    pub(crate) busy_until: u64,
    /// Simulated CPU time of one step, in nanoseconds.
    pub(crate) step_cost: u64,
}

/// A callback that runs after each step of a host.
type AfterStep = Box<dyn FnMut(&mut Sim, HostId)>;

/// The whole simulation.
pub struct Sim {
    pub(crate) hosts: Vec<Host>,
    pub(crate) seed: u64,
    /// Random numbers for fault injection.
    pub rng: Rng,
    pub(crate) after_step: Option<AfterStep>,
    pub(crate) failure: Option<String>,
    pub(crate) done: bool,
    pub(crate) steps: u64,
}

impl Sim {
    /// Sets the callback that runs after each step of a host.
    pub fn after_step(&mut self, check: impl FnMut(&mut Sim, HostId) + 'static) {
        self.after_step = Some(Box::new(check));
    }

    /// Returns whether the host's process is running.
    pub fn is_up(&self, host: HostId) -> bool {
        self.hosts[host].runtime.is_some()
    }

    /// Sets the offset of the host's wall clock in nanoseconds. The clock jumps immediately.
    pub fn set_skew(&mut self, host: HostId, ahead: i64) {
        self.hosts[host].skew = ahead;
    }

    /// Sets the CPU time of one step in nanoseconds, to simulate a slow processor.
    pub fn set_step_cost(&mut self, host: HostId, cost: u64) {
        self.hosts[host].step_cost = cost;
    }

    /// Fails the seed. Only the first reason is kept.
    pub fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
    }

    /// Marks the seed as complete.
    pub fn done(&mut self) {
        self.done = true;
    }

    /// Returns whether the seed is complete.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Returns the seed.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the reason why the seed failed, if it did.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns the number of steps so far.
    pub fn steps(&self) -> u64 {
        self.steps
    }
}
