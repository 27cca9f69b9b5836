//! Lists what only Docker has. Pure.
//!
//! A volume counts as imported if the cluster's record of a volume says so, whatever was planned.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_docker_api::import::{Container, Volume};
use swarm_proto::v1::MountType;

use super::batch::Batch;
use super::containers::is_standalone;
use super::hosts::Host;
use super::model::BUILT_IN;
use super::snapshot::{SECRET_READER, Snapshot};
use super::source::Phase;
use super::{mounts, versions};

/// What the nodes have found out about Docker's objects.
#[derive(Debug, Default)]
pub struct Survey {
    /// The IDs of Docker's local images that a node here has under all their names.
    pub images: BTreeSet<String>,
    /// The IDs of the images that have a digest, but were not pulled.
    pub unpulled: BTreeSet<String>,
    /// The volumes that have been looked into, by Docker node ID and name.
    pub volumes: BTreeMap<(String, String), Content>,
    /// This cluster's containers.
    pub containers: Vec<Container>,
}

#[derive(Debug, PartialEq)]
pub enum Content {
    Empty,
    /// It has files, and has not changed since any import.
    Data,
    /// Why an imported copy may lack some of its data.
    Doubtful(String),
}

#[derive(Debug, Default)]
pub struct Remains {
    /// What would be lost or broken without Docker's data, each with its remedy.
    pub needed: BTreeSet<String>,
    pub dispensable: BTreeSet<String>,
}

/// Lists what stays in Docker, or on its hosts, once `batches` have been imported. Omits the
/// services, secrets and configs that the user has not selected.
pub fn after(snapshot: &Snapshot, survey: &Survey, batches: &[Batch]) -> BTreeSet<String> {
    let mut remains = Remains::default();
    for host in &snapshot.hosts {
        let is_planned = |name: &str| {
            let volumes = batches.iter().flat_map(|batch| &batch.volumes);
            let mut copied = volumes.filter(|it| it.place == host.place && !it.is_kept());
            copied.any(|it| it.name == name || it.nested.iter().any(|one| one.name == name))
        };
        let mut anonymous = 0;
        for volume in host.volumes.iter().filter(|it| !is_planned(&it.name)) {
            if mounts::is_anonymous(&volume.name) {
                anonymous += usize::from(snapshot.import_of(host, &volume.name).is_none())
            } else {
                remains.add_volume(snapshot, survey, host, volume)
            }
        }
        let node = host.docker.hostname();
        remains.needed.extend((anonymous > 0).then(|| {
            format!("anonymous volumes on {node} ({anonymous}): `swarm import --check` names those with data")
        }));
        let copies = batches.iter().flat_map(|batch| &batch.images);
        let mut images = survey.images.clone();
        images.extend(copies.map(|copy| copy.id.clone()));
        remains.add_host(host, survey, &images);
    }
    for source in batches
        .iter()
        .flat_map(|it| &it.services)
        .map(|it| &it.source)
    {
        remains.dispensable.extend(mounts::binds(source).iter().map(|(path, _)| {
            format!("bind {path} of service {}: not copied, because the tasks start on the hosts that have it", source.name())
        }));
    }
    remains.add_networks(snapshot);
    &remains.needed | &remains.dispensable
}

/// Lists everything that only Docker has now.
pub fn now(snapshot: &Snapshot, survey: &Survey) -> Remains {
    let mut remains = Remains::default();
    for host in &snapshot.hosts {
        for volume in &host.volumes {
            remains.add_volume(snapshot, survey, host, volume);
        }
        remains.add_host(host, survey, &survey.images);
    }
    remains.add_services(snapshot);
    remains.add_binds(snapshot, survey);
    remains.add_files(snapshot);
    remains.add_networks(snapshot);
    remains
}

impl Remains {
    fn add_volume(&mut self, snapshot: &Snapshot, survey: &Survey, host: &Host, volume: &Volume) {
        let (name, node) = (&volume.name, host.docker.hostname());
        let content = survey.volumes.get(&(host.docker.id.clone(), name.clone()));
        let mut ours = snapshot.here.volumes.iter();
        let is_here = ours.any(|it| it.name() == name && it.node_id == host.node.id);
        let import = snapshot.import_of(host, name);
        let is_imported = import.is_some();
        let device = volume.options.get("device");
        let why = match content {
            _ if device.is_some_and(|path| is_in_docker(host, path)) => {
                "its device is in Docker's directory; move the data, and define the volume anew"
                    .to_owned()
            }
            _ if !volume.is_plain() && is_here => return,
            Some(Content::Doubtful(why)) if is_imported => why.clone(),
            Some(Content::Data) if import.is_some_and(|it| it.node_id != host.node.id) => {
                "its imported copy has moved to another node, so later changes cannot be ruled out"
                    .to_owned()
            }
            _ if is_imported => return,
            Some(Content::Empty) => {
                let text = format!("volume {name} on {node}: it is empty");
                return self
                    .dispensable
                    .extend((!mounts::is_anonymous(name)).then_some(text));
            }
            _ if is_here => {
                "a volume of that name is here, but no import has copied this one into it"
                    .to_owned()
            }
            _ => format!("not copied; to copy it, import with --volume {name}@{node}"),
        };
        self.needed
            .insert(format!("volume {name} on {node}: {why}"));
    }

    /// Adds a host's standalone containers, and its local images whose IDs are not in `copied`.
    fn add_host(&mut self, host: &Host, survey: &Survey, copied: &BTreeSet<String>) {
        let node = host.docker.hostname();
        self.needed.extend(host.unavailable.clone());
        let containers = host.containers.iter().chain(&host.stopped);
        for name in containers
            .filter(|it| is_standalone(it))
            .map(|it| it.name())
        {
            self.needed.insert(format!(
                "standalone container {name} on {node}: create it again with `swarm run`, and remove it with `docker rm`"
            ));
        }
        let images = host.images.iter().filter(|it| !copied.contains(&it.id));
        let tags = images.flat_map(|it| {
            if survey.unpulled.contains(&it.id) {
                Vec::from_iter(&it.repo_tags)
            } else {
                versions::local_tags(it).collect()
            }
        });
        for tag in tags.filter(|tag| !tag.starts_with(SECRET_READER)) {
            self.needed.insert(format!(
                "image {tag} on {node}: it is from no registry; to copy it, run `docker save {tag} | swarm load` there"
            ));
        }
    }

    fn add_services(&mut self, snapshot: &Snapshot) {
        for source in &snapshot.services {
            let name = source.name();
            let (lines, why) = match (source.phase, snapshot.has(source)) {
                (Phase::Active, true) => (
                    &mut self.needed,
                    "it exists here, but is not stopped in Docker",
                ),
                (_, true) => continue,
                (Phase::Active, false) => (&mut self.needed, "not imported"),
                (Phase::Stopped, false) => (
                    &mut self.needed,
                    "an import has stopped it, but it does not exist here",
                ),
                (Phase::Finished, false) => (
                    &mut self.dispensable,
                    "it has finished, and is not imported",
                ),
            };
            lines.insert(format!("service {name}: {why}"));
        }
    }

    /// Adds the paths in Docker's directory that services, containers and volumes here use.
    fn add_binds(&mut self, snapshot: &Snapshot, survey: &Survey) {
        let mut add = |path: &str, user: String, remedy: &str| {
            if snapshot.hosts.iter().any(|host| is_in_docker(host, path)) {
                self.needed
                    .insert(format!("bind {path}: {user} uses it here; {remedy}"));
            }
        };
        for service in &snapshot.here.services {
            let mounts = service.container().into_iter().flat_map(|it| &it.mounts);
            for mount in mounts {
                let bind = (mount.r#type() == MountType::Bind).then_some(&mount.source);
                if let Some(path) = bind.or(mount.volume_options.get("device")) {
                    let user = format!("service {}", service.name());
                    add(path, user, "change that mount");
                }
            }
        }
        for container in survey.containers.iter().filter(|it| is_standalone(it)) {
            for mount in container.mounts.iter().filter(|it| it.name.is_empty()) {
                let user = format!("container {}", container.name());
                add(&mount.source, user, "change that mount");
            }
        }
        for volume in &snapshot.here.volumes {
            if let Some(path) = volume
                .details
                .iter()
                .find_map(|it| it.options.get("device"))
            {
                let user = format!("volume {} on {}", volume.name(), volume.hostname);
                add(path, user, "move the data, and define the volume anew");
            }
        }
    }

    fn add_files(&mut self, snapshot: &Snapshot) {
        let here = &snapshot.here;
        let secrets: BTreeSet<&str> = here.secrets.iter().map(|it| it.name()).collect();
        let configs: BTreeSet<&str> = here.configs.iter().map(|it| it.name()).collect();
        for (kind, theirs, ours) in [
            ("secret", &snapshot.secrets, secrets),
            ("config", &snapshot.configs, configs),
        ] {
            let names = theirs.iter().map(|file| file.spec.name.as_str());
            let missing = names.filter(|name| !ours.contains(name));
            self.needed.extend(missing.map(|name| {
                format!(
                    "{kind} {name}: it does not exist here; import it, or use `swarm {kind} create`"
                )
            }));
        }
    }

    fn add_networks(&mut self, snapshot: &Snapshot) {
        for network in &snapshot.networks {
            let name = network["Name"].as_str().unwrap_or_default();
            let why = if network["Ingress"] == true {
                "this cluster has its own ingress network"
            } else if network["Scope"] == "local" && !BUILT_IN.contains(&name) {
                "it is local to its node; create it again with `swarm network create`"
            } else {
                continue;
            };
            self.dispensable.insert(format!("network {name}: {why}"));
        }
    }
}

fn is_in_docker(host: &Host, path: &str) -> bool {
    let mut dirs = [host.root_dir.as_str(), "/var/lib/docker"].into_iter();
    dirs.any(|dir| !dir.is_empty() && Path::new(path).starts_with(dir))
}
