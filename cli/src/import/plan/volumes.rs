//! Decides which copies of volumes come, and on which node each slot starts.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::template::Input;
use swarm_proto::v1::{Mount, VolumeScope};

use crate::import::batch::{Batch, Volume};
use crate::import::hosts::Host;
use crate::import::mounts::{self, name_here, name_in_docker};
use crate::import::options::Import;
use crate::import::selection::Group;
use crate::import::snapshot::Snapshot;
use crate::import::source::{Phase, Source};

pub fn add(snapshot: &Snapshot, group: &Group, flags: &Import, batch: &mut Batch) {
    let mut services = std::mem::take(&mut batch.services);
    let is_resumed =
        !services.is_empty() && services.iter().all(|it| it.source.phase != Phase::Active);
    let mut planner = Planner {
        snapshot,
        flags,
        is_resumed,
        batch,
    };
    for service in &mut services {
        service.volume_nodes = planner.add_service(&service.source);
    }
    for source in group.sources(snapshot) {
        let is_started = services.iter().any(|it| it.source.name() == source.name());
        if source.phase == Phase::Finished && !is_started && !snapshot.has(source) {
            planner.add_finished(source, !services.is_empty());
        }
    }
    for (name, node) in &flags.volume {
        let is_mounted = planner.batch.volumes.iter().any(|it| it.name == *name);
        for host in &snapshot.hosts {
            let is_chosen = node.as_ref().is_none_or(|node| host.is_called(node));
            if is_chosen && (is_mounted || group.volumes.contains(name)) {
                planner.add_copy(host, name, None);
            }
        }
    }
    planner.check_other_services(&group.services);
    planner.check_containers();
    planner.warn_about_stale_copies();
    batch.services = services;
}

struct Planner<'a> {
    snapshot: &'a Snapshot,
    flags: &'a Import,
    /// No service runs in Docker, so its data is no newer than that of an earlier import.
    is_resumed: bool,
    batch: &'a mut Batch,
}

impl<'a> Planner<'a> {
    /// Adds the service's volumes. Returns the ID of the node that has each slot's.
    fn add_service(&mut self, source: &Source) -> BTreeMap<u64, String> {
        let mounts = mounts::lasting(source);
        if mounts.is_empty() {
            return BTreeMap::new();
        }
        self.check_hosts(source);
        // Every node needs the definition of a volume with options, to take over a task.
        for one in mounts::uses(&self.snapshot.hosts, source) {
            if one.host.volume(&one.name).is_some_and(|it| !it.is_plain()) {
                self.add_copy(one.host, &one.name, None);
            }
        }
        if source.is_global() {
            for host in &self.snapshot.hosts {
                self.add_slot(source, &mounts, (0, 0), host);
            }
        }
        let mut entries = BTreeMap::new();
        for (theirs, ours, node) in source.numbered_slots() {
            let host = node.and_then(|id| self.snapshot.host(id));
            if let Some(host) = host.or_else(|| self.only_holder(source, &mounts, theirs))
                && self.add_slot(source, &mounts, (theirs, ours), host)
            {
                entries.insert(ours, host.node.id.clone());
                self.check_can_run(source, host);
            }
        }
        entries
    }

    /// Adds the volumes of a service that is not started here, on each host where it ran. A volume
    /// that is here already is only considered again if its stack moves, or if the user names it.
    fn add_finished(&mut self, source: &Source, is_moving: bool) {
        let snapshot = self.snapshot;
        let uses = mounts::uses(&snapshot.hosts, source).into_iter();
        let mut copies = Vec::from_iter(uses.map(|one| (one.host, one.name)));
        let tasks = snapshot
            .tasks
            .iter()
            .filter(|it| it.service_id == source.id && it.has_run());
        for (task, host) in tasks.filter_map(|it| Some((it, snapshot.host(&it.node_id)?))) {
            let mounts = mounts::lasting(source);
            copies.extend(
                mounts
                    .iter()
                    .map(|it| (host, name_in_docker(source, it, task.slot, host))),
            );
        }
        for (host, name) in copies {
            let is_here = snapshot
                .here
                .volumes
                .iter()
                .any(|it| it.name() == name && it.node_id == host.node.id)
                || snapshot.import_of(host, &name).is_some();
            let is_named = self.flags.volume.iter().any(|(named, _)| *named == name);
            if (is_moving || is_named || !is_here)
                && host.volume(&name).is_some()
                && !self.batch.copies(&host.place, &name)
            {
                self.batch.volumes.push(Volume {
                    // No task starts on it, so one that must not be overwritten prevents nothing.
                    may_keep: !is_named,
                    ..Volume::new(&host.place, &name)
                });
            }
        }
    }

    /// Refuses a service with volumes while a host that may hold or write them cannot be read.
    fn check_hosts(&mut self, source: &Source) {
        for host in &self.snapshot.hosts {
            let stays_in_docker = host.docker.is_ready() && !host.is_matched();
            let may_have_data = source.is_global()
                || source.has_slot_on(&host.docker.id)
                || source.slots.values().any(Option::is_none);
            if let Some(why) = host
                .unavailable
                .as_ref()
                .filter(|_| may_have_data || !stays_in_docker)
            {
                self.batch.refuse(format!(
                    "volumes may be on a node that cannot be read: {why}"
                ));
            }
        }
    }

    /// Adds the volumes of a slot on a host, given its numbers in Docker and here. Returns whether
    /// there are any.
    fn add_slot(
        &mut self,
        source: &Source,
        mounts: &[Mount],
        slot: (u64, u64),
        host: &Host,
    ) -> bool {
        let (service, (theirs, ours)) = (source.name(), slot);
        let mut has_any = false;
        for mount in mounts {
            let name = name_in_docker(source, mount, theirs, host);
            if host.volume(&name).is_none() {
                continue;
            }
            let new_name = name_here(source, mount, ours, host);
            if new_name != name {
                let remedy = if theirs == ours {
                    "give it a name that depends on no ID or changed hostname".to_owned()
                } else {
                    format!(
                        "close the gap in its slots with `docker service scale {service}={theirs}`"
                    )
                };
                self.batch.refuse(format!(
                    "service {service}: its volume {name} would be called {new_name} here, and start empty: {remedy}"
                ));
            }
            self.check_binding(service, ours, &name, host);
            let user = match ours {
                0 => service.to_owned(),
                slot => format!("{service}.{slot}"),
            };
            self.add_copy(host, &name, Some(user));
            has_any = true;
        }
        has_any
    }

    /// Returns the host with the data of a slot that has no task in Docker's history.
    fn only_holder(&mut self, source: &Source, mounts: &[Mount], slot: u64) -> Option<&'a Host> {
        let mut copies = Vec::new();
        for host in &self.snapshot.hosts {
            for mount in mounts {
                let name = name_in_docker(source, mount, slot, host);
                let is_of_another_slot =
                    source.has_slot_on(&host.docker.id) && !mount.depends_on(Input::Slot);
                if host.volume(&name).is_some_and(|it| it.is_plain()) && !is_of_another_slot {
                    copies.push((host, name));
                }
            }
        }
        let is_chosen = |(host, name): &(&Host, String)| {
            let mut named = self.flags.volume.iter().filter(|(named, _)| named == name);
            named.any(|(_, node)| node.as_ref().is_some_and(|it| host.is_called(it)))
        };
        if copies.iter().any(is_chosen) {
            copies.retain(is_chosen);
        }
        let hostnames: BTreeSet<&str> = copies
            .iter()
            .map(|(host, _)| host.docker.hostname())
            .collect();
        let (host, name) = copies.first()?;
        if hostnames.len() > 1 {
            self.batch.refuse(format!(
                "service {}: no task shows which copy of volume {name} is current ({}): choose one with --volume {name}@NODE",
                source.name(),
                Vec::from_iter(hostnames).join(", ")
            ));
        }
        Some(host)
    }

    fn add_copy(&mut self, host: &Host, name: &str, slot: Option<String>) {
        let Some(source) = host.volume(name) else {
            return;
        };
        // Docker cannot remove the quota from a volume, so a refusal would leave no way to import it.
        if source.is_plain() && source.options.contains_key("size") {
            self.batch.warn(format!(
                "volume {name} has no size limit here: remove its option `size` from the Compose file too"
            ));
        }
        let may_keep = self.flags.keep_volume.iter().any(|kept| kept == name);
        let volumes = &mut self.batch.volumes;
        match volumes
            .iter_mut()
            .find(|it| it.name == name && it.place == host.place)
        {
            Some(volume) => volume.slots.extend(slot),
            None => volumes.push(Volume {
                slots: slot.into_iter().collect(),
                may_keep,
                is_resumed: self.is_resumed,
                ..Volume::new(&host.place, name)
            }),
        }
    }

    /// Refuses a slot that would return to a volume which it used here, on another node.
    fn check_binding(&mut self, service: &str, slot: u64, name: &str, host: &Host) {
        let bound = self.snapshot.here.volumes.iter().find(|volume| {
            volume.name() == name
                && volume.scope() == VolumeScope::Local
                && volume.is_bound_to(service, slot)
                && volume.node_id != host.node.id
        });
        let may_keep = self.flags.keep_volume.iter().any(|kept| kept == name);
        if let Some(volume) = bound.filter(|_| slot != 0 && !may_keep) {
            let node = &volume.hostname;
            self.batch.refuse(format!(
                "{service}.{slot} has used volume {name} on {node} here, and would return to it: to get Docker's data, run `swarm volume rm {name} --node {node}`; to go on with that volume, use --keep-volume {name}"
            ));
        }
    }

    fn check_can_run(&mut self, source: &Source, host: &Host) {
        if source.replicas() > 0 && !host.takes_tasks_here() {
            let (service, node) = (source.name(), host.node.hostname());
            self.batch.refuse(format!(
                "service {service} has its data on {node}, which takes no tasks here: make that node ready and active"
            ));
        }
    }

    fn check_other_services(&mut self, moving: &BTreeSet<String>) {
        let staying = self
            .snapshot
            .services
            .iter()
            .filter(|it| !moving.contains(it.name()));
        for source in staying.filter(|source| source.may_run()) {
            let name = source.name();
            let argument = source
                .stack()
                .map_or(format!("--service {name}"), str::to_owned);
            let (user, remedy) = (
                format!("service {name}"),
                format!("add `{argument}` to move it too, or stop it"),
            );
            for one in mounts::uses(&self.snapshot.hosts, source) {
                self.check_user(one.host, &one.name, one.writes, &user, &remedy);
            }
        }
    }

    fn check_containers(&mut self) {
        for host in &self.snapshot.hosts {
            for container in host.containers.iter().filter(|it| it.service().is_none()) {
                let name = container.name();
                let (user, remedy) = (
                    format!("container {name}"),
                    format!("run `docker stop {name}` there"),
                );
                for volume in &host.volumes {
                    for mount in container.mounts_of(volume) {
                        self.check_user(host, &volume.name, mount.writable, &user, &remedy);
                    }
                }
            }
        }
    }

    /// Reports a user of a volume that the import does not stop. A writer prevents the import.
    fn check_user(&mut self, host: &Host, name: &str, writes: bool, user: &str, remedy: &str) {
        if !self.batch.copies(&host.place, name) {
            return;
        }
        let subject = format!("volume {name} on {}: Docker's {user}", host.place.hostname);
        if writes {
            self.batch
                .refuse(format!("{subject} writes to it: {remedy}"));
        } else if host.volume(name).is_some_and(|volume| volume.is_plain()) {
            self.batch
                .warn(format!("{subject} reads it, and will not see later writes"));
        }
    }

    fn warn_about_stale_copies(&mut self) {
        let names: BTreeSet<String> = self
            .batch
            .volumes
            .iter()
            .map(|it| it.name.clone())
            .collect();
        for host in &self.snapshot.hosts {
            for name in names.iter().filter(|name| host.volume(name).is_some()) {
                if !self.batch.copies(&host.place, name) {
                    let node = &host.place.hostname;
                    self.batch.warn(format!("volume {name} on {node} stays in Docker: no current task of these services uses that copy"));
                }
            }
        }
    }
}
