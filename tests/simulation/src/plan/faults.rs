//! Injects faults, at random times and right after the steps that they would harm most.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_store::Consensus as _;

use crate::process::{start_later, stop};
use crate::scenario::{Fault, Recovery, Scenario, healing, machine_of, managers, stale, with};
use crate::sim::{STEP_COST_MAX, Sim};
use crate::units::{HostId, MICRO, MILLI, SECOND};
use crate::volumes::ledger;
use crate::world::{self, after};
use crate::{certificates, check, nodes, pairs};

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

/// Base weights of the faults, which each seed then randomizes.
pub(super) const FAULTS: [(Fault, u64); 17] = [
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

/// Returns whether this host may lose its Raft log. No cluster survives losing a majority of logs,
/// so the previously affected manager must have been replaced by a voter first.
pub fn may_lose(host: HostId) -> bool {
    if nodes::node(host).is_none() || with(|scenario| scenario.recovery != Recovery::Done) {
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

/// Returns whether the host can suffer the fault now, in a way that the cluster must survive.
fn is_possible(fault: Fault, host: HostId) -> bool {
    match fault {
        Fault::Replace | Fault::Leave => may_lose(host),
        Fault::LoseLog => managers().contains(&host) && may_lose(host),
        Fault::RemoveWorker => !managers().contains(&host),
        _ => with(|scenario| scenario.recovery != Recovery::State),
    }
}

/// Replaces a machine with an empty one at the same address.
pub fn replace(sim: &mut Sim, host: HostId, pause: u64) {
    sim.crash(host, true);
    check::gone(host);
    machine_of(host).wipe();
    start_later(host, pause);
}

/// Deletes a manager's Raft directory and restarts it shortly after.
fn lose_log(sim: &mut Sim, host: HostId, pause: u64) {
    sim.crash(host, false);
    check::gone(host);
    if let Err(error) = machine_of(host).lose_log() {
        tracing::info!(%error, "cannot delete the Raft log");
    }
    start_later(host, pause / 8);
}

/// Makes the node leave the cluster. It later rejoins under a new ID.
fn leave(sim: &mut Sim, host: HostId) {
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
    let id = nodes::node(host)
        .and_then(|node| node.with_membership(|member| member.identity.node_id().to_string()));
    if let Some(id) = id {
        with(|scenario| scenario.node_to_remove = Some(id));
    }
}

/// Checks the invariants after a step of `host`, then injects the faults that the step triggers.
pub(super) fn after_step(sim: &mut Sim, host: HostId) {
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
pub(super) fn inject_faults(sim: &mut Sim) {
    if !healing() {
        inject_fault(sim, None);
        let pause = with(|scenario| scenario.rng.around(scenario.fault_pause));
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
    if !is_possible(fault, host) {
        return;
    }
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
