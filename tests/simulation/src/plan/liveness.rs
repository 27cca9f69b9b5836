//! Ends the faults, and checks that the cluster converges and then meets its time limits.

use swarm_proto::v1::NodeState;

use crate::process::{REMOVED_AFTER, start};
use crate::scenario::{FinalCheck, machine_of, managers, with};
use crate::sim::Sim;
use crate::units::{HostId, MICRO, MILLI, SECOND};
use crate::workload::{self, Client};
use crate::world::{self, after};
use crate::{check, failover, nodes, updates};

/// Time limit for convergence after all faults have ended.
const HEAL_LIMIT: u64 = 120 * SECOND;
/// Time limit for each further step of a rolling update, which may have dozens of slots.
const UPDATE_STEP_LIMIT: u64 = 20 * SECOND;
/// Interval between convergence checks.
pub(super) const POLL_INTERVAL: u64 = 200 * MILLI;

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

/// Ends all faults and starts waiting for convergence.
pub(super) fn heal(sim: &mut Sim) {
    end_faults(sim);
    check_convergence(sim);
}

pub(super) fn end_faults(sim: &mut Sim) {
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
}

/// Extends the time limit whenever fewer tasks are outdated than ever before.
fn follow_rolling_updates() {
    let Some(outdated) = check::newest().map(|state| crate::goal::outdated_tasks(&state)) else {
        return;
    };
    with(|scenario| {
        if outdated < scenario.fewest_outdated {
            scenario.fewest_outdated = outdated;
            scenario.heal_until = scenario.heal_until.max(world::now() + UPDATE_STEP_LIMIT);
        }
    });
}

fn check_convergence(sim: &mut Sim) {
    if world::now() + UPDATE_STEP_LIMIT > with(|scenario| scenario.heal_until) {
        follow_rolling_updates();
    }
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
        scenario.fewest_outdated = usize::MAX;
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
        if let Some(undone) = crate::upgrade::missing(state) {
            return Some(format!("on h{host}, {undone}"));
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
