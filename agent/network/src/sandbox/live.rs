//! One sandbox's namespace, and the routes and nftables rules that the data plane keeps inside it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::network::{Driver, GATEWAY_IPV6, INGRESS_IPV6, embed};

use super::lb::{self, Balance};
use super::listeners::{self, Listeners};
use super::plan::SandboxPlan;
use super::policy::{self, Filters};
use super::routes::Routed;
use super::snapshot::Snapshot;
use crate::error::{NetworkError, failed_to};
use crate::failover::Lost;
use crate::gateway::Granted;
use crate::host::connections;
use crate::host::family::Family;
use crate::host::netns::{self, Netns};
use crate::host::nft::{Batch, INGRESS_TABLE, POLICY_TABLE};
use crate::host::reset::{self, Survivor};
use crate::ingress;
use crate::interfaces::InterfaceNames;
use crate::model::NetworkView;
use crate::tables::Tables;
use crate::underlay::Underlay;

/// The published ports of a task (protocol and number), and its address on the gateway bridge.
type Opened = (BTreeSet<(u8, u16)>, Option<IpAddr>);

/// Selects the conntrack entries to delete after the backends have changed.
#[derive(Debug, Default)]
struct StaleFlows {
    /// The (virtual IP, backend) pairs that no longer receive new connections.
    withdrawn: BTreeSet<(IpAddr, IpAddr)>,
    /// The addresses of removed tasks.
    gone: BTreeSet<IpAddr>,
    /// The addresses of the tasks that have just been lost.
    lost: BTreeSet<IpAddr>,
}

/// A sandbox in the kernel.
#[derive(Debug)]
pub struct LiveSandbox {
    /// The plan that the sandbox was built from.
    pub plan: SandboxPlan,
    /// The sandbox's network namespace.
    pub netns: Netns,
    /// Interface names by network, including the gateway bridge.
    pub links: InterfaceNames,
    /// The address on the gateway bridge and the bound host ports.
    pub granted: Granted,
    /// The installed backends of each virtual IP; `None` until this process has written them.
    pub balance: Option<Balance>,
    /// The lost tasks that `balance` takes into account.
    lost: Lost,
    /// The conntrack entries that are yet to be deleted.
    stale: Option<StaleFlows>,
    /// The ports and address in the installed ingress rules; `None` until this process writes them.
    open: Option<Opened>,
    /// The installed listener lookup; `None` until this process has written it.
    pub listeners: Option<Listeners>,
    /// The routes that this process has written, by network.
    pub routed: BTreeMap<NetworkId, Routed>,
    /// The installed policy filters; `None` until this process has written them.
    pub filters: Option<Filters>,
    filter_rules: Snapshot,
    ingress_rules: Snapshot,
    listener_rules: Snapshot,
}

impl LiveSandbox {
    /// Creates the namespace, or opens an existing one.
    pub fn open_or_create(path: &Path, plan: SandboxPlan) -> io::Result<Self> {
        let netns = match Netns::open(path)? {
            Some(netns) => netns,
            None => Netns::create(path, |_| prepare(&plan))?,
        };
        Ok(Self::adopt(netns, plan))
    }

    /// Wraps an open namespace. Its interfaces and rules are discovered later.
    pub fn adopt(netns: Netns, plan: SandboxPlan) -> Self {
        Self {
            plan,
            netns,
            links: InterfaceNames::default(),
            granted: Granted::default(),
            balance: None,
            lost: Lost::default(),
            stale: None,
            open: None,
            listeners: None,
            routed: BTreeMap::new(),
            filters: None,
            filter_rules: Snapshot::default(),
            ingress_rules: Snapshot::default(),
            listener_rules: Snapshot::default(),
        }
    }

    /// Returns the interface name for a cluster network.
    pub fn overlay_link(&mut self, network: &NetworkId) -> io::Result<String> {
        let own = self.plan.addrs(network);
        self.links
            .assign(&self.netns, network, |addr| own.contains(addr))
    }

    /// Removes the interface and the routes of a cluster network. Continues after failures.
    pub fn remove_link(&mut self, network: &NetworkId) -> Result<(), NetworkError> {
        let (route, mut result) = (&self.netns.route, Ok(()));
        for subnet in self
            .routed
            .remove(network)
            .into_iter()
            .flat_map(|routed| routed.subnets)
        {
            let removed = route.set_unreachable_route(subnet, false);
            result = result.and(removed.map_err(failed_to("remove a route from a sandbox")));
        }
        if let Some(link) = self.links.remove(network) {
            let removed = route.remove_link(&link);
            result = result.and(removed.map_err(failed_to("remove an interface from a sandbox")));
        }
        result
    }

    /// Syncs the interface MTU and the routes to each subnet of a network.
    pub fn sync_routes(
        &mut self,
        network: &NetworkId,
        tables: &Tables,
        underlay: Option<Underlay>,
    ) -> io::Result<()> {
        let (Some(view), Some(underlay)) = (tables.assigned(network), underlay) else {
            return Ok(());
        };
        let wanted =
            Routed::plan(&view, underlay, tables.path_mtu(network)).map_err(io::Error::other)?;
        if self.routed.get(network) == Some(&wanted) {
            return Ok(());
        }
        let old = self.routed.insert(
            network.clone(),
            Routed {
                written: false,
                ..wanted.clone()
            },
        );
        if wanted.fails_closed {
            // Add `unreachable` routes. Without them, packets would take the default route
            // unencrypted if the interface disappeared.
            wanted
                .subnets
                .iter()
                .try_for_each(|subnet| self.netns.route.set_unreachable_route(*subnet, true))?;
        }
        let name = self.overlay_link(network)?;
        let route = &self.netns.route;
        let link = route.existing_link(&name)?.index;
        if old.is_some_and(|old| old.mtu != wanted.mtu || !old.written)
            && view.network.kind() != Driver::Macvlan
        {
            route.set_mtu(link, wanted.mtu)?;
        }
        for own in self.plan.addrs(network) {
            for new in wanted.routes(link, own) {
                // Keep a previous process's route MTU until this process has measured the path.
                route.write_route(new, wanted.path_mtu.is_some())?;
            }
        }
        self.routed.insert(network.clone(), wanted);
        Ok(())
    }

    /// Allows ingress traffic to a task's currently published ports, and blocks its other ports.
    pub fn sync_ingress_rules(&mut self, tables: &Tables) -> Result<(), NetworkError> {
        let Some((network, addr)) = &self.plan.ingress else {
            return Ok(());
        };
        let Some(view) = tables.view(network) else {
            return Ok(());
        };
        let owner = &self.plan.spec.owner;
        let wanted = (
            ingress::targets(&view, owner.as_str()),
            self.granted.gateway_addr,
        );
        if self.open.as_ref() == Some(&wanted) {
            return Ok(());
        }
        for (own, gateway) in self.published_at(&view, *addr) {
            let rules = ingress::sandbox::rules(Family::of(own), addr.trunc(), gateway, &wanted.0);
            self.netns.nft.commit(rules).map_err(failed_to(format!(
                "write the nftables rules for the published ports of {}",
                owner.describe()
            )))?;
        }
        self.ingress_rules = Snapshot::take(&self.netns.nft, INGRESS_TABLE)
            .map_err(failed_to("read the nftables rules for published ports"))?;
        let has_closed_port = |(targets, _): &Opened| !targets.is_subset(&wanted.0);
        if self.open.as_ref().is_some_and(has_closed_port)
            && let Err(error) = connections::check(self.netns.fd())
        {
            tracing::warn!(%owner, %error, "cannot reset the connections of an unpublished port");
        }
        self.open = Some(wanted);
        Ok(())
    }

    /// Installs the listener lookup. Fails if the kernel lacks the `nft_socket` module.
    pub fn set_listeners(&mut self, wanted: Listeners) -> io::Result<()> {
        wanted.install(&self.netns.nft)?;
        self.listener_rules = Snapshot::take(&self.netns.nft, listeners::TABLE)?;
        self.listeners = Some(wanted);
        Ok(())
    }

    /// Writes the rules for published ports again if they were changed. Returns whether they were.
    pub fn restore_port_rules(&mut self, tables: &Tables) -> Result<bool, NetworkError> {
        let failed = || failed_to("restore the nftables rules for published ports");
        let is_intact = |rules: &Snapshot| rules.is_intact(&self.netns.nft).map_err(failed());
        if is_intact(&self.ingress_rules)? && is_intact(&self.listener_rules)? {
            return Ok(false);
        }
        self.open = None;
        self.sync_ingress_rules(tables)?;
        if let Some(listeners) = self.listeners.clone() {
            self.set_listeners(listeners).map_err(failed())?;
        }
        Ok(true)
    }

    /// Returns a task's (ingress address, gateway bridge address) for each family that it serves.
    pub fn published_at(
        &self,
        view: &NetworkView,
        addr: IpNet,
    ) -> impl Iterator<Item = (IpAddr, Option<IpAddr>)> + use<> {
        let has_ipv6 = self.plan.ipv6().next().is_some();
        let second = (has_ipv6 || view.network.is(|spec| spec.ipv6)).then(|| {
            let gateway = self
                .granted
                .gateway_addr
                .filter(|_| has_ipv6)
                .map(|own| embed(GATEWAY_IPV6, own).addr());
            (embed(INGRESS_IPV6, addr.addr()).addr(), gateway)
        });
        std::iter::once((addr.addr(), self.granted.gateway_addr)).chain(second)
    }

    /// Returns the endpoint tables of the sandbox's networks, in attachment order. Returns `None`
    /// if one has not been received since `swarmd` restarted; callers then keep the existing rules.
    fn views(&self, tables: &Tables) -> Option<Vec<Arc<NetworkView>>> {
        self.plan
            .networks()
            .map(|network| tables.view(network))
            .collect()
    }

    /// Syncs the filter rules with the policies of the sandbox's networks.
    pub fn sync_policy(&mut self, tables: &Tables) -> Result<(), NetworkError> {
        let Some(views) = self.views(tables) else {
            return Ok(());
        };
        let step = format!(
            "install the network policy of {}",
            self.plan.spec.owner.describe()
        );
        self.set_filters(&views).map_err(failed_to(step))
    }

    /// Installs the policies of the sandbox's networks. `views` must be in attachment order.
    fn set_filters(&mut self, views: &[Arc<NetworkView>]) -> io::Result<()> {
        let mut wanted = Filters::new();
        for ((network, own), view) in self.plan.attachments.clone().iter().zip(views) {
            if let Some(filter) = policy::plan(view, &self.plan.spec.owner, own.addr()) {
                wanted.insert(self.overlay_link(network)?, filter);
            }
        }
        if self.filters.as_ref() != Some(&wanted) {
            let read = || Snapshot::take(&self.netns.nft, POLICY_TABLE);
            if !wanted.is_empty() || !read()?.is_empty() {
                for family in self.plan.families() {
                    self.netns.nft.commit(policy::rules(*family, &wanted))?;
                }
            }
            self.filter_rules = read()?;
        }
        self.filters = Some(wanted);
        Ok(())
    }

    /// Whether the policy rules in the kernel are unchanged since they were written.
    pub fn filters_are_intact(&self) -> io::Result<bool> {
        self.filter_rules.is_intact(&self.netns.nft)
    }

    /// Syncs the load balancer with the endpoint tables. `gone` lists addresses of removed tasks;
    /// their conntrack entries are deleted, so that the next packet is rejected rather than lost.
    pub fn sync_load_balancer(
        &mut self,
        tables: &Tables,
        gone: &[IpAddr],
    ) -> Result<(), NetworkError> {
        self.switch_backends(tables, gone)?;
        self.delete_stale_flows(tables).map(drop)
    }

    /// The first step of [`Self::sync_load_balancer`]: writes the rules for new connections.
    pub fn switch_backends(
        &mut self,
        tables: &Tables,
        gone: &[IpAddr],
    ) -> Result<(), NetworkError> {
        let Some(views) = self.views(tables) else {
            return Ok(());
        };
        let step = format!(
            "configure load balancing for {}",
            self.plan.spec.owner.describe()
        );
        let lost = tables.lost(self.plan.networks());
        self.set_balance(&views, gone, lost)
            .map_err(failed_to(step))
    }

    fn set_balance(
        &mut self,
        views: &[Arc<NetworkView>],
        gone: &[IpAddr],
        lost: Lost,
    ) -> io::Result<()> {
        let owner = &self.plan.spec.owner;
        let mut wanted = lb::plan(
            owner,
            &self.plan.spec.attachments,
            views.iter().map(AsRef::as_ref),
        );
        // A lost task's address is refused like a virtual IP without backends.
        wanted.extend(lost.refused.iter().map(|addr| (*addr, Vec::new())));
        let families = self.plan.families();
        let nft = &self.netns.nft;
        let write = |rules: &dyn Fn(Family) -> Batch| {
            let mut families = families.iter();
            families.try_for_each(|family| nft.commit(rules(*family)))
        };
        let install = |family| lb::install(family, &wanted);
        // After a restart or a failure, the previous backends are unknown.
        let is_first = self.balance.is_none();
        let withdrawn = match self.balance.take() {
            Some(old) if old == wanted => Default::default(),
            Some(old) => {
                if let Err(error) = write(&|family| lb::update(family, &old, &wanted)) {
                    // Another program has changed our table; rewrite it completely.
                    tracing::warn!(%owner, %error, "cannot update load balancing rules; rewriting them");
                    write(&install)?;
                }
                lb::withdrawn(&old, &wanted)
            }
            None => {
                write(&install)?;
                Default::default()
            }
        };
        // Delete neighbour entries: a reused IPv6 address may get a different MAC address.
        for addr in gone.iter().filter(|addr| addr.is_ipv6()) {
            if let Some((link, _)) = self.netns.route.lookup_route(*addr) {
                self.netns.route.remove_neighbour(link, *addr)?;
            }
        }
        let known = Lost::default();
        let newly_lost = Vec::from_iter(lost.since(if is_first { &known } else { &self.lost }));
        if is_first || !(withdrawn.is_empty() && gone.is_empty() && newly_lost.is_empty()) {
            let stale = self.stale.get_or_insert_default();
            stale.withdrawn.extend(withdrawn);
            stale.gone.extend(gone);
            stale.lost.extend(newly_lost);
        }
        (self.balance, self.lost) = (Some(wanted), lost);
        Ok(())
    }

    /// Whether [`Self::delete_stale_flows`] has anything to do.
    pub fn has_stale_flows(&self) -> bool {
        self.stale.is_some()
    }

    /// The second step of [`Self::sync_load_balancer`]: deletes the conntrack entries of the flows
    /// that must move to another backend, and resets the connections of lost tasks. Returns the
    /// ends that it has prompted for that.
    pub fn delete_stale_flows(&mut self, tables: &Tables) -> Result<Vec<Survivor>, NetworkError> {
        let (Some(stale), Some(balance)) = (self.stale.take(), &self.balance) else {
            return Ok(Vec::new());
        };
        let (withdrawn, gone) = (stale.withdrawn, &stale.gone | &stale.lost);
        let networks = self.plan.networks();
        let skipped: BTreeSet<_> = networks.flat_map(|id| tables.skipped(id)).collect();
        let is_withdrawn = |vip, backend| {
            withdrawn.contains(&(vip, backend))
                || balance
                    .get(&vip)
                    .is_some_and(|backends| !backends.contains(&backend))
        };
        // Keep TCP connections to a draining task, and established ones to a skipped task. Delete
        // other flows, which would otherwise never switch to another backend.
        let own = self.plan.networks().flat_map(|id| self.plan.addrs(id));
        let (own, mut survivors) = (Vec::from_iter(own.map(|it| it.addr())), Vec::new());
        let deleted = self.netns.nft.delete_flows(|flow| {
            let backend = flow.reply_source;
            // An external client of a published port may have the same address as a task.
            let is_from_lost = stale.lost.contains(&flow.source) && own.contains(&flow.destination);
            let has_ended = gone.contains(&backend) || is_from_lost;
            // A task that has ended has closed its connections, and a reset could discard its last response.
            let hangs = is_from_lost
                || stale.lost.contains(&backend)
                || (has_ended && flow.is_established());
            survivors.extend(flow.survivor(&gone).filter(|_| hangs));
            // The entry of a health check would make each later change scan the table again.
            flow.is_closed_loop()
                || has_ended
                || (flow.is_unanswered() && skipped.contains(&backend))
                || (i32::from(flow.protocol) != libc::IPPROTO_TCP
                    && is_withdrawn(flow.destination, backend))
        });
        reset::prompt(Some(self.netns.fd()), &survivors);
        if deleted.is_err() {
            // Make the next sync start over.
            self.balance = None;
        }
        deleted.map_err(failed_to(format!(
            "delete the stale conntrack entries of {}",
            self.plan.spec.owner.describe()
        )))?;
        Ok(survivors)
    }
}

/// Sets a new sandbox's sysctls as Docker does: disables IPv6, and lets unprivileged processes bind
/// low ports and send pings.
fn prepare(plan: &SandboxPlan) -> io::Result<()> {
    // Raise conntrack's timeout for half-closed connections to a virtual IP from a minute to an
    // hour. Skip this if ports are published: external clients could fill the conntrack table.
    if plan.ingress.is_none() && plan.host_ports.is_empty() {
        for state in ["close_wait", "fin_wait"] {
            let _ = netns::sysctl(
                &format!("netfilter/nf_conntrack_tcp_timeout_{state}"),
                "3600",
            );
        }
    }
    netns::forbid_ipv6();
    for (path, value) in [
        // Ignore router advertisements, which could come from other containers.
        ("ipv6/conf/default/accept_ra", "0"),
        ("ipv4/ip_unprivileged_port_start", "0"),
        ("ipv4/ping_group_range", "0 2147483647"),
        // The default since Linux 6.1. Earlier kernels answer only 1,000 prompts (`host/reset.rs`) a second.
        ("ipv4/tcp_challenge_ack_limit", "2147483647"),
    ] {
        if let Err(error) = netns::sysctl(path, value) {
            tracing::debug!(path, %error, "sysctl not available");
        }
    }
    Ok(())
}
