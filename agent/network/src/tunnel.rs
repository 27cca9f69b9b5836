//! WireGuard tunnels to the nodes that share an encrypted network with this node.
//!
//! The WireGuard device is the only interface of a dedicated namespace, and the VXLAN devices of
//! encrypted networks have their UDP sockets there. So unencrypted packets can neither leave nor
//! enter, without relying on any firewall rule or route.

mod device;
mod dialer;
mod kernel;
mod keys;
pub(super) mod userspace;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use swarm_proto::network::tunnel_port;

pub(super) use self::device::Key;
use self::device::{Change, LINK, State};
use self::dialer::Dialer;
pub(super) use self::dialer::Wanted;
use self::keys::Keys;
use crate::host::family::Family;
use crate::host::netns::{Netns, run_in};
use crate::host::route::Link;
use crate::host::{Host, netlink};
use crate::underlay::Underlay;

/// This node's end of all tunnels.
#[derive(Debug)]
pub(super) struct Tunnel {
    pub keys: Keys,
    pub dialer: Dialer,
    /// Whether the device is kernel WireGuard rather than the userspace helper.
    pub in_kernel: bool,
    exe: PathBuf,
    socket: PathBuf,
}

impl Tunnel {
    /// Loads the keys from `dir`, which only root may access. `exe` is the helper's executable.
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

    /// Creates the WireGuard device if needed and configures the peers in `wanted`. If `complete`
    /// is true, also removes all other peers.
    pub fn sync(
        &mut self,
        host: &Host,
        netns: &Netns,
        underlay: Underlay,
        wanted: &[Wanted<'_>],
        complete: bool,
    ) -> io::Result<()> {
        self.set_up_link(host, netns, underlay)?;
        let mut state = self.exchange(netns, &Change::default())?;
        let mut change = self.dialer.plan(
            &state.remotes,
            wanted,
            complete,
            Instant::now(),
            rand::random(),
        );
        if !self.in_kernel && state.helper_version != userspace::VERSION {
            // Keep the peers' current endpoints: for a peer behind NAT, no other one works.
            change.carry_over(&state.remotes);
            state = self.replace_helper(host, netns, underlay)?;
        }
        let ((private, public), port) = (self.keys.used(), tunnel_port(underlay.port));
        change.own = ((state.public, state.port) != (public, port)).then_some((private, port));
        if change.own.is_some() || !change.add.is_empty() || !change.remove.is_empty() {
            self.exchange(netns, &change)?;
        }
        Ok(())
    }

    /// Applies a change to the device and returns its state.
    fn exchange(&self, netns: &Netns, change: &Change) -> io::Result<State> {
        if self.in_kernel {
            return run_in(Some(netns.fd()), || kernel::exchange(change));
        }
        userspace::exchange(&self.socket, change).inspect_err(|error| {
            // If the helper's socket is gone, remove the TUN interface. The helper then exits, and
            // the next sync starts a new one.
            if error.kind() == io::ErrorKind::NotFound {
                let _ = netns.route.remove_link(LINK);
            }
        })
    }

    /// Replaces a helper of another release, and returns the state of the new device. Meanwhile the
    /// namespace has no interface, so packets are dropped.
    fn replace_helper(
        &mut self,
        host: &Host,
        netns: &Netns,
        underlay: Underlay,
    ) -> io::Result<State> {
        tracing::info!("replacing the WireGuard helper of another release");
        userspace::stop(&self.socket, netns)?;
        self.set_up_link(host, netns, underlay)?;
        let state = self.exchange(netns, &Change::default())?;
        if !self.in_kernel && state.helper_version != userspace::VERSION {
            // That helper may not understand the frames of the interface that was created for it.
            userspace::stop(&self.socket, netns)?;
            return Err(io::Error::other(format!(
                "{} is of another release than the running swarmd: restart swarmd",
                self.exe.display()
            )));
        }
        Ok(state)
    }

    /// Creates the interface if needed, and sets its MTU, address and route.
    fn set_up_link(&mut self, host: &Host, netns: &Netns, underlay: Underlay) -> io::Result<()> {
        let (link, inside) = (self.link(host, netns)?, underlay.in_tunnel());
        self.in_kernel = link.kind == "wireguard";
        if link.mtu != inside.mtu {
            netns.route.set_mtu(link.index, inside.mtu)?;
        }
        netns.route.add_address(link.index, inside.addr.into())?;
        netns.route.set_up(link.index)?;
        netns.route.set_route(link.index, Family::V4.all(), None)
    }

    fn link(&self, host: &Host, netns: &Netns) -> io::Result<Link> {
        if let Some(link) = netns.route.link(LINK)? {
            return Ok(link);
        }
        match host.route.add_wireguard(LINK, netns.fd()) {
            Err(error) if netlink::code(&error) == Some(libc::EOPNOTSUPP) => {
                userspace::start(&self.exe, &self.socket, host, netns)?
            }
            made => made?,
        }
        netns.route.existing_link(LINK)
    }
}
