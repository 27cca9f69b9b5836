//! Connects a sandbox directly to a host interface, for macvlan networks.

use std::io;

use swarm_proto::network::option;
use swarm_proto::v1::Network;

use crate::endpoint_options::TEMPORARY_NAME;
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::netns::Netns;
use crate::host::route::{Link, Mac, VethEnd};
use crate::interfaces::SANDBOX_LINKS;
use crate::underlay::Underlay;

/// Creates a macvlan interface called `name` in a sandbox, unless it exists. Its parent is the host
/// interface in the network's `parent` option, or else the one with the data-path address.
pub fn plug(
    host: &Host,
    sandbox: &Netns,
    name: &str,
    mac: Mac,
    network: &Network,
    underlay: Underlay,
) -> Result<Link, NetworkError> {
    let wanted = network
        .spec
        .as_ref()
        .and_then(|spec| spec.driver_opts.get(option::PARENT));
    let links = host
        .route
        .links()
        .map_err(failed_to("list the host's links"))?;
    let is_parent =
        |link: &&Link| wanted.map_or(link.index == underlay.link, |name| link.name == *name);
    let parent = links.iter().find(is_parent).ok_or_else(|| {
        let link = wanted.map_or("", String::as_str);
        let how = link.rsplit_once('.').map_or_else(String::new, |(on, id)| {
            format!(" (ip link add {link} link {on} up type vlan id {id})")
        });
        NetworkError::Invalid(format!(
            "this node has no interface {link} for the macvlan network {}: create it{how}, or keep \
                 the service off this node with --constraint",
            network.name()
        ))
    })?;
    let plug = || -> io::Result<Link> {
        if sandbox.route.link(name)?.is_none() {
            let end = VethEnd {
                name,
                mac: Some(mac),
                netns: Some(sandbox.fd()),
                master: None,
                group: SANDBOX_LINKS,
            };
            // Use a temporary name: older kernels reject a name that is in use on the host.
            let temporary = VethEnd {
                name: TEMPORARY_NAME,
                ..end
            };
            sandbox.route.remove_link(temporary.name)?;
            host.route.add_macvlan(
                parent.index,
                temporary,
                if network.mtu == 0 {
                    parent.mtu
                } else {
                    network.mtu
                },
            )?;
            let link = sandbox.route.existing_link(temporary.name)?;
            sandbox.route.rename(link.index, name)?;
        }
        sandbox.route.existing_link(name)
    };
    plug().map_err(failed_to(format!(
        "create a macvlan interface on {}",
        parent.name
    )))
}
