//! `swarm stack rm`

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::object::Object;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{ObjectKind, StackHead, WatchAction, WatchRequest};

use super::plan::{send, show};
use super::{nothing_in, services_of};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;

/// Remove one or more stacks, with their services, networks, secrets and configs
#[derive(clap::Args, Debug)]
pub struct Rm {
    /// Do not wait for stack removal
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
    detach: std::primitive::bool,
    /// Stack names
    #[arg(required = true)]
    stacks: Vec<String>,
}

/// Removes all objects of each stack.
pub async fn run(flags: Rm, daemon: &Daemon) -> Result {
    let mut missing = Vec::new();
    for stack in flags.stacks {
        let services = services_of(daemon, &stack).await?;
        let head = StackHead {
            name: stack.clone(),
            prune: true,
            dry_run: false,
            ..StackHead::default()
        };
        let plan = send(daemon, vec![Part::Head(head)]).await?;
        if plan.steps.is_empty() {
            missing.push(Failure::Missing(nothing_in(&stack)));
            continue;
        }
        show(&plan, false)?;
        if !flags.detach {
            wait_gone(daemon, services.into_keys().collect()).await?;
        }
    }
    output::list::finish(&missing)
}

/// Waits until all tasks of these services have been removed.
async fn wait_gone(daemon: &Daemon, services: Vec<String>) -> Result {
    if services.is_empty() {
        return Ok(());
    }
    let request = WatchRequest {
        kinds: vec![ObjectKind::Task.into(), ObjectKind::Node.into()],
        service_ids: services,
        ..WatchRequest::default()
    };
    let mut messages = daemon.control().watch(request).await?.into_inner();
    // The node of each task, and the hostname of each node that is down.
    let (mut left, mut down) = (BTreeMap::new(), BTreeMap::new());
    let mut complete = false;
    while let Some(message) = messages.message().await? {
        for event in message.events {
            let is_gone = event.action() == WatchAction::Remove;
            match event.object.and_then(|it| it.object) {
                Some(Object::Task(task)) if is_gone => left.remove(&task.id),
                Some(Object::Task(task)) => left.insert(task.id, task.node_id),
                Some(Object::Node(node)) if node.is_ready() => down.remove(&node.id),
                Some(Object::Node(node)) => {
                    down.insert(node.id.clone(), node.hostname().to_owned())
                }
                _ => None,
            };
        }
        complete |= message.snapshot_done;
        if complete && left.values().all(|node| down.contains_key(node)) {
            break;
        }
    }
    for host in BTreeSet::from_iter(left.values().filter_map(|node| down.get(node))) {
        output::warn(&format!(
            "node {host} is down, and stops its tasks of the stack when it returns"
        ));
    }
    Ok(())
}
