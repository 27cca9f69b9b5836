//! Operations that change the stack's file or its services.

use anyhow::{Result, bail};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use swarm_lab::wait_until;

use super::advice;
use super::application::Application;
use super::store::Storage;
use super::violation::Rule;
use super::world::World;
use crate::cluster::WAIT_TIMEOUT;

const WAITING: &str = "--prune --detach=false --timeout 100s";

fn any_store(world: &World, rng: &mut StdRng) -> Result<usize> {
    Ok(world.slot(rng, |_| true)?.store)
}

/// Runs a script that deploys. A service that is new to a volume with several copies is refused, and the
/// user tries again with one copy.
fn run_deployment(world: &World, script: &str) -> Result<()> {
    match world.run(script) {
        Err(error) if advice::remove_spare_copies(world, &format!("{error:#}")) => {
            world.run(script)
        }
        other => other,
    }
}

/// Runs a command that would give some data a second writer. It must fail, and offer the `remedy`.
fn expect_refusal(world: &World, command: &str, remedy: &str) -> Result<()> {
    match world.run(command) {
        Ok(()) => bail!("{command} has added a second writer"),
        Err(error) if format!("{error:#}").contains(remedy) => Ok(()),
        failed => failed,
    }
}

/// Deploys and waits. After a success, each store must have got past its start in that version.
fn apply(world: &World, application: &Application, flags: &str) -> Result<()> {
    run_deployment(
        world,
        &world.deployment(application, &format!("{WAITING} {flags}"))?,
    )?;
    let start = format!("start {} ", application.version);
    let started = wait_until(WAIT_TIMEOUT, "the deployed version has started", || {
        let mut stores = application.stores.iter();
        Ok(stores
            .all(|it| {
                world
                    .ledger
                    .calls(&it.id)
                    .iter()
                    .any(|it| it.starts_with(&start))
            })
            .then_some(()))
    });
    Ok(started.map_err(|error| Rule::ExitStatus.broken(error))?)
}

pub(super) fn deploy(world: &World, rng: &mut StdRng) -> Result<()> {
    apply(
        world,
        &world.edit(|it| it.version += 1),
        if rng.random() {
            "--rollback-on-failure"
        } else {
            ""
        },
    )
}

pub(super) fn update_image(world: &World, rng: &mut StdRng) -> Result<()> {
    let (store, adds_volume) = (any_store(world, rng)?, rng.random_ratio(1, 3));
    let updated = world.edit(|it| it.stores[store].update_image(rng, adds_volume));
    apply(world, &updated, "")
}

/// Mounts a named volume at a `VOLUME` of an image. If there is none left, an update first adds one.
pub(super) fn mount_volume(world: &World, rng: &mut StdRng) -> Result<()> {
    let stores = world.wanted().stores;
    let store = match world.slot(rng, |it| !stores[it.store].unmounted().is_empty()) {
        Ok(slot) => slot.store,
        Err(_) => {
            let store = any_store(world, rng)?;
            let updated = world.edit(|it| it.stores[store].update_image(rng, true));
            apply(world, &updated, "")?;
            store
        }
    };
    let mounted = world.edit(|it| {
        if let Some(path) = it.stores[store].unmounted().choose(rng) {
            it.stores[store].mount(path.clone());
        }
    });
    apply(world, &mounted, "")
}

/// Deploys a store that crashes, perhaps under a new name, and lets the stack roll back.
pub(super) fn broken_deploy(world: &World, rng: &mut StdRng) -> Result<()> {
    let mut broken = world.wanted();
    broken.stores[any_store(world, rng)?].is_broken = true;
    broken.stores[any_store(world, rng)?].renames += 100 * rng.random_range(0..2);
    let deployment = world.deployment(&broken, &format!("{WAITING} --rollback-on-failure"))?;
    match run_deployment(world, &deployment) {
        Ok(()) => Err(Rule::ExitStatus
            .broken("a crashing version was deployed")
            .into()),
        Err(error) if format!("{error:#}").contains(" rolled back: ") => Ok(()),
        failed => failed,
    }
}

pub(super) fn update(world: &World, rng: &mut StdRng) -> Result<()> {
    world.run(&format!(
        "swarm service update -q --force {}",
        world.wanted().service(any_store(world, rng)?)
    ))
}

/// Changes a service or the stack, and takes that back at once.
pub(super) fn rollback(world: &World, rng: &mut StdRng) -> Result<()> {
    let (mut next, store) = (world.wanted(), any_store(world, rng)?);
    if rng.random() {
        return world.run(&format!(
            "swarm service update -d --force {0}; swarm service rollback -q {0}",
            next.service(store)
        ));
    }
    next.stores[store].renames += 200;
    let script = format!(
        "{}; swarm stack rollback -q --detach=false {}",
        world.deployment(&next, "--prune")?,
        next.stack()
    );
    run_deployment(world, &script)
}

/// Scales a store down and up again, and then asks for a second writer of some local data.
pub(super) fn scale(world: &World, rng: &mut StdRng) -> Result<()> {
    let (wanted, store) = (world.wanted(), any_store(world, rng)?);
    let (service, replicas) = (wanted.service(store), wanted.stores[store].replicas);
    let detach = if rng.random() { "-d" } else { "" };
    world.run(&format!(
        "swarm service scale {detach} {service}={}; swarm service scale {service}={replicas}",
        rng.random_range(0..replicas)
    ))?;
    let sole = [Storage::Named, Storage::Pair, Storage::Bind];
    let Ok(slot) = world.slot(rng, |it| sole.contains(&wanted.stores[it.store].storage)) else {
        return Ok(());
    };
    let command = format!("swarm service scale -d {}=2", wanted.service(slot.store));
    expect_refusal(world, &command, "`consistency=overlap`")
}

pub(super) fn redeploy(world: &World, _: &mut StdRng) -> Result<()> {
    world.run(&format!("swarm stack rm {}", world.wanted().stack()))?;
    apply(world, &world.wanted(), "")
}

pub(super) fn rename_stack(world: &World, _: &mut StdRng) -> Result<()> {
    world.run(&format!("swarm stack rm {}", world.wanted().stack()))?;
    apply(world, &world.edit(|it| it.renames += 1), "")
}

/// Renames a service. A user who forgets `--prune` must be refused, unless the mount allows two writers.
pub(super) fn rename_service(world: &World, rng: &mut StdRng) -> Result<()> {
    let store = any_store(world, rng)?;
    let renamed = world.edit(|it| it.stores[store].renames += 1);
    let storage = renamed.stores[store].storage;
    let refused =
        if rng.random_ratio(1, 3) && !matches!(storage, Storage::Nothing | Storage::Overlap) {
            let deployment = world.deployment(&renamed, "--detach")?;
            expect_refusal(world, &deployment, "deploy with --prune")
        } else {
            Ok(())
        };
    apply(world, &renamed, "").and(refused)
}

/// Gives a volume another name, and returns to the first on seeing the store empty.
pub(super) fn rename_volume(world: &World, rng: &mut StdRng) -> Result<()> {
    let mut renamed = world.wanted();
    let store = world
        .slot(rng, |it| renamed.stores[it.store].volume("").is_some())?
        .store;
    let suffix = format!("-renamed{}", rng.random::<u16>());
    for store in Vec::from_iter(renamed.sharers(store)) {
        renamed.stores[store].volume_suffix.clone_from(&suffix);
    }
    apply(world, &renamed, "")?;
    apply(world, &world.wanted(), "")
}
