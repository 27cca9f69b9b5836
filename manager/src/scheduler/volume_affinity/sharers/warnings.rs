//! Tells a deployment which of its services cannot get one copy of the data that they share.

use std::collections::BTreeSet;

use swarm_proto::v1::{Cause, Task};
use swarm_store::State;

use super::{Member, Sharers, Sharing, Stacks, as_stored, is_sole};
use crate::scheduler::volume_affinity::{Affinities, Affinity};
use crate::volumes::uses::may_run_on;

/// Maximum number of warnings of each kind, and of names in one list.
const SHOWN_MAX: usize = 10;

/// Returns the warnings for a deployment of `stack` that turns the state `before` into `after`.
pub(crate) fn of_deployment(before: &State, after: &State, stack: &str) -> Vec<String> {
    let mut stacks = Stacks::new(after);
    let sharers = stacks.of(stack);
    let mut warnings = sharers.conflicts();
    if !warnings.is_empty() {
        // Constraints that keep services apart may be intended, so they are named once.
        let known = Stacks::new(before).of(stack).conflicts();
        warnings.retain(|it| !known.contains(it));
        warnings.truncate(SHOWN_MAX);
    }
    let exists = |name: &String| after.volumes_named(name).next().is_some();
    let with_data = sharers
        .members
        .iter()
        .filter(|it| it.names.iter().any(exists));
    let tasks = Vec::from_iter(with_data.map(|it| it.task.clone()));
    let waits = tasks.iter().filter_map(|task| {
        let own = Affinities::of(after, task).get(task);
        let why = match (stacks.sharing(task, &own, &as_stored), own) {
            (Some(Sharing::Split(why)), _) => why,
            (_, Affinity::Waits(why)) if why.diagnosis.cause() == Cause::VolumesSplit => why,
            _ => return None,
        };
        let name = task.service_name();
        Some(format!("service {name} waits, because {}", why.message))
    });
    warnings.extend(waits.take(SHOWN_MAX));
    warnings
}

impl<'a> Sharers<'a> {
    /// Describes each group of sole replicas whose constraints forbid one copy of their data.
    fn conflicts(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let groups = (0..self.members.len()).map(|first| self.group(first, &mut seen));
        groups.filter_map(|it| self.conflict(&it)).collect()
    }

    /// Returns the sole members that shared data connects with `first`, unless they are `seen`.
    fn group(&self, first: usize, seen: &mut BTreeSet<usize>) -> Vec<&Member<'a>> {
        let (mut group, mut names, mut open) = (Vec::new(), BTreeSet::new(), vec![first]);
        while let Some(at) = open.pop() {
            let member = &self.members[at];
            if seen.insert(at) && is_sole(member.service, &member.task) {
                let new = member.names.iter().filter(|it| names.insert(*it));
                open.extend(new.flat_map(|it| self.members_of(it)).map(|it| it.0));
                group.push(member);
            }
        }
        // A service that may run nowhere has a reason of its own.
        group.retain(|it| {
            let may_run_on = may_run_on(&it.task);
            self.state.nodes().any(|node| may_run_on(node))
        });
        group
    }

    fn conflict(&self, group: &[&Member<'a>]) -> Option<String> {
        if group.len() < 2 {
            return None;
        }
        let rules = Vec::from_iter(group.iter().map(|it| may_run_on(&it.task)));
        let suits_all = |node: &_| rules.iter().all(|may_run_on| may_run_on(node));
        let names = BTreeSet::from_iter(group.iter().flat_map(|it| &it.names));
        let obstacle = if self.state.nodes().any(|it| suits_all(it)) {
            let site = names.iter().find_map(|name| {
                let sites = self.sites(name, &Task::default(), &|_| true, &as_stored);
                let is_excluded = !sites.iter().any(|it| suits_all(it.node));
                sites.into_iter().find(|it| is_excluded && it.has_data())
            })?;
            let host = site.node.hostname();
            format!("not all of them may run on {host}, which has {}", site.name)
        } else {
            "no node meets the constraints and platforms of all of them".to_owned()
        };
        let shared = names
            .into_iter()
            .filter(|it| self.members_of(it).count() > 1);
        Some(format!(
            "services {} share {}, but {obstacle}, so they cannot all use one copy: change the constraints, or use shared storage such as NFS",
            list(group.iter().map(|it| it.service.name())),
            list(shared.map(String::as_str)),
        ))
    }
}

fn list<'s>(names: impl Iterator<Item = &'s str>) -> String {
    let names = BTreeSet::from_iter(names);
    let shown = Vec::from_iter(names.iter().copied().take(SHOWN_MAX)).join(", ");
    match names.len().saturating_sub(SHOWN_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
