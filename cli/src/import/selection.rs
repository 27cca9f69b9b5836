//! Divides the selected services into groups that move together. Pure.

use std::collections::BTreeSet;

use super::mounts::{self, Use};
use super::options::Import;
use super::snapshot::Snapshot;
use super::source::Source;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// The stacks that move as a whole, with all their networks, configs and secrets.
    pub stacks: BTreeSet<String>,
    pub services: BTreeSet<String>,
    /// The services that do not move as part of `stacks`.
    pub singles: BTreeSet<String>,
    /// The volumes from `--volume` that no service to be imported mounts.
    pub volumes: BTreeSet<String>,
    /// The group also takes the networks, configs and secrets that no service uses.
    pub takes_unused: bool,
}

impl Group {
    pub fn title(&self) -> String {
        let mut parts = Vec::new();
        for (kind, names) in [("stack", &self.stacks), ("service", &self.singles)] {
            let plural = if names.len() > 1 { "s" } else { "" };
            let list = Vec::from_iter(names.iter().cloned()).join(", ");
            parts.extend((!names.is_empty()).then(|| format!("{kind}{plural} {list}")));
        }
        if parts.is_empty() {
            "objects that no service uses".to_owned()
        } else {
            parts.join(" and ")
        }
    }

    /// Returns the arguments that select the group's services.
    pub fn arguments(&self) -> String {
        let singles = self.singles.iter().map(|name| format!("--service {name}"));
        Vec::from_iter(singles.chain(self.stacks.iter().cloned())).join(" ")
    }

    pub fn sources<'a>(&self, snapshot: &'a Snapshot) -> impl Iterator<Item = &'a Source> {
        snapshot
            .services
            .iter()
            .filter(|source| self.services.contains(source.name()))
    }

    /// Returns the volumes of the services that are still to be imported.
    fn uses<'a>(&self, snapshot: &'a Snapshot) -> Vec<Use<'a>> {
        let sources = self.sources(snapshot);
        let due = sources.filter(|it| !snapshot.has(it));
        due.flat_map(|it| mounts::uses(&snapshot.hosts, it))
            .collect()
    }
}

/// Returns the groups in the order of their import: the stacks, then single services.
pub fn groups(snapshot: &Snapshot, flags: &Import) -> Result<Vec<Group>, String> {
    let names = |is_wanted: &dyn Fn(&Source) -> bool| -> BTreeSet<String> {
        let wanted = snapshot.services.iter().filter(|source| is_wanted(source));
        wanted.map(|source| source.name().to_owned()).collect()
    };
    let mut stacks: Vec<&str> = flags.stacks.iter().map(String::as_str).collect();
    if flags.takes_all() {
        stacks.extend(snapshot.services.iter().filter_map(Source::stack));
    }
    let mut groups: Vec<Group> = Vec::new();
    for &stack in &stacks {
        let services = names(&|source| source.stack() == Some(stack));
        if services.is_empty() {
            return Err(format!(
                "Docker has no stack {stack}: see `docker stack ls`"
            ));
        }
        if groups.iter().all(|group| !group.stacks.contains(stack)) {
            groups.push(Group {
                stacks: [stack.to_owned()].into(),
                services,
                ..Group::default()
            });
        }
    }
    let all = names(&|_| true);
    if let Some(name) = flags.service.iter().find(|name| !all.contains(*name)) {
        return Err(format!(
            "Docker has no service {name}: see `docker service ls`"
        ));
    }
    let singles = names(&|source| {
        (flags.takes_all() || flags.service.iter().any(|name| name == source.name()))
            && source.stack().is_none_or(|stack| !stacks.contains(&stack))
    });
    groups.extend((!singles.is_empty()).then(|| Group {
        services: singles.clone(),
        singles,
        ..Group::default()
    }));
    let mut groups = merged(snapshot, groups);
    let volumes = other_volumes(snapshot, flags, &groups)?;
    groups.extend((flags.takes_all() || !volumes.is_empty()).then(|| Group {
        volumes,
        takes_unused: flags.takes_all(),
        ..Group::default()
    }));
    Ok(groups)
}

/// Merges groups that share a volume to which one of them writes. Neither could move alone without
/// leaving the other on an outdated copy.
fn merged(snapshot: &Snapshot, groups: Vec<Group>) -> Vec<Group> {
    let mut done: Vec<(Group, Vec<Use<'_>>)> = Vec::new();
    for mut group in groups {
        let mut uses = group.uses(snapshot);
        let is_shared = |theirs: &Use<'_>| uses.iter().any(|it| it.conflicts_with(theirs));
        let sharing = done.extract_if(.., |(_, theirs)| theirs.iter().any(is_shared));
        let sharing: Vec<_> = sharing.collect();
        for (other, theirs) in sharing {
            group.stacks.extend(other.stacks);
            group.services.extend(other.services);
            group.singles.extend(other.singles);
            uses.extend(theirs);
        }
        done.push((group, uses));
    }
    done.into_iter().map(|(group, _)| group).collect()
}

/// Returns the names from `--volume` that come with no service of the groups.
fn other_volumes(
    snapshot: &Snapshot,
    flags: &Import,
    groups: &[Group],
) -> Result<BTreeSet<String>, String> {
    let uses = groups.iter().flat_map(|group| group.uses(snapshot));
    let mounted: BTreeSet<String> = uses.map(|one| one.name).collect();
    let is_here = |name: &&String| snapshot.here.volumes.iter().any(|it| it.name() == *name);
    let in_docker = |name: &&String| snapshot.hosts.iter().any(|it| it.volume(name).is_some());
    if let Some(name) = flags
        .keep_volume
        .iter()
        .find(|it| !is_here(it) && !in_docker(it))
    {
        return Err(format!("--keep-volume: there is no volume {name}"));
    }
    let mut others = BTreeSet::new();
    for (name, node) in &flags.volume {
        let mut hosts = snapshot
            .hosts
            .iter()
            .filter(|host| host.volume(name).is_some());
        if !hosts.any(|host| node.as_ref().is_none_or(|node| host.is_called(node))) {
            let place = node.as_deref().unwrap_or("any node that can be read");
            return Err(format!("--volume: Docker has no volume {name} on {place}"));
        }
        others.extend((!mounted.contains(name)).then(|| name.clone()));
    }
    Ok(others)
}
