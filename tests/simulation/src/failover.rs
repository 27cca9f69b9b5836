//! Simulated failover: the real failure detector and table filter, on the simulated links.
//!
//! The model runs in the engine and only reads the hosts and links. It has its own random numbers,
//! so it does not change the course of a seed.

mod caller;
pub mod host;
mod invariants;
pub mod outage;
mod peer;

use std::cell::Cell;

use self::caller::Caller;
use self::host::Host;
use self::invariants::Skipped;
use self::peer::TICK;
use crate::rng::Rng;
use crate::sim::Sim;
use crate::units::{HostId, MILLI};
use crate::{check, scenario, world};

/// Interval at which tables are read, failures are announced and the invariants are checked.
const ROUND: u64 = 100 * MILLI;
/// Number of hosts that send traffic. It keeps the number of probes linear in the cluster's size.
const CALLERS: usize = 4;

/// Statistics of the checks in which a backend had to be skipped.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Checks of a backend on an unreachable node.
    pub unreachable: u64,
    /// Checks of a dead task.
    pub dead: u64,
    /// Checks of either kind while most managers were down.
    pub without_quorum: u64,
}

thread_local! {
    static COUNTS: Cell<Counts> = Cell::default();
}

/// Returns the statistics so far.
pub fn counts() -> Counts {
    COUNTS.get()
}

/// Starts the traffic and the checks, which continue until the seed ends.
pub fn start(sim: &mut Sim) {
    let machines = scenario::with(|scenario| scenario.machines.clone());
    // The last hosts start as workers, so they tend to outlive the quorum.
    let callers = (0..machines.len()).rev().take(CALLERS);
    let model = Model {
        callers: callers.map(|host| (host, None)).collect(),
        hosts: machines.into_iter().map(Host::new).collect(),
        rng: Rng::new(sim.seed(), "fail-over"),
        next_round: 0,
    };
    model.tick(sim);
}

struct Model {
    hosts: Vec<Host>,
    /// The hosts that send traffic, each with the state of its agent if it has one.
    callers: Vec<(HostId, Option<Caller>)>,
    rng: Rng,
    next_round: u64,
}

impl Model {
    /// Advances the model, now and at every [`TICK`].
    fn tick(mut self, sim: &mut Sim) {
        for host in &mut self.hosts {
            host.observe(sim);
        }
        for (host, caller) in &mut self.callers {
            let agent = self.hosts[*host].agent;
            if caller.as_ref().map(|caller| caller.agent) != agent {
                *caller = agent.map(|agent| Caller::new(*host, agent));
            }
            if let Some(caller) = caller {
                caller.tick(&self.hosts, &mut self.rng);
            }
        }
        if world::now() >= self.next_round {
            self.next_round = world::now() + ROUND;
            self.announce();
            if let Err(reason) = self.check() {
                sim.fail(reason);
            }
        }
        world::after(TICK, |sim| self.tick(sim));
    }

    /// Sends the announcements of failed endpoints that are due.
    fn announce(&mut self) {
        for host in &mut self.hosts {
            let Some(failed) = host.announcement() else {
                continue;
            };
            for caller in self.callers.iter_mut().flat_map(|(_, caller)| caller) {
                caller.send_failures(host, &failed, &mut self.rng);
            }
        }
    }

    /// Checks the backends of every caller that is running.
    fn check(&mut self) -> Result<(), String> {
        let mut skipped = Skipped::default();
        for caller in self.callers.iter_mut().flat_map(|(_, caller)| caller) {
            if self.hosts[caller.host].is_running {
                let tables = caller.read_tables(&self.hosts, ROUND);
                for table in &tables {
                    invariants::check(caller, &self.hosts, table, &mut skipped)?;
                }
            }
        }
        let (mut counts, total) = (counts(), skipped.unreachable + skipped.dead);
        counts.unreachable += skipped.unreachable;
        counts.dead += skipped.dead;
        if total > 0 && 2 * check::serving().len() <= scenario::managers().len() {
            counts.without_quorum += total;
        }
        COUNTS.set(counts);
        Ok(())
    }
}
