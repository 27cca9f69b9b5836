//! The scenario of one seed: cluster size, fault schedule, healing and the final liveness checks.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::v1::NodeState;
use swarm_store::Consensus as _;

use crate::machine::Machine;
use crate::process::{REMOVED_AFTER, start, start_later, stop};
use crate::rng::Rng;
use crate::scenario::{
    self, Fault, FinalCheck, Scenario, healing, machine_of, managers, stale, with,
};
use crate::sim::{STEP_COST_MAX, Sim};
use crate::units::{HostId, MICRO, MILLI, SECOND};
use crate::volumes::ledger;
use crate::workload::{self, Client};
use crate::world::{self, after};
use crate::{certificates, check, failover, nodes, pairs, updates};

/// The size of a scenario.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Number of managers; 0 derives it from the seed.
    pub managers: usize,
    /// Number of workers; `usize::MAX` derives it from the seed.
    pub agents: usize,
    /// Duration of fault injection, in simulated nanoseconds.
    pub fault_duration: u64,
}

/// Time limit for convergence after all faults have ended.
const HEAL_LIMIT: u64 = 120 * SECOND;
/// Limit of pending events. Exceeding it indicates an unbounded backlog.
const EVENTS_MAX: usize = 100_000;
/// Limit of bytes in flight across all connections.
const BYTES_MAX: usize = 64 << 20;
/// On average, one in this many votes is followed by a power cut.
const VOTES: u64 = 12;
/// On average, one in this many entries breaks all connections of the first host to apply it.
const COMMITS: u64 = 150;
/// On average, one in this many phase changes of a move causes a fault on its source or target.
const PHASES: u64 = 4;
/// Interval at which running tasks write to their volumes.
const WRITE_INTERVAL: u64 = 100 * MILLI;
/// Interval between convergence checks.
const POLL_INTERVAL: u64 = 200 * MILLI;

/// Time limit for marking an unreachable node down (see `swarm_proto::defaults::HEARTBEAT`).
const DOWN_WITHIN: u64 = 5 * SECOND;

/// Round trips between regions that extend [`DOWN_WITHIN`] and [`REMOVED_AFTER`].
const DOWN_ROUND_TRIPS: u64 = 30;
const REMOVED_ROUND_TRIPS: u64 = 8;
/// Duration of the calm period of a seed with regions.
const CALM_DURATION: u64 = 30 * SECOND;

/// Session lifetime that resets an agent's reconnect backoff (see `SESSION_BACKOFF_MAX`).
const BACKOFF_RESET: u64 = 9 * SECOND;
/// Duration of a manager's hang; longer than any timeout that waits for a manager.
const HANG_DURATION: u64 = 10 * SECOND;

/// Base weights of the faults, which each seed then randomizes.
const FAULTS: [(Fault, u64); 17] = [
    (Fault::Kill, 15),
    (Fault::PowerCut, 15),
    (Fault::Partition, 14),
    (Fault::Isolate, 9),
    (Fault::Reset, 8),
    (Fault::Loss, 6),
    (Fault::SlowDisk, 6),
    (Fault::StalledDisk, 4),
    (Fault::FailingDisk, 3),
    (Fault::Pause, 6),
    (Fault::SlowNode, 4),
    (Fault::Skew, 4),
    (Fault::Replace, 3),
    (Fault::ContainerEnds, 13),
    (Fault::Leave, 4),
    (Fault::RemoveWorker, 4),
    (Fault::LoseLog, 4),
];

/// Returns the names of the operations and faults whose pairs are recorded.
pub fn paired_kinds() -> Vec<String> {
    let operations = workload::volumes::OPERATIONS
        .iter()
        .map(|it| format!("{:?}", it.0));
    operations
        .chain(FAULTS.iter().map(|it| format!("{:?}", it.0)))
        .collect()
}

/// Creates the hosts and starts the scenario.
pub fn make(sim: &mut Sim, seed: u64, size: Size) {
    let mut rng = Rng::new(seed, "plan");
    let managers = match size.managers {
        0 => 3 + 2 * rng.below(2) as usize,
        given => given,
    };
    let agents = match size.agents {
        usize::MAX if rng.once_in(12) => rng.between(12, 47) as usize,
        usize::MAX => rng.between(1, 6) as usize,
        given => given,
    };
    let machines: Vec<_> = (0..managers + agents)
        .map(|_| Machine::new(seed, sim.add_host()))
        .collect();
    let clients: Vec<_> = (0..2).map(|_| sim.add_host()).collect();
    let client_pause = rng.between(200, 2500) * MILLI;
    let weights = rng.stress(&FAULTS);
    scenario::set(Scenario {
        first_managers: managers,
        clients: clients.clone(),
        machines,
        rng,
        healing: false,
        heal_until: 0,
        next: FinalCheck::Updates,
        node_to_remove: None,
        fault_duration: size.fault_duration,
        client_pause,
        weights,
        faults: 0,
    });
    sim.after_step(after_step);
    start(sim, 0);
    world::call_at(SECOND / 2, form);
}

/// Waits for the first manager, then starts the other nodes and the clients.
fn form(sim: &mut Sim) {
    if !check::serving().contains(&0) {
        return after(POLL_INTERVAL, form);
    }
    let all = with(|scenario| scenario.machines.len());
    for host in 1..all {
        let at = world::now() + with(|scenario| scenario.rng.below(2 * SECOND));
        world::call_at(at, move |sim| start(sim, host));
    }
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
                volumes.use_volumes().await;
            }
        });
    }
    write_records(sim);
    check_certificates(sim);
    failover::start(sim);
    after(6 * SECOND, inject_faults);
    let end = with(|scenario| scenario.fault_duration);
    after(6 * SECOND + end, heal);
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

/// Returns whether this host may lose its Raft log. No cluster survives losing a majority of logs,
/// so the previously affected manager must have been replaced by a voter first.
fn may_lose(sim: &Sim, host: HostId) -> bool {
    if !sim.is_up(host) || nodes::node(host).is_none() {
        return false;
    }
    let managers = managers();
    let Some(state) = check::newest() else {
        return false;
    };
    if managers.contains(&host) && (managers.len() < 3 || !stale(&state).is_empty()) {
        return false;
    }
    let raft_id = |host: &HostId| {
        nodes::node(*host)?
            .with_membership(|member| member.with_manager(|manager| manager.raft().raft_id()))
    };
    let serve: Option<BTreeSet<u64>> = managers.iter().map(|host| raft_id(host)?).collect();
    let voters = check::leader().and_then(nodes::node).and_then(|node| {
        node.with_membership(|member| member.with_manager(|manager| manager.raft().members()))
    });
    let voters = voters.flatten().map(|members| {
        let voters = members
            .iter()
            .filter(|member| member.voter && member.reachable);
        voters.map(|member| member.raft_id).collect()
    });
    serve.is_some() && serve == voters
}

/// Replaces a machine with an empty one at the same address.
fn replace(sim: &mut Sim, host: HostId, pause: u64) {
    if !may_lose(sim, host) {
        return;
    }
    sim.crash(host, true);
    check::gone(host);
    machine_of(host).wipe();
    start_later(host, pause);
}

/// Deletes a manager's Raft directory and restarts it shortly after.
fn lose_log(sim: &mut Sim, host: HostId, pause: u64) {
    if !managers().contains(&host) || !may_lose(sim, host) {
        return;
    }
    sim.crash(host, false);
    check::gone(host);
    if let Err(error) = machine_of(host).lose_log() {
        tracing::info!(%error, "cannot delete the Raft log");
    }
    start_later(host, pause / 8);
}

/// Makes the node leave the cluster. It later rejoins under a new ID.
fn leave(sim: &mut Sim, host: HostId) {
    if !may_lose(sim, host) {
        return;
    }
    let Some(node) = nodes::node(host) else {
        return;
    };
    sim.spawn(host, async move {
        if let Err(status) = node.leave(true).await {
            tracing::info!(%status, "leaving the cluster failed");
        }
    });
}

/// Asks the administrator client to remove this running worker.
fn remove_worker(host: HostId) {
    if managers().contains(&host) {
        return;
    }
    let id = nodes::node(host)
        .and_then(|node| node.with_membership(|member| member.identity.node_id().to_string()));
    if let Some(id) = id {
        with(|scenario| scenario.node_to_remove = Some(id));
    }
}

/// Checks the invariants after a step of `host`, then injects the faults that the step triggers.
fn after_step(sim: &mut Sim, host: HostId) {
    let step = check::after_step(sim, host);
    if step.voted {
        voted(sim, host);
    }
    if step.committed {
        committed(host);
    }
    if let Some(hosts) = ledger::take_advanced() {
        move_advanced(hosts);
    }
}

/// Sometimes injects a fault on one of a move's nodes. Its phases are so short that faults at
/// random times would rarely hit them.
fn move_advanced(hosts: [HostId; 2]) {
    let (is_due, host, delay) = with(|Scenario { rng, .. }| {
        let host = hosts[rng.below(2) as usize];
        (rng.once_in(PHASES), host, rng.around(40 * MILLI))
    });
    if is_due {
        after(delay, move |sim| inject_fault(sim, Some(host)));
    }
}

/// Sometimes cuts the power right after a manager has voted, to test that votes are durable.
fn voted(sim: &mut Sim, host: HostId) {
    if !healing() && with(|scenario| scenario.rng.once_in(VOTES)) {
        let pause = with(|scenario| scenario.rng.around(SECOND));
        stop(sim, host, true, pause);
    }
}

/// Sometimes breaks the connections of the first host to apply an entry, so that the client cannot
/// learn the outcome of its write.
fn committed(host: HostId) {
    if healing() || !with(|scenario| scenario.rng.once_in(COMMITS)) {
        return;
    }
    world::with(|world| {
        for conn in world.fabric.open() {
            if world.fabric.is_end(conn, host) {
                world.break_connection(conn);
            }
        }
    });
}

/// Makes a random container on the host exit.
fn end_container(sim: &mut Sim, host: HostId) {
    let machine = machine_of(host);
    let tasks: Vec<_> = machine
        .runtime
        .look(|state| state.containers.keys().cloned().collect());
    let code = sim.rng.below(2) as i32;
    if let Some(task) = sim.rng.pick(&tasks).cloned() {
        let runtime = Arc::clone(&machine.runtime);
        sim.spawn(host, async move { runtime.exit(&task, code) });
    }
}

/// Injects one random fault and schedules the next.
fn inject_faults(sim: &mut Sim) {
    if !healing() {
        inject_fault(sim, None);
        let pause = with(|scenario| scenario.rng.around(1200 * MILLI));
        after(pause, inject_faults);
    }
}

/// Injects one random fault on `victim`, or else on a random host.
fn inject_fault(sim: &mut Sim, victim: Option<HostId>) {
    if healing() {
        return;
    }
    let (fault, direction, mut host, other, length) = with(|scenario| {
        scenario.faults += 1;
        let machines = scenario.machines.len() as u64;
        let all = machines + scenario.clients.len() as u64;
        let among = if scenario.rng.once_in(2) {
            scenario.first_managers as u64
        } else {
            machines
        };
        let host = scenario.rng.below(among) as usize;
        let other = scenario.rng.below(all) as usize;
        let length = scenario.rng.around(3 * SECOND);
        let fault = scenario.rng.weighted(&scenario.weights);
        let direction = scenario.rng.below(3);
        (fault, direction, host, other, length)
    });
    // Target the leader more often than other hosts.
    if let Some(leader) = check::leader()
        && sim.rng.once_in(4)
    {
        host = leader;
    }
    let host = victim.unwrap_or(host);
    let machine = machine_of(host);
    tracing::info!(
        ?fault,
        host,
        other,
        length = length / MILLI,
        "injecting a fault"
    );
    pairs::begin(fault);
    match fault {
        Fault::Kill => stop(sim, host, false, length),
        Fault::PowerCut => stop(sim, host, true, length),
        Fault::Partition => cut(host, other, direction, length),
        Fault::Isolate => {
            let host_count = with(|scenario| scenario.machines.len() + scenario.clients.len());
            for other in 0..host_count {
                cut(host, other, direction, length);
            }
        }
        Fault::Reset => world::with(|world| {
            let open = world.fabric.open();
            for _ in 0..3 {
                if let Some(conn) = sim.rng.pick(&open) {
                    world.break_connection(*conn);
                }
            }
        }),
        Fault::Loss => {
            let loss = sim.rng.between(10_000, 300_000);
            world::with(|world| world.fabric.link(host, other).loss = loss);
            after(length, move |_| {
                world::with(|world| world.fabric.link(host, other).loss = 0);
            });
        }
        Fault::SlowDisk => {
            machine
                .disk_faults
                .set_slow(Some(sim.rng.between(MILLI, 200 * MILLI)));
            after(length, move |_| machine.disk_faults.set_slow(None));
        }
        Fault::StalledDisk => machine.disk_faults.stall(world::now() + length),
        Fault::FailingDisk => {
            machine.disk_faults.set_failing(true);
            // A process that does not write never crashes and restarts, so clear the fault later.
            after(10 * SECOND, move |_| machine.disk_faults.set_failing(false));
        }
        Fault::Pause => sim.pause(host, length),
        Fault::SlowNode => {
            let cost = sim.rng.between(200 * MICRO, STEP_COST_MAX);
            sim.set_step_cost(host, cost);
            after(length, move |sim| sim.set_step_cost(host, 20 * MICRO));
        }
        Fault::Skew => {
            let ahead = sim.rng.between(0, 7200 * SECOND) as i64 - 3600 * SECOND as i64;
            sim.set_skew(host, ahead);
            certificates::ledger::skewed(length);
            after(length, move |sim| sim.set_skew(host, 0));
        }
        Fault::Replace => replace(sim, host, length),
        Fault::Leave => leave(sim, host),
        Fault::RemoveWorker => remove_worker(host),
        Fault::LoseLog => lose_log(sim, host, length),
        Fault::ContainerEnds => end_container(sim, host),
    }
    let (events, bytes) = world::with(|world| (world.pending(), world.fabric.outstanding()));
    if events > EVENTS_MAX || bytes > BYTES_MAX {
        sim.fail(format!(
            "unbounded backlog: {events} pending events, {bytes} bytes in flight"
        ));
    }
}

fn cut(one: HostId, other: HostId, direction: u64, length: u64) {
    if one == other {
        return;
    }
    let set = move |cut| {
        world::with(|world| {
            if direction != 1 {
                world.set_cut(one, other, cut);
            }
            if direction != 2 {
                world.set_cut(other, one, cut);
            }
        });
    };
    set(true);
    after(length, move |_| set(false));
}

/// Ends all faults and starts waiting for convergence.
fn heal(sim: &mut Sim) {
    tracing::info!("ending all faults");
    with(|scenario| {
        scenario.healing = true;
        scenario.heal_until = world::now() + HEAL_LIMIT;
    });
    let (machines, clients) =
        with(|scenario| (scenario.machines.clone(), scenario.clients.clone()));
    let all = machines.len() + clients.len();
    world::with(|world| {
        for one in 0..all {
            for other in 0..all {
                world.set_cut(one, other, false);
                world.fabric.link(one, other).loss = 0;
            }
        }
    });
    for machine in machines {
        machine.disk_faults.set_slow(None);
        machine.disk_faults.set_failing(false);
        sim.set_skew(machine.host, 0);
        sim.set_step_cost(machine.host, 20 * MICRO);
        sim.resume(machine.host);
        start(sim, machine.host);
    }
    check_convergence(sim);
}

fn check_convergence(sim: &mut Sim) {
    match not_converged(sim) {
        None => match with(|scenario| scenario.next) {
            FinalCheck::Updates => check_updates(sim),
            FinalCheck::Calm => check_calm(),
            FinalCheck::Hang => hang(sim),
            FinalCheck::PowerLoss => check_power_loss(sim),
            FinalCheck::Removal => check_removal(sim),
            FinalCheck::Outage => failover::outage::begin(sim),
        },
        Some(reason) if world::now() > with(|scenario| scenario.heal_until) => {
            sim.fail(format!(
                "{} s after all faults have ended: {reason}",
                HEAL_LIMIT / SECOND
            ));
        }
        Some(_) => after(POLL_INTERVAL, check_convergence),
    }
}

fn and_then(next: FinalCheck) {
    with(|scenario| {
        scenario.next = next;
        scenario.heal_until = world::now() + HEAL_LIMIT;
    });
    after(POLL_INTERVAL, check_convergence);
}

/// Starts the client that updates a generated service. The next convergence check waits for it.
fn check_updates(sim: &mut Sim) {
    let client = Client::new(sim.seed(), "updates");
    sim.spawn(with(|scenario| scenario.clients[0]), client.run_updates());
    let next = match round_trip_max() {
        0 => FinalCheck::Hang,
        _ => FinalCheck::Calm,
    };
    after(BACKOFF_RESET, move |_| and_then(next));
}

fn round_trip_max() -> u64 {
    world::with(|world| world.fabric.regions.round_trip_max())
}

/// Checks that the leader keeps its term and no node is marked down while nothing fails.
fn check_calm() {
    tracing::info!("beginning a calm period");
    check::forbid_down_nodes();
    let leadership = || (check::leader(), check::with(|checker| checker.counts.terms));
    let before = leadership();
    after(CALM_DURATION, move |sim| {
        let now = leadership();
        if now != before {
            sim.fail(format!(
                "an election without a fault: (leader, terms) went from {before:?} to {now:?}"
            ));
        }
        and_then(FinalCheck::Hang);
    });
}

/// Picks a random worker and returns its host and node ID.
fn some_worker(sim: &mut Sim) -> Option<(HostId, String)> {
    let managers = managers();
    let all = with(|scenario| scenario.machines.len());
    let workers: Vec<HostId> = (0..all).filter(|host| !managers.contains(host)).collect();
    let host = *sim.rng.pick(&workers)?;
    let node = nodes::node(host)?;
    let id = node.with_membership(|member| member.identity.node_id().to_string())?;
    Some((host, id))
}

fn jump(sim: &mut Sim, host: HostId) {
    let ahead = sim.rng.between(0, 7200 * SECOND) as i64 - 3600 * SECOND as i64;
    tracing::info!(host, ahead = ahead / SECOND as i64, "a clock jumps");
    sim.set_skew(host, ahead);
}

/// Suspends a manager while its kernel keeps running. Its agents must fail over before they are
/// marked down.
fn hang(sim: &mut Sim) {
    check::forbid_down_nodes();
    let leader = check::leader().filter(|_| sim.rng.once_in(2));
    let host = leader.or_else(|| sim.rng.pick(&managers()).copied());
    let node = host.and_then(nodes::node);
    let id =
        node.and_then(|node| node.with_membership(|member| member.identity.node_id().to_string()));
    if let (Some(host), Some(id)) = (host, id) {
        tracing::info!(host, "suspending a manager, with no other faults");
        check::may_be_down(&id);
        sim.pause(host, HANG_DURATION);
    }
    after(HANG_DURATION, |_| and_then(FinalCheck::PowerLoss));
}

/// Makes clocks jump, which must have no effect, and checks that a powered-off worker is marked
/// down.
fn check_power_loss(sim: &mut Sim) {
    check::forbid_down_nodes();
    let managers = managers();
    for _ in 0..4 {
        let leader = check::leader().filter(|_| sim.rng.once_in(2));
        let host = leader.or_else(|| sim.rng.pick(&managers).copied());
        if let Some(host) = host {
            after(sim.rng.below(8 * SECOND), move |sim| jump(sim, host));
        }
    }
    let Some((host, id)) = some_worker(sim) else {
        return and_then(FinalCheck::Outage);
    };
    after(2 * SECOND, move |sim| {
        tracing::info!(host, "cutting a worker's power, with no other faults");
        check::may_be_down(&id);
        sim.crash(host, true);
        machine_of(host).lose_power(&mut sim.rng);
        if let Some(leader) = check::leader() {
            jump(sim, leader);
        }
        let limit = DOWN_WITHIN + DOWN_ROUND_TRIPS * round_trip_max();
        after(limit, move |sim| {
            let node = check::newest().and_then(|state| state.node(&id).cloned());
            let status = node.and_then(|node| Some(node.status.as_ref()?.state()));
            if status != Some(NodeState::Down) {
                let seconds = limit / SECOND;
                sim.fail(format!(
                    "{seconds} s after h{host} lost power, its node {id} is {status:?}"
                ));
            }
            start(sim, host);
            and_then(FinalCheck::Removal);
        });
    });
}

/// Removes a running worker, which must lose its session. It then rejoins under a new ID.
fn check_removal(sim: &mut Sim) {
    let Some((host, id)) = some_worker(sim) else {
        return and_then(FinalCheck::Outage);
    };
    check::may_be_down(&id);
    with(|scenario| scenario.node_to_remove = Some(id.clone()));
    await_removal(host, id, world::now() + HEAL_LIMIT);
}

fn await_removal(host: HostId, id: String, until: u64) {
    after(POLL_INTERVAL, move |sim| {
        if !check::removed(&id) {
            if world::now() > until {
                sim.fail(format!("node {id} was not removed"));
            }
            return await_removal(host, id, until);
        }
        let limit = REMOVED_AFTER + REMOVED_ROUND_TRIPS * round_trip_max();
        after(limit, move |sim| {
            let session = nodes::node(host).and_then(|node| {
                node.with_membership(|member| {
                    let is_it = member.identity.node_id().to_string() == id;
                    let session = member.agent.session().borrow().manager.clone();
                    session.filter(|_| is_it)
                })
            });
            if let Some(Some(manager)) = session {
                sim.fail(format!(
                    "node {id} was removed, and h{host} still has a session with {manager}"
                ));
            }
            and_then(FinalCheck::Outage);
        });
    });
}

/// Returns why the cluster has not converged, or `None` if it has.
fn not_converged(sim: &Sim) -> Option<String> {
    let machines = with(|scenario| scenario.machines.clone());
    for machine in &machines {
        let host = machine.host;
        let member = nodes::node(host).and_then(|node| node.with_membership(|_| ()));
        if !sim.is_up(host) || member.is_none() {
            return Some(format!("h{host} is not in the cluster"));
        }
    }
    for host in managers() {
        if !check::serving().contains(&host) {
            return Some(format!(
                "h{host} should be a manager, but its manager is not running"
            ));
        }
    }
    if check::leader().is_none() {
        return Some("there is no leader".to_owned());
    }
    if let Some(reason) = check::newest().and_then(|state| updates::ledger::unsettled(&state)) {
        return Some(reason);
    }
    if !workload::all_verified() {
        return Some(format!(
            "clients {:?} have not verified their objects",
            workload::unverified()
        ));
    }
    let managers = managers();
    let mut states = check::states();
    states.retain(|(host, _)| managers.contains(host));
    let newest = states.iter().map(|(_, state)| state.index()).max()?;
    for (host, state) in &states {
        if state.index() != newest {
            return Some(format!("h{host} is at {}, not at {newest}", state.index()));
        }
        if !check::same_objects(state, &states[0].1) {
            return Some(format!(
                "h{host} has a different state from h{}",
                states[0].0
            ));
        }
    }
    let state = &states.first()?.1;
    crate::goal::missing(state, &machines)
}
