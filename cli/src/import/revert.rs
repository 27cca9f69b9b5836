//! `swarm import --revert`: returns imported services to Docker.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use swarm_proto::confirmation;
use swarm_proto::v1::{Mount, MountType, Node, NodeState};
use swarm_proto::volume_record::is_built_in;

use super::docker::Docker;
use super::interrupt::Interrupts;
use super::report::{WRITES_ARE_LOST, section};
use super::selection::Group;
use super::snapshot::Snapshot;
use super::source::{Phase, Source};
use super::way_back::{self, Pins};
use super::{containers, handover, mounts};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};

/// The services to remove here, and those to start in Docker.
#[derive(PartialEq)]
pub struct Revert {
    here: BTreeSet<String>,
    /// The fingerprints of those services.
    fingerprints: BTreeSet<String>,
    in_docker: BTreeSet<String>,
    pins: Pins,
    warnings: BTreeSet<String>,
    /// What prevents the way back, each with its remedy.
    problems: BTreeSet<String>,
}

impl Revert {
    pub fn plan(snapshot: &Snapshot, groups: &[Group]) -> Self {
        let sources = || groups.iter().flat_map(|group| group.sources(snapshot));
        let stopped = || sources().filter(|source| source.is_changed);
        let in_docker: BTreeSet<String> = stopped().map(|it| it.name().to_owned()).collect();
        // Finished services are imported without a change in Docker.
        let jobs = sources().filter(|it| it.phase == Phase::Finished && snapshot.has(it));
        let mut here: BTreeSet<String> = jobs.map(|it| it.name().to_owned()).collect();
        here.extend(in_docker.iter().cloned());
        // A stack may have got further services here, which use its ports and volumes.
        let stacks: BTreeSet<&str> = stopped()
            .filter_map(|source| source.stack())
            .filter(|stack| groups.iter().any(|group| group.stacks.contains(*stack)))
            .collect();
        let further = stacks.iter().flat_map(|it| snapshot.here.services_of(it));
        here.extend(further.map(|service| service.name().to_owned()));
        let uses: Vec<_> = stopped()
            .flat_map(|it| mounts::uses(&snapshot.hosts, it))
            .collect();
        let mut warnings = BTreeSet::new();
        let imported = snapshot
            .services
            .iter()
            .filter(|it| it.is_changed && snapshot.has(it));
        for staying in imported.filter(|it| !here.contains(it.name())) {
            let mut shared = mounts::uses(&snapshot.hosts, staying);
            shared.retain(|theirs| uses.iter().any(|it| it.conflicts_with(theirs)));
            warnings.extend(shared.iter().map(|volume| {
                let (service, name) = (staying.name(), &volume.name);
                format!("service {service} stays here and also uses volume {name}; revert it too to keep them on the same data")
            }));
        }
        let services = snapshot.here.services.iter();
        let removed = services.filter(|it| here.contains(it.name()));
        let mut revert = Self {
            fingerprints: removed.map(confirmation::of_service).collect(),
            here,
            in_docker,
            pins: Pins::new(),
            warnings,
            problems: BTreeSet::new(),
        };
        for source in stopped().filter(|it| it.phase == Phase::Stopped && it.replicas() > 0) {
            revert.check_volumes(snapshot, source);
            revert.check_other_writers(snapshot, source);
            revert.warn_about_tasks(snapshot, source);
        }
        revert
    }

    /// Finds the services that need their image pinned, so that they do not start on a newer one.
    pub async fn pin_images(&mut self, daemon: &Daemon, snapshot: &Snapshot) {
        self.pins = way_back::pins(daemon, snapshot, &self.in_docker).await;
        self.warnings.extend(self.pins.iter().map(|(name, image)| {
            format!("service {name} gets the image {image}, which it ran, because its tag may mean another one now")
        }));
    }

    /// Reports how Docker's new tasks may differ from those that the import has stopped.
    fn warn_about_tasks(&mut self, snapshot: &Snapshot, source: &Source) {
        let name = source.name();
        self.warnings.extend(mounts::way_back_warning(source));
        for one in containers::anonymous(&snapshot.hosts, source) {
            let text = format!("{}: {}", one.describe(name), one.way_back(name));
            self.warnings.insert(text);
        }
        if way_back::needs_pauses(source) {
            self.warnings.insert(format!(
                "service {name}: Docker's nodes are paused in turn while its slots start, so that each gets its own data"
            ));
        }
        for id in source.data_nodes() {
            let node = snapshot.host(id).map(|host| &host.docker);
            if node.is_some_and(|node| node.takes_tasks()) {
                continue;
            }
            let node = node.map_or(id, |node| node.hostname());
            self.warnings.extend(mounts::binds(source).iter().map(|(path, _)| {
                format!("service {name} starts without the files in {path} on {node}, because Docker starts no tasks there")
            }));
        }
    }

    /// Reports nodes that are down, if a task that still runs there would write to the same data as
    /// Docker's. Only plain local volumes are separate copies.
    fn check_other_writers(&mut self, snapshot: &Snapshot, source: &Source) {
        let is_shared = |mount: &Mount| match mount.r#type() {
            MountType::Volume => !is_local(mount),
            other => other == MountType::Bind,
        };
        let mounts = mounts::all(source);
        let Some(shared) = mounts.iter().find(|it| !it.read_only && is_shared(it)) else {
            return;
        };
        let is_down = |node: &&Node| node.state() == NodeState::Down;
        for node in snapshot
            .here
            .nodes
            .iter()
            .filter(is_down)
            .filter(|_| snapshot.has(source))
        {
            let (name, node, data) = (source.name(), node.hostname(), &shared.source);
            self.problems.insert(format!(
                "node {node} is down here, and {name} may still write to {data} there: start its swarmd, or switch the host off and run `swarm node rm {node}`"
            ));
        }
    }

    /// Reports each slot that Docker would start on a new, empty volume.
    fn check_volumes(&mut self, snapshot: &Snapshot, source: &Source) {
        let mut local = mounts::lasting(source);
        local.retain(is_local);
        let data_nodes = source
            .slots
            .iter()
            .filter_map(|(slot, id)| Some((*slot, id.as_ref()?)));
        for (slot, id) in data_nodes.filter(|_| !local.is_empty()) {
            let user = format!("{}.{slot}", source.name());
            let Some(host) = snapshot.host(id) else {
                self.warnings.insert(format!(
                    "{user} starts without its data, because Docker no longer has its node {id}"
                ));
                continue;
            };
            let (node, availability) = (host.docker.hostname(), &host.docker.spec.availability);
            for mount in &local {
                let name = mounts::name_in_docker(source, mount, slot, host);
                let volume = host.volume(&name);
                let why = if volume.is_some_and(|it| !it.is_plain()) {
                    continue;
                } else if !host.docker.is_ready() {
                    format!(
                        "that Docker node is down: start it, or give up its data with `docker node rm {id}`"
                    )
                } else if matches!(availability.as_str(), "pause" | "drain") {
                    format!(
                        "Docker starts no tasks there: run `docker node update --availability active {node}`"
                    )
                } else if volume.is_none() && host.unavailable.is_none() {
                    format!(
                        "Docker no longer has it: restore it, or run `docker volume create {name}` there to start empty"
                    )
                } else {
                    continue;
                };
                self.problems
                    .insert(format!("{user} needs volume {name} on {node}, but {why}"));
            }
        }
    }

    /// Fails if something prevents the way back.
    pub fn check(&self) -> Result {
        let lines = self
            .problems
            .iter()
            .map(|why| format!("cannot revert: {why}"));
        if self.problems.is_empty() {
            Ok(())
        } else {
            Err(Failure::Lines(lines.collect()))
        }
    }

    pub fn is_empty(&self) -> bool {
        self.here.is_empty()
    }

    pub fn lines(&self) -> Vec<String> {
        let mut lines = section("Remove here, and keep their volumes", &self.here);
        lines.extend(section(
            "Start in Docker, on the data they had there",
            &self.in_docker,
        ));
        lines.extend(section("Warnings", &self.warnings));
        lines.extend(section("Cannot revert", &self.problems));
        lines.push(WRITES_ARE_LOST.to_owned());
        lines
    }

    pub fn as_json(&self) -> Value {
        json!({
            "RemoveHere": self.here,
            "StartInDocker": self.in_docker,
            "Warnings": self.warnings,
            "Problems": self.problems,
        })
    }

    pub async fn execute(&self, docker: Docker<'_>) -> Result {
        handover::stop_here(docker.daemon, &self.here).await?;
        // A signal must not leave Docker's nodes paused, or its services half started.
        let _deferred = Interrupts::catch()?;
        way_back::start(docker, &self.in_docker, &self.pins).await
    }
}

/// Whether a volume's data is in its node's own data directory.
fn is_local(mount: &Mount) -> bool {
    is_built_in(&mount.volume_driver) && mount.volume_options.is_empty()
}
