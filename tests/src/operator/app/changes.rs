//! Operations that change the services.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::wait_until;

use super::containers::Service::{self, Db, Etcd, Web};
use super::containers::on_host;
use super::verdict::Allowed;
use super::world::{World, log};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;
use crate::operator::steps::pick;

/// Deploys a new release of the web application, with its migration.
pub(super) fn deploy(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    world.version.release += 1;
    world.deploy()?;
    Ok(Allowed::replacing(&[Web]))
}

/// Rolls an update back in any of its phases.
pub(super) fn rollback(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    world.swarm("service update -d --env-add RELEASE=unwanted shop_web")?;
    std::thread::sleep(Duration::from_millis(rng.random_range(0..8000)));
    world.swarm("service rollback shop_web")?;
    Ok(Allowed::replacing(&[Web]))
}

/// Updates to a release that exits at once. The old tasks keep serving.
pub(super) fn broken_update(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    world.swarm_fails("service update --args unknown shop_web", "rolled back")?;
    Ok(Allowed::default())
}

pub(super) fn scale(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    for replicas in [pick(rng, &[1, 3, 4]), 2] {
        world.swarm(format_args!("service scale shop_web={replicas}"))?;
        let tasks = world.cluster.tasks(CONSOLE, "shop_web")?;
        let running = tasks.iter().filter(|task| task.state == "Running");
        ensure!(
            running.count() == replicas,
            "scaling has succeeded with {tasks:?}"
        );
    }
    Ok(Allowed::replacing(&[Web]))
}

/// Turns the encryption of the overlays off, and on again.
pub(super) fn switch_encryption(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    world.swarm("cluster update --encrypt-overlays=false")?;
    world.check(&Allowed::default())?;
    world.swarm("cluster update --encrypt-overlays")?;
    Ok(Allowed::default())
}

/// Gives new WireGuard keys to the nodes, which all serve the routes.
pub(super) fn rotate_keys(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    world.swarm("network update --rotate-keys ingress")?;
    Ok(Allowed::default())
}

/// Drains a host of the web application. Tasks with volumes stay.
pub(super) fn drain(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    let host = world.container(Web)?.host;
    world.swarm(format_args!("node drain {host}"))?;
    wait_until(WAIT_TIMEOUT, "the web application has left", || {
        let containers = on_host(world, host)?;
        Ok(containers
            .iter()
            .all(|container| container.service != Web)
            .then_some(()))
    })?;
    world.swarm(format_args!("node update --availability active {host}"))?;
    Ok(Allowed::replacing(&[Web]))
}

pub(super) fn update_etcd(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    replace(world, Etcd, pick(rng, &["stop-first", "start-first"]))
}

/// Updates a database with the order that suits the web application, and sometimes rolls it back.
pub(super) fn start_first(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let store = pick_database(rng);
    if rng.random_bool(0.7) {
        return replace(world, store, "start-first");
    }
    world.swarm(format_args!(
        "service update -d --rollback-order start-first {store}"
    ))?;
    replace(world, store, "start-first")?;
    world.swarm(format_args!("service rollback {store}"))?;
    Ok(Allowed::replacing(&[store]))
}

fn pick_database(rng: &mut StdRng) -> Service {
    pick(rng, &[Db, Db, Service::Cache])
}

/// Replaces a service's tasks, and checks that new ones run when the command returns.
fn replace(world: &World, service: Service, order: &str) -> Result<Allowed> {
    world.swarm(format_args!(
        "service update --force --update-order {order} {service}"
    ))?;
    for task in world.cluster.tasks(CONSOLE, &service.to_string())? {
        let is_old = world
            .containers
            .iter()
            .any(|old| old.name.ends_with(&task.id));
        ensure!(
            task.state == "Running" && !is_old,
            "the update has succeeded with {task:?}"
        );
    }
    Ok(Allowed::replacing(&[service]))
}

/// Removes a database, and creates it again while its task stops.
pub(super) fn recreate(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let store = pick_database(rng);
    world.swarm(format_args!("service rm {store}"))?;
    world.deploy()?;
    Ok(Allowed::replacing(&[store]))
}

/// Renames the database's service, which keeps its volume and its DNS name, and takes that back.
pub(super) fn rename(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    pass_database_on(world, rng, "")
}

/// Like [`rename`], but the former service stays, without the volume and in an update that stops its
/// task late.
pub(super) fn hand_over(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let late = pick(
        rng,
        &[
            "deploy: {update_config: {order: start-first}}",
            "depends_on: {postgres: {condition: service_healthy}}",
        ],
    );
    log(late);
    let idle = "image: busybox, command: sleep 1d, init: true, networks: [spare]";
    pass_database_on(world, rng, &format!("\n  db: {{{idle}, {late}}}"))
}

/// Deploys the database as the service `postgres`, beside the service `former`, and takes that back.
fn pass_database_on(world: &World, rng: &mut StdRng, former: &str) -> Result<Allowed> {
    let renamed = std::fs::read_to_string(world.path("compose.yaml"))?
        .replacen(
            "\n  db:",
            &format!("{former}\n  postgres:\n    networks: {{default: {{aliases: [db]}}}}"),
            1,
        )
        .replace("db: {condition", "postgres: {condition");
    std::fs::write(
        world.path("renamed.yaml"),
        renamed + "networks: {spare: {}}\n",
    )?;
    world.swarm("stack deploy --prune -c renamed.yaml --detach=false shop")?;
    let back = pick(rng, &["rollback", "deploy --prune -c compose.yaml"]);
    world.swarm(format_args!("stack {back} --detach=false shop"))?;
    Ok(Allowed::replacing(&[Db]))
}

/// Removes the stack, and deploys it again while its tasks stop.
pub(super) fn redeploy(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    world.swarm("stack rm shop")?;
    world.deploy()?;
    Ok(Allowed::fault().and_restarted(&Service::STORES))
}

/// Restores a backup of the cluster that is older than the database's task.
pub(super) fn restore_cluster(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    world.back_up_cluster()?;
    replace(world, Db, "stop-first")?;
    log("swarm leave --force; swarm restore");
    world.restore_cluster()?;
    Ok(Allowed::fault().and_restarted(&[Db]).and_off(&[CONSOLE]))
}
