//! Performs the operator's steps with the commands that a user would run.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::disasters;
use super::stack::{STACK, Service};
use super::step::{Fault, Move, Party, Step};
use super::world::World;
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{CONSOLE, HOSTS};

/// Part of the refusal to move a volume to a node that has one of the same name.
const NAME_TAKEN: &str = "already has";

/// Performs a step and repairs its faults. Returns whether it completed a move.
pub(super) fn perform(world: &mut World, step: &Step) -> Result<bool> {
    match *step {
        Step::Deploy => world.deploy()?,
        Step::Update(service) => run(world, &update(service))?,
        Step::Rollback(service) => {
            run(world, &update(service))?;
            run(
                world,
                &format!("swarm service rollback -d {}", service.name()),
            )?;
        }
        Step::Scale(service, replicas) => scale(world, service, replicas)?,
        Step::Redeploy { without } => redeploy(world, without)?,
        Step::Drain { host, move_volumes } => drain(world, host, move_volumes)?,
        Step::Rebalance => run(world, "swarm rebalance")?,
        Step::Move {
            which,
            fault,
            after,
        } => {
            return move_volume(world, which, fault.map(|fault| (fault, after)));
        }
        Step::Prune(host) => prune(world, host)?,
        Step::Rejoin { host, remove_first } => rejoin(world, host, remove_first)?,
        Step::RestoreVolume => restore_volume(world)?,
        Step::RestoreCluster(which) => return restore_cluster(world, which),
        Step::Recover => world.recover()?,
        Step::LoseNode {
            host,
            fresh,
            returns,
        } => disasters::lose_node(world, host, fresh, returns)?,
        Step::LoseCluster(fresh) => disasters::lose_cluster(world, fresh)?,
        Step::Kill(host) => restart(world, host)?,
        Step::PowerCut { host, until_down } => cut_power(world, host, until_down)?,
    }
    Ok(false)
}

/// Runs a script on the console. It is repeated, because the managers may be electing a leader.
fn run(world: &World, script: &str) -> Result<()> {
    world.wait_sh(CONSOLE, script).map(drop)
}

fn update(service: Service) -> String {
    format!("swarm service update -d --force {}", service.name())
}

fn scale(world: &mut World, service: Service, replicas: u64) -> Result<()> {
    world.replicas.insert(service, replicas);
    run(
        world,
        &format!("swarm service scale -d {}={replicas}", service.name()),
    )
}

fn prune(world: &World, host: &str) -> Result<()> {
    world.sh(host, "swarm volume prune --all --force").map(drop)
}

fn restart(world: &mut World, host: &str) -> Result<()> {
    world.cluster.kill(host)?;
    world.cluster.start(host)?;
    world.cluster.wait_ready(WAIT_TIMEOUT)
}

fn cut_power(world: &mut World, host: &str, until_down: bool) -> Result<()> {
    world.cluster.power_off(host)?;
    if until_down {
        world.wait_down(host)?;
    }
    world.cluster.power_on(host)?;
    world.cluster.wait_ready(WAIT_TIMEOUT)
}

fn redeploy(world: &mut World, without: Option<&str>) -> Result<()> {
    if let Some(host) = without {
        world.cluster.power_off(host)?;
        world.wait_down(host)?;
    }
    run(world, &format!("swarm stack rm {STACK}"))?;
    world.deploy()?;
    if let Some(host) = without {
        world.cluster.power_on(host)?;
    }
    world.cluster.wait_ready(WAIT_TIMEOUT)
}

fn drain(world: &World, host: &str, move_volumes: bool) -> Result<()> {
    let script = match move_volumes {
        true => format!("swarm node drain --move-volumes --wait {host}"),
        false => format!("swarm node update --availability drain {host}"),
    };
    world.sh(CONSOLE, &script)?;
    run(
        world,
        &format!("swarm node update --availability active {host}"),
    )
}

fn move_volume(world: &mut World, which: Move, fault: Option<(Fault, Duration)>) -> Result<bool> {
    let slots: Vec<_> = (world.slots.iter())
        .filter(|slot| slot.service != Service::Shared)
        .collect();
    let slot = slots[which.slot % slots.len()].clone();
    let volume = slot.service.local_volumes(slot.number).remove(0);
    let from = HOSTS.iter().position(|host| *host == slot.host);
    let from = from.context("the task is on an unknown host")?;
    let (source, target) = (HOSTS[from], HOSTS[(from + which.offset) % HOSTS.len()]);
    let command = format!("swarm volume move --from {source} {volume} {target}");
    let flags = if fault.is_some() { " --detach" } else { "" };
    match world.sh(CONSOLE, &format!("{command}{flags}")) {
        Err(error) if slot.service == Service::Plain && error.to_string().contains(NAME_TAKEN) => {
            // A templated name is on no other node.
            let mut movable = (world.slots.iter()).filter(|slot| slot.service != Service::Shared);
            return match movable.position(|slot| slot.service == Service::Templated) {
                Some(slot) => move_volume(world, Move { slot, ..which }, fault),
                None => Ok(false),
            };
        }
        started => started?,
    };
    if let Some((fault, after)) = fault {
        // This delay chooses the phase of the move in which the fault strikes.
        std::thread::sleep(after);
        strike(world, fault, &volume, [source, target])?;
        let listing = "swarm volume ls --all-nodes --format '{{.State}}'";
        run(
            world,
            &format!("states=$({listing}); ! echo \"$states\" | grep moving"),
        )?;
    }
    world.check()?;
    let now = world.slots.iter().find(|now| now.name() == slot.name());
    let has_moved = now.is_some_and(|now| now.host == target);
    let is_cancelled = matches!(fault, Some((Fault::Cancel, _)));
    ensure!(
        has_moved || is_cancelled,
        "{volume} has not moved to {target}"
    );
    Ok(has_moved)
}

fn strike(world: &mut World, fault: Fault, volume: &str, ends: [&str; 2]) -> Result<()> {
    let [source, target] = ends;
    let host_of = |party| match party {
        Party::Source => Ok(source.to_owned()),
        Party::Target => Ok(target.to_owned()),
        Party::Leader => world.cluster.leader(CONSOLE),
    };
    match fault {
        Fault::Kill(party) => {
            let host = host_of(party)?;
            restart(world, &host)
        }
        Fault::PowerCut(party) => {
            let host = host_of(party)?;
            cut_power(world, &host, false)
        }
        Fault::Isolate(party) => {
            let host = host_of(party)?;
            world.isolate(&host)?;
            world.wait_down(&host)?;
            world.cluster.heal()?;
            world.cluster.wait_ready(WAIT_TIMEOUT)
        }
        Fault::CutPath => {
            world.cluster.cut(source, target)?;
            world.sh(CONSOLE, "swarm node ls || true")?;
            world.cluster.heal()
        }
        // It fails if the move has already completed.
        Fault::Cancel => run(
            world,
            &format!("swarm volume move --cancel {volume} || true"),
        ),
        Fault::Prune => ends.iter().try_for_each(|host| prune(world, host)),
    }
}

fn rejoin(world: &World, host: &str, remove_first: bool) -> Result<()> {
    let is_manager = world.managers().contains(&host);
    if is_manager {
        world.demote(host)?;
    }
    let old = world.wait_sh(
        CONSOLE,
        &format!("swarm node inspect -f '{{{{.ID}}}}' {host}"),
    )?;
    let remove = format!("swarm node rm {old}");
    world.sh(host, "swarm leave")?;
    if remove_first {
        run(world, &remove)?;
    }
    let role = if is_manager { "manager" } else { "worker" };
    let join = world.wait_sh(CONSOLE, &format!("swarm join-token {role} | grep SWMTKN"))?;
    world.sh(host, &join)?;
    if !remove_first {
        run(world, &remove)?;
    }
    world.cluster.wait_ready(WAIT_TIMEOUT)
}

fn restore_volume(world: &mut World) -> Result<()> {
    let service = Service::Templated;
    let slot = world.slots.iter().find(|slot| slot.service == service);
    let slot = slot.context("the service has no task")?.clone();
    let volume = service.local_volumes(slot.number).remove(0);
    let file = world.path("volume.backup");
    let file = file.display();
    let backed_up = world.ledger.records(&slot.name())?;
    world.sh(
        CONSOLE,
        &format!("rm -f {file}; swarm volume backup {volume} -o {file}"),
    )?;
    world.check()?;
    let replicas = world.replicas[&service];
    scale(world, service, 0)?;
    // It is refused until the task has stopped.
    run(
        world,
        &format!("swarm volume restore --replace {volume} {file}"),
    )?;
    world.ledger.revert(&slot.name(), &backed_up)?;
    scale(world, service, replicas)
}

fn restore_cluster(world: &mut World, which: Move) -> Result<bool> {
    world.back_up_cluster()?;
    let has_moved = move_volume(world, which, None)?;
    world.restore_cluster()?;
    Ok(has_moved)
}
