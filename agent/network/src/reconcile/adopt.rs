//! Adopts the kernel state of a previous process at startup, and removes what is no longer needed.
//!
//! Tasks and standalone containers are reconciled in separate passes, by different components. So
//! the task pass never touches standalone sandboxes, and vice versa.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_sys::owner::Owner;

use crate::error::{NetworkError, failed_to};
use crate::gateway::{BridgePlan, BridgeUser, Gateway};
use crate::host::netns::{self, Netns};
use crate::ingress::Ingress;
use crate::mesh::Meshes;
use crate::naming::{NETWORK_PREFIX, NetnsDir, STANDALONE_PREFIX, is_standalone};
use crate::overlay::{Overlays, Users};
use crate::sandbox::{LiveSandbox, SandboxPlan, Sandboxes};

/// Passes the kernel objects of the previous process to the components that manage them.
#[derive(Debug)]
pub struct Adopter {
    dir: NetnsDir,
    meshes: Arc<Meshes>,
    overlays: Arc<Overlays>,
    gateway: Arc<Gateway>,
    ingress: Arc<Ingress>,
    sandboxes: Arc<Sandboxes>,
}

impl Adopter {
    pub fn new(
        dir: NetnsDir,
        meshes: Arc<Meshes>,
        overlays: Arc<Overlays>,
        gateway: Arc<Gateway>,
        ingress: Arc<Ingress>,
        sandboxes: Arc<Sandboxes>,
    ) -> Self {
        Self {
            dir,
            meshes,
            overlays,
            gateway,
            ingress,
            sandboxes,
        }
    }

    /// Adopts the listed task sandboxes, and removes all our kernel state that belongs neither to
    /// them nor to a standalone container.
    pub fn adopt_tasks(&self, mut plans: Vec<SandboxPlan>) -> Result<(), NetworkError> {
        // The node's ingress endpoint is in the host's namespace, so it is adopted separately.
        let node = plans.iter().position(|plan| plan.spec.owner == Owner::Node);
        let ingress = node.and_then(|at| plans.swap_remove(at).ingress);
        let mut result = self.ingress.adopt(ingress.map(|(network, _)| network));
        // First remove the unwanted sandboxes that this process knows, with their attachments.
        let listed: BTreeSet<&Owner> = plans.iter().map(|plan| &plan.spec.owner).collect();
        let is_wanted = |owner: &Owner| is_standalone(owner) || listed.contains(owner);
        result = result.and(self.sandboxes.retain(is_wanted));
        let (opened, each_sandbox) = self.open_sandboxes(plans);
        result = result
            .and(each_sandbox)
            .and(self.adopt_overlays(&opened, true));
        self.meshes.finish_adoption();
        result = result.and(self.gateway.adopt_tasks(&bridge_users(&opened)));
        opened
            .into_iter()
            .for_each(|live| self.sandboxes.adopt(live));
        result
            .and(self.remove_leftover_files(|name| !name.starts_with(STANDALONE_PREFIX)))
            .and(self.meshes.remove_unused())
    }

    /// Creates or adopts the listed bridges, adopts the listed standalone sandboxes, and removes
    /// all other standalone sandboxes and bridges.
    pub fn adopt_standalone(
        &self,
        bridges: Vec<BridgePlan>,
        plans: Vec<SandboxPlan>,
    ) -> Result<(), NetworkError> {
        let (opened, mut result) = self.open_sandboxes(plans);
        result = result.and(self.adopt_overlays(&opened, false));
        let (users, tasks) = (bridge_users(&opened), self.addresses_of_tasks()?);
        result = result.and(self.gateway.adopt_standalone(bridges, &users, &tasks));
        opened
            .into_iter()
            .for_each(|live| self.sandboxes.adopt(live));
        result.and(self.remove_leftover_files(|name| name.starts_with(STANDALONE_PREFIX)))
    }

    /// Opens the sandboxes' namespaces. Returns those that opened, and the first error, if any.
    fn open_sandboxes(
        &self,
        plans: Vec<SandboxPlan>,
    ) -> (Vec<LiveSandbox>, Result<(), NetworkError>) {
        let (mut opened, mut result) = (Vec::new(), Ok(()));
        for plan in plans {
            result = result.and(self.sandboxes.open(plan).map(|live| opened.extend(live)));
        }
        (opened, result)
    }

    fn adopt_overlays(&self, opened: &[LiveSandbox], complete: bool) -> Result<(), NetworkError> {
        let plans = opened.iter().map(|live| &live.plan);
        self.overlays
            .adopt(overlay_users(plans, self.ingress.network()), complete)
    }

    /// Returns the IP addresses that task sandboxes use. Runs before those sandboxes are adopted.
    fn addresses_of_tasks(&self) -> Result<Vec<IpAddr>, NetworkError> {
        let mut found = Vec::new();
        for path in files(self.dir.path())? {
            let name = file_name(&path);
            if name.starts_with(STANDALONE_PREFIX) || name.starts_with(NETWORK_PREFIX) {
                continue;
            }
            // A namespace that cannot be opened has no address in use.
            if let Ok(Some(netns)) = Netns::open(&path)
                && let Ok(addresses) = netns.route.addresses()
            {
                found.extend(addresses.into_iter().map(|(_, addr)| addr.addr()));
            }
        }
        Ok(found)
    }

    /// Removes the unused namespace files for whose name `concerned` returns true.
    fn remove_leftover_files(&self, concerned: impl Fn(&str) -> bool) -> Result<(), NetworkError> {
        let mut result = Ok(());
        for path in leftover_files(self.dir.path(), || self.live_files())? {
            if concerned(&file_name(&path)) {
                result = result.and(remove_leftover(&path));
            }
        }
        result
    }

    /// Returns the namespace files of the live sandboxes and overlays.
    fn live_files(&self) -> BTreeSet<PathBuf> {
        let (owners, networks) = (self.sandboxes.existing(), self.overlays.existing());
        let sandboxes = owners.iter().map(|owner| self.dir.sandbox(owner));
        let overlays = networks.iter().map(|network| self.dir.network(network));
        sandboxes.chain(overlays).collect()
    }
}

fn files(directory: &Path) -> Result<Vec<PathBuf>, NetworkError> {
    let list = || -> io::Result<Vec<PathBuf>> {
        fs::read_dir(directory)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect()
    };
    list().map_err(failed_to(format!("list {}", directory.display())))
}

/// Returns the files in `directory` that are not in use. `live` lists the files that are.
fn leftover_files(
    directory: &Path,
    live: impl FnOnce() -> BTreeSet<PathBuf>,
) -> Result<Vec<PathBuf>, NetworkError> {
    // List the files first, so that a namespace that is created meanwhile is not removed.
    let mut found = files(directory)?;
    let live = live();
    found.retain(|path| !live.contains(path));
    Ok(found)
}

/// Returns the sandboxes attached to each overlay, including the node's own on the ingress network.
fn overlay_users<'a>(
    plans: impl Iterator<Item = &'a SandboxPlan>,
    ingress: Option<NetworkId>,
) -> BTreeMap<NetworkId, Users> {
    let node = ingress.map(|network| (network, Users::from([(Owner::Node, Vec::new())])));
    let mut all = BTreeMap::from_iter(node);
    for plan in plans {
        for network in plan.networks_and_ingress() {
            let addrs = plan.addrs(network).iter().map(IpNet::addr).collect();
            let users = all.entry(network.clone()).or_default();
            users.insert(plan.spec.owner.clone(), addrs);
        }
    }
    all
}

fn bridge_users(sandboxes: &[LiveSandbox]) -> Vec<BridgeUser<'_>> {
    sandboxes
        .iter()
        .map(|live| live.plan.bridge_user(&live.netns))
        .collect()
}

fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

fn remove_leftover(path: &Path) -> Result<(), NetworkError> {
    let step = || format!("remove the stale namespace {}", path.display());
    if let Some(found) = Netns::open(path).map_err(failed_to(step()))? {
        let _ = found.nft.clear();
        found.destroy().map_err(failed_to(step()))?;
    }
    netns::remove(path).map_err(failed_to(step()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::SandboxAttachment;
    use crate::testing::sandbox;

    #[test]
    fn a_namespace_created_during_cleanup_is_no_leftover() {
        let dir = tempfile::tempdir().unwrap();
        let [live, stale, new] = ["live", "stale", "new"].map(|name| dir.path().join(name));
        fs::write(&live, "").unwrap();
        fs::write(&stale, "").unwrap();
        let leftovers = leftover_files(dir.path(), || {
            let snapshot = BTreeSet::from([live]);
            // Another thread creates a sandbox just after the snapshot.
            fs::write(&new, "").unwrap();
            snapshot
        });
        assert_eq!(leftovers.unwrap(), [stale]);
    }

    #[test]
    fn the_node_and_its_published_tasks_use_the_ingress_overlay() {
        let task = Owner::Task("t1".into());
        let mut spec = sandbox(task.clone(), &[("n1", "10.0.1.2/24")]);
        spec.ingress = Some(SandboxAttachment::new("ingress".into(), "10.255.0.9/16"));
        let plan = SandboxPlan::parse(&spec, |_| false).unwrap();
        let users = overlay_users([&plan].into_iter(), Some("ingress".into()));
        assert_eq!(
            users["n1"],
            Users::from([(task.clone(), vec![[10, 0, 1, 2].into()])])
        );
        assert!(
            users["ingress"].contains_key(&task) && users["ingress"].contains_key(&Owner::Node)
        );
    }
}
