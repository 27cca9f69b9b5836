//! The scenario of one seed: its cluster and clients, a period of `faults`, and the checks of `liveness`.

pub mod faults;
mod liveness;

use self::faults::{FAULTS, after_step, inject_faults};
use self::liveness::{POLL_INTERVAL, end_faults, heal};
use crate::machine::Machine;
use crate::process::start;
use crate::rng::Rng;
use crate::scenario::{self, FinalCheck, Recovery, Scenario, with};
use crate::sim::Sim;
use crate::units::{HostId, MILLI, SECOND};
use crate::volumes::ledger;
use crate::workload::{self, Client};
use crate::world::{self, after};
use crate::{certificates, check, failover, pairs, upgrade};

/// The size of a scenario.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Number of managers; 0 derives it from the seed.
    pub managers: usize,
    /// Number of workers; `usize::MAX` derives it from the seed.
    pub agents: usize,
    /// Duration of fault injection, in simulated nanoseconds.
    pub fault_duration: u64,
    /// Whether it is the scenario of restores.
    pub restores: bool,
}

/// Interval at which running tasks write to their volumes.
const WRITE_INTERVAL: u64 = 100 * MILLI;

/// The managers and workers in the scenario of restores.
const RESTORE_CLUSTERS: [(usize, usize); 7] =
    [(1, 0), (1, 1), (1, 3), (1, 1), (3, 1), (1, 1), (1, 3)];

/// Returns the names of the operations and faults whose pairs are recorded.
pub fn paired_kinds(restores: bool) -> Vec<String> {
    let operations = workload::volumes::OPERATIONS.map(|it| format!("{:?}", it.0));
    let mut kinds = Vec::from(operations);
    if restores {
        kinds.extend(workload::restores::OPERATIONS.map(|it| format!("{:?}", it.0)));
    }
    kinds.extend(FAULTS.map(|it| format!("{:?}", it.0)));
    kinds
}

/// Creates the hosts and starts the scenario.
pub fn make(sim: &mut Sim, seed: u64, size: Size) {
    let mut rng = Rng::new(seed, "plan");
    let small = RESTORE_CLUSTERS[seed as usize % RESTORE_CLUSTERS.len()];
    let managers = match size.managers {
        0 if size.restores => small.0,
        0 => 3 + 2 * rng.below(2) as usize,
        given => given,
    };
    let agents = match size.agents {
        usize::MAX if size.restores => small.1,
        usize::MAX if rng.once_in(12) => rng.between(12, 47) as usize,
        usize::MAX => rng.between(1, 6) as usize,
        given => given,
    };
    let machines: Vec<_> = (0..managers + agents)
        .map(|_| Machine::new(seed, sim.add_host()))
        .collect();
    let clients: Vec<_> = (0..2).map(|_| sim.add_host()).collect();
    let client_pause = rng.between(200, 2500) * MILLI;
    // A small cluster gets each fault, and needs time for its restores.
    let fault_pause = if size.restores {
        rng.between(2, 12) * SECOND
    } else {
        1200 * MILLI
    };
    let weights = pairs::weights(seed, &mut rng, &FAULTS);
    scenario::set(Scenario {
        has_adopted: false,
        first_managers: managers,
        clients: clients.clone(),
        machines,
        rng,
        healing: false,
        heal_until: 0,
        fewest_outdated: usize::MAX,
        next: FinalCheck::Updates,
        node_to_remove: None,
        fault_pause,
        client_pause,
        wants_standbys: size.restores,
        restores: size.restores,
        recovery: Recovery::Done,
        weights,
        faults: 0,
    });
    sim.after_step(after_step);
    if size.restores {
        ledger::judge_by_content();
    }
    if !size.restores {
        upgrade::prepare(seed, managers + agents);
    }
    start(sim, 0);
    world::call_at(SECOND / 2, move |sim| form(sim, size));
}

/// Waits for the first manager, then starts the other nodes and the clients.
fn form(sim: &mut Sim, size: Size) {
    if !check::serving().contains(&0) {
        return after(POLL_INTERVAL, move |sim| form(sim, size));
    }
    let all = with(|scenario| scenario.machines.len());
    for host in 1..all {
        let at = world::now() + with(|scenario| scenario.rng.below(2 * SECOND));
        world::call_at(at, move |sim| start(sim, host));
    }
    write_records(sim);
    after(6 * SECOND, inject_faults);
    let end = 6 * SECOND + size.fault_duration;
    if size.restores {
        let (host, seed) = (with(|scenario| scenario.clients[0]), sim.seed());
        sim.boot(host, workload::restores::run(seed));
        after(end, end_faults);
    } else {
        start_clients(sim);
        check_certificates(sim);
        failover::start(sim);
        let seed = sim.seed();
        let period = size.fault_duration / 2;
        after(6 * SECOND, move |_| upgrade::begin(seed, period));
        after(end, heal);
    }
}

fn start_clients(sim: &mut Sim) {
    let clients = with(|scenario| scenario.clients.clone());
    let seed = sim.seed();
    for (number, host) in clients.into_iter().enumerate() {
        let watcher = Client::new(seed, &format!("watch{number}"));
        let one = Client::new(seed, &format!("c{number}a"));
        let two = Client::new(seed, &format!("c{number}b"));
        let admin = (number == 0).then(|| Client::new(seed, "admin"));
        let volumes = (number == 1).then(|| Client::new(seed, "volumes"));
        let sites = (number == 1).then(|| Client::new(seed, "sites"));
        sim.boot(host, async move {
            if let Some(sites) = sites {
                tokio::spawn(sites.run_sites());
            }
            tokio::spawn(watcher.watch());
            tokio::spawn(one.run());
            tokio::spawn(two.run());
            if let Some(admin) = admin {
                admin.administer().await;
            }
            if let Some(volumes) = volumes {
                volumes.use_volumes(seed).await;
            }
        });
    }
}

/// Lets the running tasks write to their volumes, now and at every interval.
fn write_records(sim: &mut Sim) {
    if let Err(reason) = ledger::write_all() {
        sim.fail(reason);
    }
    after(WRITE_INTERVAL, write_records);
}

/// Checks the certificates that the nodes serve, now and at every interval.
fn check_certificates(sim: &mut Sim) {
    let mut running = (0..scenario::machines() as HostId).filter(|host| sim.is_up(*host));
    if let Err(reason) = running.try_for_each(certificates::ledger::check_served) {
        sim.fail(reason);
    }
    after(WRITE_INTERVAL, check_certificates);
}
