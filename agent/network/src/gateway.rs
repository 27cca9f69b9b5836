//! Host bridges: they carry containers' egress traffic and the traffic of host-published ports.
//!
//! The host's namespace holds the bridge networks of standalone containers, and the gateway
//! bridge, which provides egress for sandboxes that have only overlay networks or none. A bridge
//! has one veth pair per sandbox. All bridges share one nftables table ([`rules`]) with the
//! published ports ([`publish`]). Nothing is stored on disk: addresses and ports are read back from
//! the kernel ([`adopt`]). Replies leave as their requests came ([`replies`]). Changes made by
//! other programs are reverted ([`repair`]).

mod adopt;
mod bridge;
mod host_port;
mod ipv6;
mod plan;
mod publish;
mod repair;
mod replies;
mod rules;
mod state;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use parking_lot::Mutex;
use swarm_proto::NetworkId;
use swarm_proto::defaults::INGRESS_LINK as INGRESS;
use swarm_proto::v1::BridgeNetwork;
use swarm_sys::owner::Owner;

pub use self::bridge::BridgeUser;
use self::bridge::Lease;
pub use self::host_port::PublishedPort;
pub use self::ipv6::Ipv6Addrs;
use self::ipv6::Ipv6Gateway;
pub use self::plan::{BridgeAttachment, BridgePlan};
use self::plan::{free_subnet, gateway_addr, gateway_id, overlap};
pub use self::repair::RepairReport;
use self::repair::open_firewall;
use self::replies::ReplyPaths;
pub use self::state::GatewayState;
use crate::config::DataplaneConfig;
use crate::dns::wire::{NetworkRecords, TaskRecord};
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::family::Family;
use crate::host::netns::Netns;
use crate::interfaces::InterfaceNames;
use crate::naming::is_standalone;
use crate::proxy::{Proxy, Publisher};
use crate::tables::Tables;
use crate::underlay::DataPath;
use crate::{BRIDGE, bridges};

/// The MTU of the gateway bridge while the underlay is unknown.
const ETHERNET_MTU: u32 = 1500;

/// What provides a sandbox's default route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Egress {
    /// One of its bridge networks, if any of them allows egress.
    Bridge,
    /// The gateway bridge.
    Gateway(EgressRequest),
    /// The router of a macvlan network, whose route the caller has set.
    Router,
}

/// A sandbox's request for egress through the gateway bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressRequest {
    /// The subnets of the sandbox's cluster networks, which the bridge must not overlap.
    pub subnets: Vec<IpNet>,
    pub ipv6: Ipv6Addrs,
}

/// The host resources that are allocated to a sandbox.
#[derive(Clone, Debug, Default)]
pub struct Granted {
    /// The address on the gateway bridge.
    pub gateway_addr: Option<IpAddr>,
    /// The bound host ports, in the order of the request.
    pub ports: Vec<u16>,
}

/// The host's side of container networking: bridges, egress and host-mode ports.
///
/// A method with a [`Host`] parameter is for callers that have already locked the `host` field.
#[derive(Debug)]
pub struct Gateway {
    state: Mutex<GatewayState>,
    ipv6: Mutex<Ipv6Gateway>,
    replies: Mutex<ReplyPaths>,
    /// Candidate subnets for the gateway bridge.
    pools: Vec<Ipv4Net>,
    host: Arc<Mutex<Host>>,
    tables: Arc<Tables>,
    data_path: Arc<DataPath>,
    proxy: Arc<Proxy>,
}

impl Gateway {
    /// Creates the gateway. `vxlan_port` is the UDP port of the overlay networks that a previous
    /// `swarmd` process left in the kernel, if any.
    pub fn new(
        config: &DataplaneConfig,
        vxlan_port: Option<u16>,
        host: Arc<Mutex<Host>>,
        tables: Arc<Tables>,
        data_path: Arc<DataPath>,
        proxy: Arc<Proxy>,
    ) -> Self {
        Self {
            state: Mutex::new(GatewayState::new(vxlan_port)),
            ipv6: Mutex::new(Ipv6Gateway::new(config.run_dir.join("ipv6-settings"))),
            replies: Mutex::new(ReplyPaths::new(config.run_dir.join("reply-paths"))),
            pools: config.gateway_pools.clone(),
            host,
            tables,
            data_path,
            proxy,
        }
    }

    /// Runs `query` on a consistent view of the bridges and their allocated addresses.
    pub fn read<T>(&self, query: impl FnOnce(&GatewayState) -> T) -> T {
        query(&self.state.lock())
    }

    /// Returns the subnet of the gateway bridge, if the bridge exists.
    pub fn subnet(&self) -> Option<IpNet> {
        self.state.lock().subnet_of(&gateway_id())
    }

    /// Returns the DNS records of a user-defined bridge; `None` if the bridge was removed.
    pub fn dns_records(&self, bridge: &NetworkId) -> Option<NetworkRecords> {
        let state = self.state.lock();
        let bridge = state.bridge(bridge)?;
        let containers = bridge.leases.iter().map(|(owner, lease)| {
            let (aliases, hostnames) = TaskRecord::split_names(&lease.names);
            TaskRecord {
                id: owner.to_string(),
                service: String::new(),
                slot: String::new(),
                addr: IpAddr::V4(lease.addr),
                aliases,
                hostnames,
                ready: true,
            }
        });
        Some(NetworkRecords {
            id: bridge.plan.id.to_string(),
            name: bridge.plan.name.clone(),
            // Each sandbox has the subnets of all bridges in its own configuration.
            subnets: Vec::new(),
            services: Vec::new(),
            tasks: containers.collect(),
        })
    }

    /// Creates a bridge network if it does not exist. Returns it with its subnet and gateway set.
    pub fn ensure_bridge(&self, mut bridge: BridgeNetwork) -> Result<BridgeNetwork, NetworkError> {
        let host = self.host.lock();
        let mut state = self.state.lock();
        let pool = bridge.pool.get_or_insert_default();
        if pool.subnet.is_empty() {
            pool.subnet = match state.subnet_of(&NetworkId::from(&bridge.id)) {
                Some(subnet) => subnet.to_string(),
                None => {
                    let mut taken = self.foreign_subnets(&host)?;
                    taken.extend(state.subnets());
                    free_subnet(bridge.id == bridges::DEFAULT, &taken)?.to_string()
                }
            };
        }
        let plan = BridgePlan::parse(&bridge)?;
        bridge.pool.get_or_insert_default().gateway = plan.addr.addr().to_string();
        state.add(&host, plan)?;
        Ok(bridge)
    }

    /// Removes a bridge network that has no sandboxes. Succeeds if it is already gone.
    pub fn remove_bridge(&self, id: &NetworkId) -> Result<(), NetworkError> {
        let host = self.host.lock();
        self.state.lock().remove(&host, id)
    }

    /// Sets the VXLAN UDP port, and blocks containers from sending to or from it.
    pub fn set_vxlan_port(&self, port: u16) -> Result<(), NetworkError> {
        let host = self.host.lock();
        self.state.lock().set_vxlan_port(&host, port)
    }

    /// Enables IP forwarding of container traffic, which the ingress network needs, by creating the
    /// gateway bridge.
    pub fn enable_forwarding(&self, host: &Host, ipv6: bool) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        self.ensure_gateway_bridge(host, &mut state)?;
        if ipv6 && !self.ipv6.lock().is_on() {
            self.sync_ipv6(host, &state)?;
        }
        Ok(())
    }

    /// Assigns the name of a sandbox's interface on a bridge, without creating the interface.
    pub fn name_interface(
        &self,
        bridge: &NetworkId,
        netns: &Netns,
        names: &mut InterfaceNames,
    ) -> Result<(), NetworkError> {
        interface_name(&self.state.lock(), bridge, netns, names).map(drop)
    }

    /// Attaches a sandbox to its bridge networks and, if `egress` says so, to the gateway bridge.
    /// Sets its default route and publishes its host ports. Records the allocated address and ports
    /// in `granted`, even if a step fails.
    pub fn attach(
        &self,
        user: BridgeUser<'_>,
        egress: Egress,
        names: &mut InterfaceNames,
        granted: &mut Granted,
    ) -> Result<(), NetworkError> {
        let host = self.host.lock();
        let mut state = self.state.lock();
        for attachment in user.attachments {
            let name = interface_name(&state, &attachment.network, user.netns, names)?;
            state.attach(&host, user, &name, attachment)?;
        }
        let gateway = gateway_id();
        let mut egress_bridge = state.egress_bridge(user.attachments);
        if let Egress::Gateway(request) = &egress {
            self.ensure_gateway_bridge(&host, &mut state)?;
            check_overlap(&request.subnets, state.subnet_of(&gateway))?;
            let name = interface_name(&state, &gateway, user.netns, names)?;
            let addr = state.attach(&host, user, &name, &BridgeAttachment::on(gateway_id()))?;
            granted.gateway_addr = Some(addr.into());
            if let Some(router) = state.host_addr(&gateway)
                && !request.ipv6.is_empty()
            {
                let source = request
                    .ipv6
                    .iter()
                    .find_map(|(addr, routed)| routed.then_some(*addr));
                ipv6::set_default_route(user.netns, &name, addr.into(), router, source)
                    .map_err(failed_to("set the sandbox's IPv6 default route"))?;
            }
            egress_bridge = Some(&gateway);
        } else if granted.gateway_addr.take().is_some() {
            state.leave(&host, user.owner, &gateway)?;
            names.remove(&gateway);
        }
        if let Some(bridge) = egress_bridge
            && egress != Egress::Router
        {
            let name = interface_name(&state, bridge, user.netns, names)?;
            state.set_default_route(user.netns, &name, bridge)?;
        }
        granted.ports = publish_ports(&host, &self.proxy, &mut state, user, egress_bridge)?;
        self.follow_sandbox(&host, &state, user);
        let ipv6 = match egress {
            Egress::Gateway(request) => request.ipv6,
            Egress::Bridge | Egress::Router => Ipv6Addrs::new(),
        };
        self.set_ipv6_user(&host, &state, user.owner, ipv6)
    }

    /// Disconnects a sandbox from each bridge in `old` that its new spec omits or lists with a
    /// different address.
    pub fn detach_outdated(
        &self,
        user: BridgeUser<'_>,
        old: &[BridgeAttachment],
        names: &mut InterfaceNames,
    ) -> Result<(), NetworkError> {
        let host = self.host.lock();
        let mut state = self.state.lock();
        let mut result = Ok(());
        for BridgeAttachment { network, .. } in old {
            let wanted = user.attachments.iter().find(|new| new.network == *network);
            let lease = state.lease(network, user.owner);
            if !lease
                .zip(wanted)
                .is_some_and(|(lease, wanted)| satisfies(lease, wanted))
            {
                result = result.and(state.leave(&host, user.owner, network));
                names.remove(network);
            }
        }
        result
    }

    /// Disconnects a sandbox from all bridges and unpublishes its ports. Idempotent.
    pub fn detach(&self, owner: &Owner) -> Result<(), NetworkError> {
        let host = self.host.lock();
        let mut state = self.state.lock();
        let detached = state.detach(&host, &self.proxy, owner);
        self.replies.lock().forget_sandbox(owner);
        detached.and(self.set_ipv6_user(&host, &state, owner, Ipv6Addrs::new()))
    }

    /// Updates whether each IPv6 address of a sandbox is routed or NATed. After a restart, this is
    /// not known until the managers have sent the sandbox's networks.
    pub fn refresh_ipv6(&self, owner: &Owner, addrs: Ipv6Addrs) -> Result<(), NetworkError> {
        if self
            .ipv6
            .lock()
            .addrs_of(owner)
            .is_none_or(|known| *known == addrs)
        {
            return Ok(());
        }
        let host = self.host.lock();
        self.set_ipv6_user(&host, &self.state.lock(), owner, addrs)
    }

    /// See [`GatewayState::adopt_tasks`].
    pub fn adopt_tasks(&self, sandboxes: &[BridgeUser<'_>]) -> Result<(), NetworkError> {
        let host = self.host.lock();
        let mut state = self.state.lock();
        state.adopt_tasks(&host, &self.proxy, sandboxes)?;
        state.ports.release_unused(&self.proxy, Publisher::Task);
        for user in sandboxes {
            self.record_subnets(&state, *user);
        }
        Ok(())
    }

    /// See [`GatewayState::adopt_standalone`].
    pub fn adopt_standalone(
        &self,
        plans: Vec<BridgePlan>,
        sandboxes: &[BridgeUser<'_>],
        tasks: &[IpAddr],
    ) -> Result<(), NetworkError> {
        let host = self.host.lock();
        let mut state = self.state.lock();
        let adopted = state.adopt_standalone(&host, &self.proxy, plans, sandboxes, tasks);
        state
            .ports
            .release_unused(&self.proxy, Publisher::Standalone);
        for user in sandboxes {
            self.record_subnets(&state, *user);
        }
        adopted
    }

    /// Records the IPv6 addresses of a sandbox that survived a restart. Returns its gateway bridge
    /// address and its host ports.
    pub fn resume(&self, owner: &Owner, ipv6: Ipv6Addrs) -> Granted {
        let state = self.state.lock();
        let lease = state.lease(&gateway_id(), owner);
        if lease.is_some() && !ipv6.is_empty() {
            self.ipv6.lock().set_user(owner, ipv6);
        }
        Granted {
            gateway_addr: lease.map(|lease| lease.addr.into()),
            ports: state.ports.bound(owner),
        }
    }

    /// Restores missing bridges, ports, sysctls and rules. If `has_ingress` is true, also makes
    /// sure that other programs' firewalls accept the traffic of the ingress interface.
    pub fn repair(&self, host: &Host, has_ingress: bool) -> Result<RepairReport, NetworkError> {
        let ingress = has_ingress.then_some(INGRESS);
        let mut report = self.state.lock().repair(host, ingress)?;
        let closed = self.state.lock().ports.reserve_missing(host, &self.proxy);
        report.problems.extend(closed);
        if self.ipv6.lock().is_on() {
            self.sync_ipv6(host, &self.state.lock())?;
            let links: Vec<String> = [BRIDGE]
                .into_iter()
                .chain(ingress)
                .map(str::to_owned)
                .collect();
            let mut more = open_firewall(host, Family::V6, &links, &mut report.restored)?;
            more.retain(|problem| !report.problems.contains(problem));
            report.problems.extend(more);
        }
        Ok(report)
    }

    /// Updates the routing of replies after the host's routing or its published ports have changed.
    /// Returns a message if that fails; the host's own rules then apply to replies.
    pub fn follow_ports(&self, host: &Host) -> Option<String> {
        let error = self.sync_replies(host).err()?;
        Some(format!(
            "cannot route the replies of published ports back to their clients: {error}; check that the kernel has CONFIG_NF_CONNTRACK_LABELS and CONFIG_IP_MULTIPLE_TABLES"
        ))
    }

    fn sync_replies(&self, host: &Host) -> io::Result<()> {
        let has_proxy = self.proxy.has_ports();
        self.replies.lock().sync(host, has_proxy)
    }

    /// Updates the routing of replies after a sandbox's subnets have changed.
    pub fn follow_subnets(&self, user: BridgeUser<'_>) {
        if !user.ports.is_empty() {
            let host = self.host.lock();
            self.follow_sandbox(&host, &self.state.lock(), user);
        }
    }

    fn follow_sandbox(&self, host: &Host, state: &GatewayState, user: BridgeUser<'_>) {
        let changed = self.record_subnets(state, user);
        if changed || !(user.ports.is_empty() || self.replies.lock().is_on()) {
            // The repair loop retries and reports a failure.
            self.follow_ports(host);
        }
    }

    /// Records the subnets of a sandbox with host ports. Returns whether they have changed.
    fn record_subnets(&self, state: &GatewayState, user: BridgeUser<'_>) -> bool {
        let (owner, mut replies) = (user.owner, self.replies.lock());
        let mut targets = state.ports.of(owner).iter().map(|binding| binding.target.0);
        let Some(target) = targets.find(IpAddr::is_ipv4) else {
            replies.forget_sandbox(owner);
            return false;
        };
        let changed = replies.set_sandbox(owner, user.netns, target);
        changed.unwrap_or_else(|error| {
            tracing::warn!(%owner, %error, "cannot read the routes of a sandbox");
            false
        })
    }

    /// Removes the gateway bridge and restores the host's IPv6 settings.
    pub fn teardown(&self) -> Result<(), NetworkError> {
        let host = self.host.lock();
        let restored = self.ipv6.lock().withdraw(&host);
        let removed = self.state.lock().teardown(&host);
        let replies = self.sync_replies(&host);
        removed
            .and(replies.map_err(failed_to(
                "remove the routes for replies of published ports",
            )))
            .and(restored.map_err(failed_to("restore the host's IPv6 settings")))
    }

    fn ensure_gateway_bridge(
        &self,
        host: &Host,
        state: &mut GatewayState,
    ) -> Result<(), NetworkError> {
        let mtu = self
            .data_path
            .underlay()
            .map_or(ETHERNET_MTU, |underlay| underlay.mtu);
        if state.set_gateway_mtu(mtu) {
            return Ok(());
        }
        let addr = gateway_addr(&self.pools, &self.foreign_subnets(host)?)?;
        state.add(host, BridgePlan::gateway(addr, mtu))
    }

    /// Returns the subnets that a new bridge must avoid: host routes and cluster networks.
    fn foreign_subnets(&self, host: &Host) -> Result<Vec<IpNet>, NetworkError> {
        let routes = host
            .route
            .routes()
            .map_err(failed_to("list the host's routes"))?;
        let routes = routes.into_iter().map(|(_, route)| route);
        Ok(routes.chain(self.tables.subnets()).collect())
    }

    fn set_ipv6_user(
        &self,
        host: &Host,
        state: &GatewayState,
        owner: &Owner,
        addrs: Ipv6Addrs,
    ) -> Result<(), NetworkError> {
        if self.ipv6.lock().set_user(owner, addrs) {
            self.sync_ipv6(host, state)?;
        }
        Ok(())
    }

    fn sync_ipv6(&self, host: &Host, state: &GatewayState) -> Result<(), NetworkError> {
        let uplink = self.data_path.underlay().map(|underlay| underlay.link);
        self.ipv6
            .lock()
            .sync(host, state, uplink)
            .map_err(failed_to("configure the host for IPv6 containers"))
    }
}

/// Returns the name of a sandbox's interface on a bridge.
fn interface_name(
    state: &GatewayState,
    bridge: &NetworkId,
    netns: &Netns,
    names: &mut InterfaceNames,
) -> Result<String, NetworkError> {
    let subnet = state.subnet_of(bridge);
    let is_on_bridge = |addr: &IpNet| subnet.is_some_and(|subnet| subnet.contains(&addr.addr()));
    names
        .assign(netns, bridge, is_on_bridge)
        .map_err(failed_to("choose an interface name in a sandbox"))
}

/// Publishes a sandbox's host ports through its egress bridge, and returns the port numbers.
fn publish_ports(
    host: &Host,
    proxy: &Proxy,
    state: &mut GatewayState,
    user: BridgeUser<'_>,
    egress_bridge: Option<&NetworkId>,
) -> Result<Vec<u16>, NetworkError> {
    match egress_bridge.and_then(|bridge| state.target(bridge, user.owner)) {
        Some(target) => state
            .ports
            .publish(host, proxy, user.owner, target, user.ports),
        // Like Docker, silently ignore the ports of a standalone container without egress.
        None if is_standalone(user.owner) => state
            .ports
            .unpublish(host, proxy, user.owner)
            .map(|()| Vec::new()),
        None if user.ports.is_empty() => Ok(Vec::new()),
        None => Err(NetworkError::Invalid(
            "cannot publish a port of a task that has only internal networks".to_owned(),
        )),
    }
}

/// Whether the addresses allocated in `lease` are the ones that `wanted` asks for.
fn satisfies(lease: &Lease, wanted: &BridgeAttachment) -> bool {
    wanted.addr.is_none_or(|addr| addr == lease.addr)
        && wanted.mac.is_none_or(|mac| mac == lease.mac)
}

/// Fails if one of a sandbox's subnets overlaps that of the gateway bridge.
fn check_overlap(subnets: &[IpNet], gateway: Option<IpNet>) -> Result<(), NetworkError> {
    if let Some(own) = gateway
        && let Some(subnet) = subnets.iter().find(|subnet| overlap(subnet, &own))
    {
        return Err(NetworkError::Invalid(format!(
            "subnet {subnet} overlaps {BRIDGE} ({own}), the gateway bridge of this node: create the network with another --subnet, or without one"
        )));
    }
    Ok(())
}
