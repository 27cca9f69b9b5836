//! Sandboxes: the network namespaces of containers.
//!
//! The [`plan`] module validates a sandbox's spec, and [`builder`] connects the namespace to its
//! networks. [`egress`], [`routes`], [`lb`] and [`policy`] compute the routes and nftables rules
//! inside the namespace, and [`live`] writes them.

mod builder;
mod connect;
mod describe;
mod drain;
mod egress;
pub mod lb;
mod listeners;
mod live;
mod macvlan;
mod plan;
pub mod policy;
mod routes;
mod snapshot;

use std::fs::File;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::try_join_all;
use swarm_proto::NetworkId;
use swarm_sys::owner::Owner;

pub use self::builder::SandboxBuilder;
pub use self::connect::{connect, listening_ports};
pub use self::drain::Drains;
pub use self::live::LiveSandbox;
pub use self::plan::{SandboxPlan, parse_mac};
use crate::dns::upstream::ResolvConfCache;
use crate::dns::wire::SandboxDns;
use crate::error::{NetworkError, failed_to, keep_first_error};
use crate::gateway::{Gateway, RepairReport};
use crate::host::connections;
use crate::host::netns::Netns;
use crate::host::reset::{self, Survivor};
use crate::model::{Sandbox, SandboxSpec};
use crate::naming::NetnsDir;
use crate::repeats::Repeats;
use crate::sync::{Slots, blocking};
use crate::tables::Tables;

/// The result of creating or updating a sandbox.
#[derive(Debug)]
pub struct Ensured {
    pub sandbox: Sandbox,
    pub dns: SandboxDns,
    /// The bridges whose DNS records must be updated.
    pub bridges: Vec<NetworkId>,
    pub existed: bool,
}

/// The result of removing a sandbox.
#[derive(Debug)]
pub struct Removed {
    /// The first error, if any. The sandbox is no longer tracked even if a step failed.
    pub result: Result<(), NetworkError>,
    /// The bridges whose DNS records must be updated.
    pub bridges: Vec<NetworkId>,
}

/// The sandboxes that exist on this node, each behind its own lock.
#[derive(Debug)]
pub struct Sandboxes {
    slots: Slots<Owner, LiveSandbox>,
    dir: NetnsDir,
    /// Path of the host's resolv.conf.
    resolv_conf: PathBuf,
    builder: SandboxBuilder,
    tables: Arc<Tables>,
    gateway: Arc<Gateway>,
    /// The ends of the connections whose other end is gone.
    survivors: Repeats<(Owner, Survivor)>,
}

impl Sandboxes {
    pub fn new(
        dir: NetnsDir,
        resolv_conf: PathBuf,
        builder: SandboxBuilder,
        tables: Arc<Tables>,
        gateway: Arc<Gateway>,
    ) -> Self {
        Self {
            slots: Slots::new(),
            dir,
            resolv_conf,
            builder,
            tables,
            gateway,
            survivors: Repeats::default(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the IDs of the tasks and containers that have a sandbox.
    pub fn existing(&self) -> Vec<Owner> {
        self.slots.occupied()
    }

    /// Returns the namespace file of a sandbox, whether or not it exists.
    pub fn netns_path(&self, owner: &Owner) -> PathBuf {
        self.dir.sandbox(owner)
    }

    /// Validates a spec against the bridges that exist.
    pub fn plan(&self, spec: &SandboxSpec) -> Result<SandboxPlan, NetworkError> {
        self.gateway
            .read(|state| SandboxPlan::parse(spec, |id| state.bridge(id).is_some()))
    }

    /// Creates or updates a sandbox. On failure, removes a new sandbox and rolls back an update.
    pub fn ensure(&self, plan: SandboxPlan) -> Result<Ensured, NetworkError> {
        let slot = self.slots.get_or_insert(&plan.spec.owner);
        self.ensure_in(&mut slot.lock(), plan)
    }

    fn ensure_in(
        &self,
        slot: &mut Option<LiveSandbox>,
        plan: SandboxPlan,
    ) -> Result<Ensured, NetworkError> {
        let existed = slot.is_some();
        let mut bridges: Vec<NetworkId> = plan.bridge_networks().cloned().collect();
        let live = match slot {
            Some(live) => {
                bridges.extend(live.plan.bridge_networks().cloned());
                self.update(live, plan)?;
                live
            }
            None => slot.insert(self.create(plan)?),
        };
        Ok(Ensured {
            sandbox: self.describe(live),
            dns: self.dns_config(live),
            bridges,
            existed,
        })
    }

    fn create(&self, plan: SandboxPlan) -> Result<LiveSandbox, NetworkError> {
        let owner = plan.spec.owner.clone();
        let mut live = LiveSandbox::open_or_create(&self.dir.sandbox(&owner), plan).map_err(
            failed_to(format!("create the namespace of {}", owner.describe())),
        )?;
        let Err(error) = self.builder.build(&mut live) else {
            return Ok(live);
        };
        if let Err(undo) = self.builder.destroy(live) {
            tracing::warn!(%owner, error = %undo, "cannot remove a partially created sandbox");
        }
        Err(error)
    }

    /// Applies `plan` to an existing sandbox. Never removes the sandbox on failure, because its
    /// container may be running and using the interfaces that still work.
    fn update(&self, live: &mut LiveSandbox, plan: SandboxPlan) -> Result<(), NetworkError> {
        if live.plan == plan {
            return self.builder.build(live);
        }
        let old = live.plan.clone();
        self.builder.rebuild(live, plan).inspect_err(|_| {
            if let Err(undo) = self.builder.rebuild(live, old) {
                let owner = &live.plan.spec.owner;
                tracing::warn!(%owner, error = %undo, "cannot roll back a sandbox update");
            }
        })
    }

    /// Removes a sandbox, and each of its overlays that no other sandbox uses.
    pub fn remove(&self, owner: &Owner) -> Removed {
        let live = self.slots.get(owner).and_then(|slot| slot.lock().take());
        let bridges = live
            .iter()
            .flat_map(|live| live.plan.bridge_networks())
            .cloned()
            .collect();
        let result = live.map_or(Ok(()), |live| self.builder.destroy(live));
        Removed { result, bridges }
    }

    /// Removes the sandboxes whose owner does not satisfy `keep`.
    pub fn retain(&self, keep: impl Fn(&Owner) -> bool) -> Result<(), NetworkError> {
        let mut result = Ok(());
        for (_, slot) in self
            .slots
            .all()
            .into_iter()
            .filter(|(owner, _)| !keep(owner))
        {
            if let Some(live) = slot.lock().take() {
                result = result.and(self.builder.destroy(live));
            }
        }
        self.slots.retain(keep);
        result
    }

    /// Opens the namespace that a previous process created for `plan`. Returns `None` if the
    /// sandbox is already known, or if it is missing and [`Self::ensure`] must create it.
    pub fn open(&self, plan: SandboxPlan) -> Result<Option<LiveSandbox>, NetworkError> {
        let owner = &plan.spec.owner;
        if self.slots.get_or_insert(owner).lock().is_some() {
            return Ok(None);
        }
        let netns = Netns::open(&self.dir.sandbox(owner)).map_err(failed_to(format!(
            "open the namespace of {}",
            owner.describe()
        )))?;
        Ok(netns.map(|netns| LiveSandbox::adopt(netns, plan)))
    }

    /// Starts tracking a sandbox from [`Self::open`]. The gateway must already have taken over the
    /// sandbox's addresses and ports.
    pub fn adopt(&self, mut live: LiveSandbox) {
        let owner = live.plan.spec.owner.clone();
        let ipv6 = egress::ipv6_addrs(&live.plan, &self.tables.snapshot(live.plan.networks()));
        live.granted = self.gateway.resume(&owner, ipv6);
        self.builder.sync_listeners(&mut live);
        *self.slots.get_or_insert(&owner).lock() = Some(live);
    }

    /// Returns the DNS server's configuration for the sandboxes whose owner satisfies `selected`.
    pub fn dns_configs(&self, selected: impl Fn(&Owner) -> bool) -> Vec<SandboxDns> {
        let slots = self
            .slots
            .all()
            .into_iter()
            .filter(|(owner, _)| selected(owner));
        slots
            .filter_map(|(_, slot)| slot.lock().as_ref().map(|live| self.dns_config(live)))
            .collect()
    }

    fn dns_config(&self, live: &LiveSandbox) -> SandboxDns {
        let views = self.tables.snapshot(live.plan.networks());
        let has_router = egress::router(&live.plan, &views).is_some();
        // An adopted sandbox knows its own ingress subnet before the managers have sent any table.
        let mut ingress = Vec::from_iter(live.plan.ingress.iter().map(|(_, addr)| addr.trunc()));
        for view in self.tables.all().iter().filter(|view| view.is_ingress()) {
            ingress.extend(view.network.cidrs());
        }
        self.gateway
            .read(|state| describe::for_dns(live, state, has_router, &ingress))
    }

    /// Syncs the routes and policies of all sandboxes on a network.
    pub async fn follow_network(self: &Arc<Self>, network: &NetworkId) -> Result<(), NetworkError> {
        let id = network.clone();
        self.concurrently(
            network,
            |_| true,
            move |this, live| this.builder.follow_network(live, &id),
        )
        .await
    }

    /// Syncs the load balancers of all sandboxes on a network. `gone` lists the removed addresses.
    pub async fn sync_load_balancers(
        self: &Arc<Self>,
        network: &NetworkId,
        gone: Arc<[IpAddr]>,
    ) -> Result<(), NetworkError> {
        // Switch all balancers first: each conntrack dump scans the entries of the whole host.
        let switch =
            move |this: &Self, live: &mut LiveSandbox| live.switch_backends(&this.tables, &gone);
        let switched = self.concurrently(network, |_| true, switch).await;
        let delete = |this: &Self, live: &mut LiveSandbox| {
            let prompted = live.delete_stale_flows(&this.tables)?;
            let owner = &live.plan.spec.owner;
            this.survivors
                .add(prompted.into_iter().map(|it| (owner.clone(), it)));
            Ok(())
        };
        let deleted = self.concurrently(network, LiveSandbox::has_stale_flows, delete);
        switched.and(deleted.await)
    }

    /// Prompts the survivors again. The answer to the first prompt may have been balanced to a
    /// backend that is gone too, and an idle connection has no other packet. Never returns.
    pub async fn repeat_prompts(self: &Arc<Self>) {
        let prompt = |this: &Self, survivors: &[(Owner, Survivor)]| {
            for group in survivors.chunk_by(|one, other| one.0 == other.0) {
                // The sandbox may have been removed.
                if let Ok(netns) = File::open(this.netns_path(&group[0].0)) {
                    let ends = Vec::from_iter(group.iter().map(|(_, end)| *end));
                    reset::prompt(Some(netns.as_fd()), &ends);
                }
            }
            Ok(())
        };
        let send = |survivors: Vec<_>| async move {
            if let Err(error) = blocking(self, move |this| prompt(this, &survivors)).await {
                tracing::warn!(%error, "cannot prompt idle connections");
            }
        };
        self.survivors.follow(send).await;
    }

    /// Ends the TCP connections of all sandboxes whose other end is gone. Holds no sandbox's lock
    /// meanwhile, because each one takes a scan of the host's sockets.
    pub fn check_connections(&self) {
        for owner in self.existing() {
            let checked = File::open(self.netns_path(&owner))
                .and_then(|netns| connections::check(netns.as_fd()));
            if let Err(error) = checked {
                // It has probably just been removed.
                tracing::debug!(%owner, %error, "cannot check the container's connections");
            }
        }
    }

    /// Returns the namespaces of the sandboxes on a network.
    pub fn namespaces_on(&self, network: &NetworkId) -> Vec<OwnedFd> {
        let mut namespaces = Vec::new();
        self.for_each(|live| {
            if live.plan.networks().any(|id| id == network) {
                namespaces.extend(live.netns.fd().try_clone_to_owned());
            }
        });
        namespaces
    }

    /// Syncs the ports that each task opens to ingress traffic.
    pub fn sync_ingress_rules(&self) -> Result<(), NetworkError> {
        self.try_for_each(|live| live.sync_ingress_rules(&self.tables))
    }

    /// Reconnects the sandboxes that have lost a bridge connection or need the gateway bridge.
    /// Returns true if one was skipped because the managers have not sent its networks yet.
    pub fn reattach(&self, report: &mut RepairReport) -> Result<bool, NetworkError> {
        let (mut result, mut deferred) = (Ok(()), false);
        self.for_each_idle(|live| {
            let lacks_gateway = self.builder.lacks_gateway(live);
            deferred |= lacks_gateway.is_none();
            let owner = &live.plan.spec.owner;
            if report.cut_off.contains(owner) || lacks_gateway == Some(true) {
                report
                    .restored
                    .push(format!("the link of {} to its bridge", owner.describe()));
                keep_first_error(&mut result, self.builder.attach_bridges(live));
            }
        });
        result.map(|()| deferred)
    }

    /// Returns what the runtime needs to know of a sandbox.
    pub fn describe(&self, live: &LiveSandbox) -> Sandbox {
        let resolver = ResolvConfCache::new(self.resolv_conf.clone()).get();
        self.gateway
            .read(|state| describe::for_runtime(live, state, resolver.as_ref().clone()))
    }

    /// Runs `read` on one sandbox; `None` if it does not exist.
    pub fn with<T>(&self, owner: &Owner, read: impl FnOnce(&LiveSandbox) -> T) -> Option<T> {
        self.slots.get(owner)?.lock().as_ref().map(read)
    }

    /// Runs `work` on each sandbox in turn.
    pub fn for_each(&self, mut work: impl FnMut(&mut LiveSandbox)) {
        for (_, slot) in self.slots.all() {
            if let Some(live) = slot.lock().as_mut() {
                work(live);
            }
        }
    }

    /// Runs `work` on each sandbox in turn, until it fails.
    pub fn try_for_each<E>(
        &self,
        mut work: impl FnMut(&mut LiveSandbox) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut slots = self.slots.all().into_iter();
        slots.try_for_each(|(_, slot)| slot.lock().as_mut().map_or(Ok(()), &mut work))
    }

    /// Runs `work` on each sandbox. Skips locked sandboxes, which another thread is rebuilding or
    /// removing.
    pub fn for_each_idle(&self, mut work: impl FnMut(&mut LiveSandbox)) {
        for (_, slot) in self.slots.all() {
            if let Some(mut slot) = slot.try_lock()
                && let Some(live) = slot.as_mut()
            {
                work(live);
            }
        }
    }

    /// Runs `work` concurrently on the sandboxes of a network that may need it.
    async fn concurrently(
        self: &Arc<Self>,
        network: &NetworkId,
        needs_work: fn(&LiveSandbox) -> bool,
        work: impl Fn(&Self, &mut LiveSandbox) -> Result<(), NetworkError> + Clone + Send + 'static,
    ) -> Result<(), NetworkError> {
        let network = network.clone();
        let is_due = move |live: &LiveSandbox| {
            needs_work(live) && live.plan.networks().any(|id| *id == network)
        };
        let mut slots = self.slots.all();
        // Each takes a thread, so leave out those that can be checked without waiting.
        slots.retain(|(_, slot)| {
            slot.try_lock()
                .is_none_or(|it| it.as_ref().is_some_and(&is_due))
        });
        let each = slots.into_iter().map(move |(_, slot)| {
            let (is_due, work) = (is_due.clone(), work.clone());
            blocking(self, move |this| match slot.lock().as_mut() {
                Some(live) if is_due(live) => work(this, live),
                _ => Ok(()),
            })
        });
        try_join_all(each).await.map(drop)
    }
}
