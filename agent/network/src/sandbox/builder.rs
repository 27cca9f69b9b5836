//! Connects sandboxes to overlays, host bridges and the ingress network, and disconnects them.
//!
//! Every step inspects the existing state and is idempotent, so rerunning it repairs a sandbox.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use swarm_proto::NetworkId;
use swarm_proto::network::Driver;

use super::listeners::{BridgeAddrs, Listeners};
use super::live::LiveSandbox;
use super::plan::SandboxPlan;
use super::{egress, macvlan, routes};
use crate::error::{NetworkError, failed_to};
use crate::gateway::{Egress, Gateway};
use crate::host::Host;
use crate::host::family::Family;
use crate::host::netns::{self, Netns};
use crate::ingress;
use crate::interfaces::SANDBOX_LINKS;
use crate::naming::mac_of;
use crate::overlay::Overlays;
use crate::tables::Tables;
use crate::underlay::DataPath;

/// Configures a sandbox to match its validated spec. The caller must hold the sandbox's lock.
#[derive(Debug)]
pub struct SandboxBuilder {
    host: Arc<Mutex<Host>>,
    tables: Arc<Tables>,
    data_path: Arc<DataPath>,
    overlays: Arc<Overlays>,
    gateway: Arc<Gateway>,
}

impl SandboxBuilder {
    pub fn new(
        host: Arc<Mutex<Host>>,
        tables: Arc<Tables>,
        data_path: Arc<DataPath>,
        overlays: Arc<Overlays>,
        gateway: Arc<Gateway>,
    ) -> Self {
        Self {
            host,
            tables,
            data_path,
            overlays,
            gateway,
        }
    }

    /// Builds a sandbox's interfaces, routes and rules from its plan.
    pub fn build(&self, live: &mut LiveSandbox) -> Result<(), NetworkError> {
        let plan = live.plan.clone();
        let views = self.tables.snapshot(plan.networks());
        egress::check_priority(&plan, &views, self.egress_bridge(&plan))?;
        // Assign interface names first, so that they follow the spec's order.
        live.links.request(plan.interface_names());
        for attachment in &plan.spec.attachments {
            let network = &attachment.network_id;
            match plan.attachments.iter().find(|(id, _)| id == network) {
                Some((_, own)) => {
                    let named = live.links.assign(&live.netns, network, |addr| addr == own);
                    named.map_err(failed_to("choose an interface name in a sandbox"))?;
                }
                None => self
                    .gateway
                    .name_interface(network, &live.netns, &mut live.links)?,
            }
        }
        // Install the network policy before the sandbox becomes reachable.
        live.sync_policy(&self.tables)?;
        for network in plan.networks() {
            self.attach_network(live, network)?;
        }
        self.attach_bridges(live)?;
        if let Some((network, addr)) = &plan.ingress {
            self.attach_ingress(live, network, *addr)?;
            self.gateway.follow_subnets(plan.bridge_user(&live.netns));
        }
        live.sync_load_balancer(&self.tables, &[])
    }

    /// Applies a new spec to a sandbox. First detaches the sandbox from the networks that `plan`
    /// omits or lists with a different address, then calls [`Self::build`].
    pub fn rebuild(&self, live: &mut LiveSandbox, plan: SandboxPlan) -> Result<(), NetworkError> {
        let old = std::mem::replace(&mut live.plan, plan);
        if old.families() != live.plan.families() {
            (live.balance, live.filters) = (None, None);
        }
        let mut result = Ok(());
        for network in old.dropped_by(&live.plan) {
            result = result
                .and(self.overlays.detach(&old.spec.owner, network))
                .and(live.remove_link(network));
        }
        let user = live.plan.bridge_user(&live.netns);
        result.and(
            self.gateway
                .detach_outdated(user, &old.bridges, &mut live.links),
        )?;
        self.build(live)
    }

    /// Removes a sandbox completely. Continues after failures and returns the first error.
    pub fn destroy(&self, live: LiveSandbox) -> Result<(), NetworkError> {
        let owner = &live.plan.spec.owner;
        let name = owner.describe();
        let unplugged = live.netns.remove_links(SANDBOX_LINKS);
        let mut result = unplugged
            .map_err(failed_to(format!("remove the links of {name}")))
            .and(self.gateway.detach(owner));
        for network in live.plan.networks_and_ingress() {
            result = result.and(self.overlays.detach(owner, network));
        }
        let path = live.netns.path().to_owned();
        drop(live);
        result
            .and(netns::remove(&path).map_err(failed_to(format!("remove the namespace of {name}"))))
    }

    /// Syncs a sandbox with a network's subnets, path MTU and policy.
    pub fn follow_network(
        &self,
        live: &mut LiveSandbox,
        network: &NetworkId,
    ) -> Result<(), NetworkError> {
        // This can fail if the container changed its interface. Continue; the audit reports that.
        if let Err(error) = live.sync_routes(network, &self.tables, self.data_path.underlay()) {
            let owner = &live.plan.spec.owner;
            tracing::warn!(%owner, %network, %error, "cannot write the routes of a sandbox");
        }
        self.gateway
            .follow_subnets(live.plan.bridge_user(&live.netns));
        live.sync_policy(&self.tables)?;
        let ipv6 = egress::ipv6_addrs(&live.plan, &self.tables.snapshot(live.plan.networks()));
        self.gateway.refresh_ipv6(&live.plan.spec.owner, ipv6)
    }

    /// Whether the sandbox needs the gateway bridge but is not attached to it. Returns `None` until
    /// the endpoint tables of its networks have been received.
    pub fn lacks_gateway(&self, live: &LiveSandbox) -> Option<bool> {
        if live.granted.gateway_addr.is_some() {
            return Some(false);
        }
        let is_known = live
            .plan
            .networks()
            .all(|id| self.tables.assigned(id).is_some());
        is_known.then(|| matches!(self.plan_egress(&live.plan), Egress::Gateway(_)))
    }

    /// Attaches a sandbox to its host bridges, sets its default route and its interfaces' sysctls,
    /// and publishes its host ports.
    pub fn attach_bridges(&self, live: &mut LiveSandbox) -> Result<(), NetworkError> {
        live.links.request(live.plan.interface_names());
        let (user, egress) = (
            live.plan.bridge_user(&live.netns),
            self.plan_egress(&live.plan),
        );
        self.gateway
            .attach(user, egress, &mut live.links, &mut live.granted)?;
        self.sync_listeners(live);
        set_sysctls(live)
    }

    /// Lets a sandbox's published ports reach listeners on any of its addresses. A failure is only
    /// logged, because wildcard listeners are reachable without these rules.
    pub fn sync_listeners(&self, live: &mut LiveSandbox) {
        let (plan, gateway) = (&live.plan, live.granted.gateway_addr);
        let owner = &plan.spec.owner;
        if plan.ingress.is_none() && plan.host_ports.is_empty() && live.listeners.is_none() {
            return;
        }
        let bridges = self.gateway.read(|state| {
            let addr_on = |bridge| Some(IpAddr::from(state.lease(bridge, owner)?.addr));
            BridgeAddrs {
                gateway,
                published: gateway.or_else(|| addr_on(state.egress_bridge(&plan.bridges)?)),
                networks: plan.bridge_networks().filter_map(addr_on).collect(),
            }
        });
        let wanted = Listeners::plan(plan, &bridges);
        if live.listeners.as_ref() == Some(&wanted) {
            return;
        }
        if let Err(error) = live.set_listeners(wanted) {
            tracing::warn!(
                owner = %live.plan.spec.owner, %error,
                "cannot install the listener lookup, which needs the nft_socket module; \
                 published ports reach only programs that listen on all addresses"
            );
        }
    }

    fn egress_bridge<'a>(&self, plan: &'a SandboxPlan) -> Option<&'a NetworkId> {
        self.gateway
            .read(|state| state.egress_bridge(&plan.bridges))
    }

    fn plan_egress(&self, plan: &SandboxPlan) -> Egress {
        let views = self.tables.snapshot(plan.networks());
        egress::choose(plan, &views, self.egress_bridge(plan))
    }

    /// Creates a sandbox's interface on a cluster network, with addresses and routes.
    fn attach_network(
        &self,
        live: &mut LiveSandbox,
        network: &NetworkId,
    ) -> Result<(), NetworkError> {
        let owner = live.plan.spec.owner.clone();
        let step = format!("attach {} to network {network}", owner.describe());
        let underlay = self.data_path.require(&step)?;
        let view = self.tables.require(network)?;
        let name = live.overlay_link(network).map_err(failed_to(&step))?;
        let (sandbox, own) = (&live.netns, live.plan.addrs(network));
        let addrs: Vec<IpAddr> = own.iter().map(IpNet::addr).collect();
        let link = match view.network.kind() {
            Driver::Macvlan => macvlan::plug(
                &self.host.lock(),
                sandbox,
                &name,
                live.plan
                    .requested_mac(network)
                    .unwrap_or_else(|| mac_of(addrs[0])),
                &view.network,
                underlay,
            )?,
            Driver::Overlay | Driver::Bridge => self.overlays.with_overlay(network, |overlay| {
                overlay
                    .plug(&owner, (&sandbox.route, sandbox.fd()), &name, &addrs)
                    .map_err(failed_to(&step))
            })?,
        };
        let views = self.tables.snapshot(live.plan.networks());
        let routers = if egress::router(&live.plan, &views) == Some(network) {
            routes::routers(&view, &own)
        } else {
            Vec::new()
        };
        bring_up(sandbox, &name, link.index, &own, &routers).map_err(failed_to(&step))?;
        live.routed.remove(network);
        live.sync_routes(network, &self.tables, self.data_path.underlay())
            .map_err(failed_to(&step))
    }

    /// Attaches a published task to the ingress network.
    fn attach_ingress(
        &self,
        live: &mut LiveSandbox,
        network: &NetworkId,
        addr: IpNet,
    ) -> Result<(), NetworkError> {
        let (owner, view) = (&live.plan.spec.owner, self.tables.require(network)?);
        self.overlays.with_overlay(network, |overlay| {
            let link = overlay.plug(
                owner,
                (&live.netns.route, live.netns.fd()),
                ingress::LINK,
                &[addr.addr()],
            );
            let connected = link.and_then(|link| {
                live.published_at(&view, addr)
                    .try_for_each(|(own, gateway)| {
                        ingress::sandbox::connect(
                            &live.netns,
                            &link,
                            own,
                            addr.trunc(),
                            gateway.is_some(),
                        )
                    })
            });
            connected.map_err(failed_to(format!(
                "attach {} to the ingress network",
                owner.describe()
            )))
        })?;
        live.sync_ingress_rules(&self.tables)
    }
}

/// Writes the sysctls that a sandbox's attachments request for their interfaces.
fn set_sysctls(live: &LiveSandbox) -> Result<(), NetworkError> {
    for attachment in &live.plan.spec.attachments {
        let Some(link) = live.links.get(&attachment.network_id) else {
            continue;
        };
        for sysctl in &attachment.options.sysctls {
            let (path, value) = (sysctl.path(link), &sysctl.value);
            let written = netns::run_in(Some(live.netns.fd()), || netns::sysctl(&path, value));
            written.map_err(|error| {
                NetworkError::Invalid(format!("cannot set the sysctl net/{path} to {value:?}: {error}; check its name and value"))
            })?;
        }
    }
    Ok(())
}

/// Brings up a sandbox's interface, assigns the addresses in `own`, and adds a default route via
/// each router.
fn bring_up(
    sandbox: &Netns,
    name: &str,
    link: u32,
    own: &[IpNet],
    routers: &[IpAddr],
) -> io::Result<()> {
    if own.iter().any(|addr| addr.addr().is_ipv6()) {
        // Loopback needs IPv6 too, for traffic to the container's own address.
        sandbox.allow_ipv6(&["lo", name])?;
    }
    sandbox.route.set_up(link)?;
    for addr in own {
        sandbox.route.add_address(link, *addr)?;
    }
    for router in routers {
        sandbox
            .route
            .set_route(link, Family::of(*router).all(), Some(*router))?;
    }
    Ok(())
}
