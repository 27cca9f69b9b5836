//! Clients that only wait to read, with no timeout or keepalive, as the consumers of a queue do.

use anyhow::{Context as _, Result};
use swarm_lab::wait_until;

use super::application::SUBSCRIBERS;
use super::violation::{Rule, Violation};
use super::world::{Slot, World, query};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;

/// Checks that each running subscriber gets a new message from each store.
pub(super) fn check(world: &World, slots: &[Slot]) -> Result<Option<Violation>> {
    let message = format!("message{}", rand::random::<u64>());
    let mut script = String::new();
    // A subscriber is connected to one of a store's tasks.
    for Slot { task, .. } in slots {
        script += &format!("swarm exec {task} redis-cli publish news {message} >/dev/null\n");
    }
    let stores = String::from_iter(world.wanted().stores.iter().map(|it| format!(" {}", it.id)));
    script += &format!(
        "tasks=$(swarm service ps -q --no-trunc -f desired-state=running {}_{SUBSCRIBERS})
        [ -n \"$tasks\" ] || echo 'tasks are missing'
        for task in $tasks; do
            swarm exec $task sh -c 'for store in{stores}; do grep -q {message} /$store.news || echo \"$0 gets nothing from $store\"; done' $task
        done",
        world.wanted().stack()
    );
    let mut waiting = None;
    let reached = wait_until(WAIT_TIMEOUT / 4, "the subscribers get a message", || {
        let output = query(CONSOLE, &script)?;
        waiting = output.lines().next().map(str::to_owned);
        Ok(waiting.is_none().then_some(()))
    });
    match waiting {
        Some(text) => Ok(Some(Rule::Deaf.broken(format!("subscriber {text}")))),
        None => reached.map(|()| None).context("check the subscribers"),
    }
}
