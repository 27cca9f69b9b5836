//! WireGuard to the nodes that share an encrypted network with this one.
//!
//! The device is the only link of a namespace of its own, and the VXLAN devices of encrypted networks send and receive
//! there. So no rule and no route keeps their packets from leaving in the clear: there is no other way, out or in.

mod device;
pub(super) mod helper;
mod kernel;
mod keys;
mod plan;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use swarm_proto::network::tunnel_port;

pub(super) use self::device::Key;
use self::device::{Change, LINK};
use self::keys::Keys;
use self::plan::Dialer;
pub(super) use self::plan::Wanted;
use super::host::family::Family;
use super::host::netns::{Netns, run_in};
use super::host::route::Link;
use super::host::{Host, netlink};
use super::overlay::Underlay;

/// This node's end of all tunnels.
#[derive(Debug)]
pub(super) struct Tunnel {
    pub keys: Keys,
    pub dialer: Dialer,
    /// The device is the kernel's, not the helper's.
    pub in_kernel: bool,
    exe: PathBuf,
    socket: PathBuf,
}

impl Tunnel {
    /// Its files are in `dir`, which only root may enter. `exe` is run as the helper.
    pub fn open(dir: &Path, exe: PathBuf) -> io::Result<Self> {
        let keys = Keys::open(dir.join("keys"))?;
        Ok(Self {
            keys,
            dialer: Dialer::default(),
            in_kernel: false,
            exe,
            socket: dir.join("tunnel.sock"),
        })
    }

    /// Makes the device, and gives it these peers. `complete`: it is to have no others.
    pub fn sync(
        &mut self,
        host: &Host,
        netns: &Netns,
        underlay: Underlay,
        wanted: &[Wanted<'_>],
        complete: bool,
    ) -> io::Result<()> {
        let (link, inside) = (self.link(host, netns)?, underlay.in_tunnel());
        self.in_kernel = link.kind == "wireguard";
        if link.mtu != inside.mtu {
            netns.route.set_mtu(link.index, inside.mtu)?;
        }
        netns.route.add_address(link.index, inside.addr.into())?;
        netns.route.set_up(link.index)?;
        netns.route.set_route(link.index, Family::V4.all(), None)?;
        let exchange = |change: &Change| match self.in_kernel {
            true => run_in(Some(netns.fd()), || kernel::exchange(change)),
            false => helper::exchange(&self.socket, change),
        };
        let state = exchange(&Change::default()).inspect_err(|error| {
            // A helper whose socket was removed ends with its link, and the next one has a new socket.
            if !self.in_kernel && error.kind() == io::ErrorKind::NotFound {
                let _ = netns.route.remove_link(LINK);
            }
        })?;
        let mut change = self.dialer.plan(
            &state.remotes,
            wanted,
            complete,
            Instant::now(),
            rand::random(),
        );
        let ((private, public), port) = (self.keys.used(), tunnel_port(underlay.port));
        change.own = ((state.public, state.port) != (public, port)).then_some((private, port));
        if change.own.is_some() || !change.add.is_empty() || !change.remove.is_empty() {
            exchange(&change)?;
        }
        Ok(())
    }

    fn link(&self, host: &Host, netns: &Netns) -> io::Result<Link> {
        if let Some(link) = netns.route.link(LINK)? {
            return Ok(link);
        }
        match host.route.add_wireguard(LINK, netns.fd()) {
            Err(error) if netlink::code(&error) == Some(libc::EOPNOTSUPP) => {
                helper::start(&self.exe, &self.socket, host, netns)?
            }
            made => made?,
        }
        Ok(netns.route.link(LINK)?.ok_or(io::ErrorKind::NotFound)?)
    }
}
