//! What an earlier process has left on this host: adopted if it is still wanted, removed otherwise.
//!
//! Tasks and persons' containers are looked after by different parts of the node, at different times: neither touches what is
//! the other's.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use swarm_proto::NetworkId;

use super::bridges::BridgePlan;
use super::gateway::{Left, gateway_id};
use super::host::netns::{self, Netns};
use super::ingress::LINK as INGRESS;
use super::ingress::node::NodePlace;
use super::inner::{Inner, NETWORK_FILE, Slot};
use super::overlay::Overlay;
use super::sandbox::{LiveSandbox, PERSONS, SandboxPlan, is_persons};
use super::{NetworkError, failed_to};
use crate::owner::Owner;

impl Inner {
    /// Adopts the sandboxes of tasks that are listed, and removes everything of ours that belongs to no listed one, and to no
    /// person.
    pub(super) fn reconcile(&self, mut plans: Vec<SandboxPlan>) -> Result<(), NetworkError> {
        // The node's own place has no namespace of its own.
        let place = plans.iter().position(|plan| plan.spec.owner == Owner::Node);
        let place = place.and_then(|at| plans.swap_remove(at).ingress);
        let mut result = self.adopt_place(place.map(|(network, _)| network));
        let listed: BTreeSet<Owner> = plans.iter().map(|p| p.spec.owner.clone()).collect();
        let is_wanted = |owner: &Owner| is_persons(owner) || listed.contains(owner);
        // Those of this process first: they know what they are attached to.
        let strangers: Vec<Slot<LiveSandbox>> = self
            .sandboxes
            .lock()
            .iter()
            .filter(|(owner, _)| !is_wanted(owner))
            .map(|(_, slot)| Slot::clone(slot))
            .collect();
        for slot in strangers {
            if let Some(live) = slot.lock().take() {
                result = result.and(self.dismantle(live));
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
            let left: Vec<Left<'_>> = adopted.iter().map(left).collect();
            result = result.and(gateway.adopt(&host, &left));
        }
        self.keep(&mut adopted);
        result
            .and(self.remove_leftover_files(|name| !name.starts_with(PERSONS)))
            .and(
                self.meshes
                    .lock()
                    .tidy()
                    .map_err(failed_to("remove the ways to other nodes")),
            )
    }

    /// Makes persons' bridges what they should be, adopts the sandboxes of their containers that are listed, and removes
    /// all others of persons.
    pub(super) fn reconcile_own(
        &self,
        bridges: Vec<BridgePlan>,
        plans: Vec<SandboxPlan>,
    ) -> Result<(), NetworkError> {
        let (mut adopted, mut result) = self.open_sandboxes(plans);
        result = result.and(self.adopt_networks(&adopted, false));
        let tasks = self.addresses_of_tasks()?;
        {
            let left: Vec<Left<'_>> = adopted.iter().map(left).collect();
            let host = self.host.lock();
            let mut gateway = self.gateway.lock();
            result = result.and(gateway.adopt_own(&host, bridges, &left, &tasks));
        }
        self.keep(&mut adopted);
        result.and(self.remove_leftover_files(|name| name.starts_with(PERSONS)))
    }

    /// Opens the namespaces that are there. Nothing to adopt: `ensure_sandbox` makes it, or nobody needs it.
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
                    let step = format!("open the namespace of {}", owner.in_words());
                    result = result.and(Err(failed_to(step)(error)));
                }
            }
        }
        (adopted, result)
    }

    /// Networks that an adopted sandbox is on, with what is in them. `all`: every sandbox on them is known now.
    fn adopt_networks(&self, adopted: &[LiveSandbox], all: bool) -> Result<(), NetworkError> {
        let mut wanted: BTreeMap<NetworkId, BTreeMap<Owner, Vec<IpAddr>>> = BTreeMap::new();
        if all {
            // A person's container may be on it, and tasks that are no more.
            let known = self.networks.lock().keys().cloned().collect::<Vec<_>>();
            wanted.extend(known.into_iter().map(|network| (network, BTreeMap::new())));
        }
        if let Some(network) = self.place.lock().network() {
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
                    result = result.and(overlay.remove_strangers().map_err(failed_to(step)));
                }
            }
        }
        result
    }

    /// Remembers adopted sandboxes, with what the bridges know of them.
    fn keep(&self, adopted: &mut Vec<LiveSandbox>) {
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

    /// Addresses in the sandboxes of tasks, which nobody has claimed yet.
    fn addresses_of_tasks(&self) -> Result<Vec<IpAddr>, NetworkError> {
        let mut found = Vec::new();
        for path in self.files()? {
            let name = file_name(&path);
            if name.starts_with(PERSONS) || name.starts_with(NETWORK_FILE) {
                continue;
            }
            // What cannot be opened has no address that matters.
            if let Ok(Some(netns)) = Netns::open(&path)
                && let Ok(addresses) = netns.route.addresses()
            {
                found.extend(addresses.into_iter().map(|(_, addr)| addr.addr()));
            }
        }
        Ok(found)
    }

    /// The node's place on the ingress network, as an earlier process has left it: kept if it is still wanted there.
    fn adopt_place(&self, wanted: Option<NetworkId>) -> Result<(), NetworkError> {
        let known = self.place.lock().network().cloned();
        if let Some(known) = known {
            return match wanted {
                Some(_) => Ok(()),
                None => {
                    let _turn = self.placing.lock();
                    self.leave_place(&known)
                }
            };
        }
        let host = self.host.lock();
        let link = host.route.link(INGRESS);
        let there = link.map_err(failed_to(
            "look for this node's place on the ingress network",
        ))?;
        match (there, wanted) {
            (Some(_), Some(network)) => self.place.lock().adopt(network),
            (Some(_), None) => {
                NodePlace::remove(&host)?;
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

    /// Removes namespace files that nothing in memory stands for, of those whose names are `concerned`.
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

fn left(live: &LiveSandbox) -> Left<'_> {
    Left {
        owner: &live.plan.spec.owner,
        netns: &live.netns,
        places: &live.plan.bridges,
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
