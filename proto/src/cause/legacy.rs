//! Types the messages of releases that send no causes, and of the tasks that they have stored.
//!
//! A phrase counts only at its place in the message, so that a user's image, tag, label or command
//! cannot pass for it. Those releases do not change, so new causes need nothing here.

use super::start::of_start_error;
use crate::v1::{Cause, Diagnosis};

const NO_PLUGIN: &str = "error looking up volume plugin ";

/// The messages that their beginning identifies.
const BEGINNINGS: [(&str, Cause); 5] = [
    (NO_PLUGIN, Cause::VolumePluginMissing),
    ("No such image: ", Cause::ImageNotFound),
    ("The swarm does not have a leader", Cause::NoLeader),
    (
        "could not choose an IP address to advertise",
        Cause::AmbiguousAddress,
    ),
    ("page not found", Cause::UnknownEndpoint),
];

/// The beginnings of the remedies in the scheduler's messages about volumes.
const REMEDIES: [&str; 4] = [
    "; start ",
    "; move volume ",
    ": restore volume ",
    ": start or join ",
];

pub(super) fn diagnose(message: &str) -> Diagnosis {
    if let Some((error, delay)) = message.rsplit_once(" (tried again after ")
        && !delay.contains(' ')
    {
        return Diagnosis::new(Cause::RetryDelayed, "", error);
    }
    if let Some(obstacles) = message.strip_prefix("no suitable node (") {
        return of_obstacles(obstacles);
    }
    if let Some((_, cause)) = BEGINNINGS.iter().find(|it| message.starts_with(it.0)) {
        return (*cause).into();
    }
    // The names of images, hosts and volumes contain no spaces.
    let (step, error) = message.split_once(": ").unwrap_or((message, ""));
    let remedy = REMEDIES.iter().filter_map(|it| message.find(it)).min();
    let summary = &message[..remedy.unwrap_or_default()];
    match step.splitn(7, ' ').collect::<Vec<_>>()[..] {
        ["its", "volumes", "are", "on", "different", "nodes", list] => {
            Diagnosis::new(Cause::VolumesSplit, list.trim_matches(['(', ')']), "")
        }
        ["its", "volumes", "are", "on", host, ..] => {
            Diagnosis::new(Cause::VolumesOnNode, host.trim_end_matches(','), summary)
        }
        ["volume", ..] => Diagnosis::new(Cause::Other, "", summary),
        ["cannot", "pull", _] => of_pull(error).into(),
        [_, _] if error.starts_with(NO_PLUGIN) => Cause::VolumePluginMissing.into(),
        _ => of_start_error(message).into(),
    }
}

fn of_pull(error: &str) -> Cause {
    match error.split(' ').collect::<Vec<_>>()[..] {
        ["registry", _, "refuses", "access:", ..] | [_, "refuses", "access:", ..] => {
            Cause::RegistryDenied
        }
        ["no", "reachable", "node", ..] => Cause::PushedImageUnavailable,
        _ => Cause::Other,
    }
}

/// Types a list such as "1 node is down; constraint a==b not met on 2 nodes)".
fn of_obstacles(list: &str) -> Diagnosis {
    // Constraints are the user's text. Ports follow them in the list, and the rest precedes them.
    let constraints = list.split_once("constraint ").map(|it| it.1);
    let after = list.rsplit(" not met on ").next().unwrap_or(list);
    let has = |phrases: &[&str]| phrases.iter().any(|it| after.contains(it));
    match constraints {
        _ if has(&["host port "]) => Cause::PortInUse.into(),
        Some(rest) => {
            let first = rest.split_once(" not met on ").unwrap_or_default().0;
            Diagnosis::new(Cause::Constraint, first, "")
        }
        _ if has(&["insufficient memory on ", "insufficient CPU on "]) => Cause::Resources.into(),
        _ if has(&[" is drained", " are drained", " is paused", " are paused"]) => {
            Cause::NodesInactive.into()
        }
        _ if has(&[" is down", " are down"]) => Cause::NodesDown.into(),
        _ => Diagnosis::default(),
    }
}

/// Returns the ID of the task that an update's status message names.
pub(super) fn failed_task(message: &str) -> Option<&str> {
    message
        .split_once(" termination of task ")?
        .1
        .split(',')
        .next()
}

/// A manager denies access to a method that it lacks, and a worker takes it for a manager's.
pub(super) fn is_unknown_method(status: &tonic::Status) -> bool {
    let text = status.message();
    let names_method = text.contains(" is not allowed to call /swarm.v1.")
        || (text.starts_with("/swarm.v1.") && text.contains(" is not a method that "));
    (status.code() == tonic::Code::PermissionDenied && names_method)
        || text.starts_with("This node is not a swarm manager. Worker nodes")
}
