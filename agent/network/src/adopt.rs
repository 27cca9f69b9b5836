//! Adopts the kernel state of a previous process at startup, and removes what is no longer needed.
//!
//! Tasks and standalone containers are reconciled in separate passes, by different components. So
//! the task pass never touches standalone sandboxes, and vice versa.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use swarm_proto::NetworkId;
use swarm_sys::owner::Owner;

use super::bridges::BridgePlan;
use super::gateway::adopt::AdoptedSandbox;
use super::gateway::gateway_id;
use super::host::netns::{self, Netns};
use super::ingress::LINK as INGRESS;
use super::ingress::node::IngressEndpoint;
use super::inner::{Inner, NETWORK_FILE, Slot};
use super::overlay::Overlay;
use super::sandbox::{LiveSandbox, STANDALONE_PREFIX, SandboxPlan, is_standalone};
use super::{NetworkError, failed_to};

impl Inner {
    /// Adopts the listed task sandboxes, and removes all our kernel state that belongs neither to
    /// them nor to a standalone container.
    pub(super) fn reconcile(&self, mut plans: Vec<SandboxPlan>) -> Result<(), NetworkError> {
        // The node's ingress endpoint is in the host's namespace, so it is adopted separately.
        let ingress = plans.iter().position(|plan| plan.spec.owner == Owner::Node);
        let ingress = ingress.and_then(|at| plans.swap_remove(at).ingress);
        let mut result = self.adopt_ingress(ingress.map(|(network, _)| network));
        let listed: BTreeSet<Owner> = plans.iter().map(|p| p.spec.owner.clone()).collect();
        let is_wanted = |owner: &Owner| is_standalone(owner) || listed.contains(owner);
        // Start with the unlisted sandboxes that this process tracks: their attachments are known.
        let orphans: Vec<Slot<LiveSandbox>> = self
            .sandboxes
            .lock()
            .iter()
            .filter(|(owner, _)| !is_wanted(owner))
            .map(|(_, slot)| Slot::clone(slot))
            .collect();
        for slot in orphans {
            if let Some(live) = slot.lock().take() {
                result = result.and(self.destroy_sandbox(live));
            }
        }
        self.sandboxes.lock().retain(|owner, _| is_wanted(owner));
        let (mut adopted, opened) = self.open_sandboxes(plans);
        result = result.and(opened);
        result = result.and(self.adopt_networks(&adopted, true));
        self.meshes.lock().reconciled = true;
        {
            let host = self.host.lock();
            let mut gateway = self.gateway.lock();
            let sandboxes: Vec<AdoptedSandbox<'_>> = adopted.iter().map(to_adopted).collect();
            result = result.and(gateway.adopt(&host, &sandboxes));
        }
        self.store_adopted(&mut adopted);
        result
            .and(self.remove_leftover_files(|name| !name.starts_with(STANDALONE_PREFIX)))
            .and(
                self.meshes
                    .lock()
                    .tidy()
                    .map_err(failed_to("remove unused mesh namespaces")),
            )
    }

    /// Creates or adopts the listed bridges, adopts the listed standalone sandboxes, and removes
    /// all other standalone sandboxes and bridges.
    pub(super) fn reconcile_standalone(
        &self,
        bridges: Vec<BridgePlan>,
        plans: Vec<SandboxPlan>,
    ) -> Result<(), NetworkError> {
        let (mut adopted, mut result) = self.open_sandboxes(plans);
        result = result.and(self.adopt_networks(&adopted, false));
        let tasks = self.addresses_of_tasks()?;
        {
            let sandboxes: Vec<AdoptedSandbox<'_>> = adopted.iter().map(to_adopted).collect();
            let host = self.host.lock();
            let mut gateway = self.gateway.lock();
            result = result.and(gateway.adopt_standalone(&host, bridges, &sandboxes, &tasks));
        }
        self.store_adopted(&mut adopted);
        result.and(self.remove_leftover_files(|name| name.starts_with(STANDALONE_PREFIX)))
    }

    /// Opens the sandbox namespaces that exist. `ensure_sandbox` creates a missing one on demand.
    fn open_sandboxes(
        &self,
        plans: Vec<SandboxPlan>,
    ) -> (Vec<LiveSandbox>, Result<(), NetworkError>) {
        let (mut adopted, mut result) = (Vec::new(), Ok(()));
        for plan in plans {
            let owner = plan.spec.owner.clone();
            if self.sandbox_slot(&owner).lock().is_some() {
                continue;
            }
            match Netns::open(&self.sandbox_path(&owner)) {
                Ok(Some(netns)) => adopted.push(LiveSandbox::adopt(netns, plan)),
                Ok(None) => {}
                Err(error) => {
                    let step = format!("open the namespace of {}", owner.describe());
                    result = result.and(Err(failed_to(step)(error)));
                }
            }
        }
        (adopted, result)
    }

    /// Adopts the overlays of the adopted sandboxes. `all` means that every sandbox is now known,
    /// so bridge ports that belong to none of them are removed.
    fn adopt_networks(&self, adopted: &[LiveSandbox], all: bool) -> Result<(), NetworkError> {
        let mut wanted: BTreeMap<NetworkId, BTreeMap<Owner, Vec<IpAddr>>> = BTreeMap::new();
        if all {
            // An overlay adopted for a standalone container may still have ports of removed tasks.
            let known = self.networks.lock().keys().cloned().collect::<Vec<_>>();
            wanted.extend(known.into_iter().map(|network| (network, BTreeMap::new())));
        }
        if let Some(network) = self.ingress.lock().network() {
            let users = wanted.entry(network.clone()).or_default();
            users.insert(Owner::Node, Vec::new());
        }
        for live in adopted {
            for (network, _) in live.plan.attachments.iter().chain(&live.plan.ingress) {
                let users = wanted.entry(network.clone()).or_default();
                users.insert(
                    live.plan.spec.owner.clone(),
                    live.plan
                        .addrs(network)
                        .iter()
                        .map(|addr| addr.addr())
                        .collect(),
                );
            }
        }
        let mut result = Ok(());
        for (network, users) in wanted {
            let slot = self.network_slot(&network);
            let mut slot = slot.lock();
            if slot.is_none() {
                match Overlay::open(&self.network_path(&network)) {
                    Ok(found) => {
                        self.meshes
                            .lock()
                            .adopted
                            .extend(found.is_some().then(|| network.clone()));
                        *slot = found;
                    }
                    Err(error) => {
                        result =
                            result.and(Err(failed_to(format!("open network {network}"))(error)));
                    }
                }
            }
            if let Some(overlay) = slot.as_mut() {
                overlay.users.extend(users);
                if all {
                    let step = format!("remove leftovers in network {network}");
                    result = result.and(overlay.remove_orphans().map_err(failed_to(step)));
                }
            }
        }
        result
    }

    /// Stores the adopted sandboxes, with their gateway addresses and bound ports.
    fn store_adopted(&self, adopted: &mut Vec<LiveSandbox>) {
        for mut live in adopted.drain(..) {
            let owner = live.plan.spec.owner.clone();
            {
                let gateway = self.gateway.lock();
                let lease = gateway.lease(&gateway_id(), &owner);
                live.gateway_addr = lease.map(|lease| lease.addr.into());
                live.bound = gateway.bound(&owner);
            }
            let ipv6 = self.ipv6_of(&live.plan);
            if live.gateway_addr.is_some() && !ipv6.is_empty() {
                self.ipv6.lock().users.insert(owner.clone(), ipv6);
            }
            *self.sandbox_slot(&owner).lock() = Some(live);
        }
    }

    /// Returns the IP addresses that task sandboxes use. Runs before those sandboxes are adopted.
    fn addresses_of_tasks(&self) -> Result<Vec<IpAddr>, NetworkError> {
        let mut found = Vec::new();
        for path in self.files()? {
            let name = file_name(&path);
            if name.starts_with(STANDALONE_PREFIX) || name.starts_with(NETWORK_FILE) {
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

    /// Adopts the node's ingress endpoint from a previous process, or removes it if `wanted` is
    /// `None`.
    fn adopt_ingress(&self, wanted: Option<NetworkId>) -> Result<(), NetworkError> {
        let known = self.ingress.lock().network().cloned();
        if let Some(known) = known {
            return match wanted {
                Some(_) => Ok(()),
                None => {
                    let _guard = self.ingress_lock.lock();
                    self.leave_ingress(&known)
                }
            };
        }
        let host = self.host.lock();
        let link = host.route.link(INGRESS);
        let there = link.map_err(failed_to("look up the ingress interface"))?;
        match (there, wanted) {
            (Some(_), Some(network)) => self.ingress.lock().adopt(network),
            (Some(_), None) => {
                IngressEndpoint::remove(&host)?;
            }
            (None, _) => {}
        }
        Ok(())
    }

    fn files(&self) -> Result<Vec<PathBuf>, NetworkError> {
        let directory = self.netns_dir();
        let list = || -> io::Result<Vec<PathBuf>> {
            fs::read_dir(&directory)?
                .map(|entry| entry.map(|entry| entry.path()))
                .collect()
        };
        list().map_err(failed_to(format!("list {}", directory.display())))
    }

    /// Removes the namespace files that match `concerned` and have no live sandbox or overlay.
    fn remove_leftover_files(&self, concerned: impl Fn(&str) -> bool) -> Result<(), NetworkError> {
        let mut known: BTreeSet<PathBuf> = BTreeSet::new();
        for (owner, slot) in self.sandboxes.lock().iter() {
            if slot.lock().is_some() {
                known.insert(self.sandbox_path(owner));
            }
        }
        for (network, slot) in self.networks.lock().iter() {
            if slot.lock().is_some() {
                known.insert(self.network_path(network));
            }
        }
        let mut result = Ok(());
        for path in self.files()? {
            if concerned(&file_name(&path)) && !known.contains(&path) {
                result = result.and(remove_leftover(&path));
            }
        }
        result
    }
}

fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

fn to_adopted(live: &LiveSandbox) -> AdoptedSandbox<'_> {
    AdoptedSandbox {
        owner: &live.plan.spec.owner,
        netns: &live.netns,
        attachments: &live.plan.bridges,
        ports: &live.plan.host_ports,
    }
}

fn remove_leftover(path: &Path) -> Result<(), NetworkError> {
    let step = || format!("remove leftover {}", path.display());
    if let Some(found) = Netns::open(path).map_err(failed_to(step()))? {
        let _ = found.nft.clear();
        found.destroy().map_err(failed_to(step()))?;
    }
    netns::remove(path).map_err(failed_to(step()))
}
