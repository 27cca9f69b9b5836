//! Operations that change the stack's file or its services.

use anyhow::Result;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use swarm_lab::wait_until;

use super::application::Application;
use super::judge::{announces_loss, names};
use super::store::Storage;
use super::violation::Rule;
use super::world::World;
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;

const WAITING: &str = "--prune --detach=false --timeout 100s";

fn any_store(world: &World, rng: &mut StdRng) -> Result<usize> {
    Ok(world.slot(rng, |_| true)?.store)
}

/// Deploys and waits. After a success, each store must have got past its start in that version.
fn apply(world: &World, application: &Application, flags: &str) -> Result<()> {
    world.run(&world.deployment(application, &format!("{WAITING} {flags}"))?)?;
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
    match world.run(&world.deployment(&broken, &format!("{WAITING} --rollback-on-failure"))?) {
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
    world.run(&format!(
        "{}; swarm stack rollback -q --detach=false {}",
        world.deployment(&next, "--prune")?,
        next.stack()
    ))
}

/// Scales a store down and up again.
pub(super) fn scale(world: &World, rng: &mut StdRng) -> Result<()> {
    let (wanted, store) = (world.wanted(), any_store(world, rng)?);
    let (service, replicas) = (wanted.service(store), wanted.stores[store].replicas);
    let detach = if rng.random() { "-d" } else { "" };
    world.run(&format!(
        "swarm service scale {detach} {service}={}; swarm service scale {service}={replicas}",
        rng.random_range(0..replicas)
    ))
}

pub(super) fn redeploy(world: &World, _: &mut StdRng) -> Result<()> {
    world.run(&format!("swarm stack rm {}", world.wanted().stack()))?;
    apply(world, &world.wanted(), "")
}

pub(super) fn rename_stack(world: &World, _: &mut StdRng) -> Result<()> {
    world.run(&format!("swarm stack rm {}", world.wanted().stack()))?;
    apply(world, &world.edit(|it| it.renames += 1), "")
}

/// Renames a service. A user who forgets `--prune` is warned, and removes one of the two.
pub(super) fn rename_service(world: &World, rng: &mut StdRng) -> Result<()> {
    let store = any_store(world, rng)?;
    let former = world.wanted().service(store);
    let renamed = world.edit(|it| it.stores[store].renames += 1);
    if rng.random_ratio(1, 3) && renamed.stores[store].storage != Storage::Nothing {
        world.facts.lock().doubled.insert(store);
        let output = world.sh(CONSOLE, &world.deployment(&renamed, "--detach=false")?)?;
        if rng.random() {
            world.run(&format!("swarm service rm {}", renamed.service(store)))?;
        } else if output
            .lines()
            .any(|it| announces_loss(it) && names(it, &former))
        {
            note_removal(world, &renamed, store);
        }
        anyhow::ensure!(
            output.contains("both write to"),
            "no warning of two writers"
        );
    }
    apply(world, &renamed, "")
}

/// Notes that the user gives up what only the former of two services of a store can see.
fn note_removal(world: &World, application: &Application, index: usize) {
    let (store, facts) = (&application.stores[index], &mut *world.facts.lock());
    for slot in facts.slots.iter().filter(|it| it.store == index) {
        let private = store
            .places(&slot.number)
            .into_iter()
            .filter(|it| store.is_private(&it.1));
        facts
            .losses
            .discarded
            .extend(private.map(|(path, _)| ((slot.name(), path), 0)));
    }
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
