//! Creates and configures one WireGuard interface, in the kernel or with the userspace helper.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;

use super::device::{Change, Key, LINK, State};
use super::{kernel, userspace};
use crate::host::family::Family;
use crate::host::netlink;
use crate::host::netns::{Netns, run_in};
use crate::host::route::{Link, Route};
use crate::underlay::Underlay;

/// Where an interface is.
#[derive(Clone, Copy)]
pub struct Place<'a> {
    pub netns: &'a Netns,
    pub underlay: Underlay,
    /// The namespace of the UDP socket, an rtnetlink socket in it, and the UDP port.
    pub outside: Option<BorrowedFd<'a>>,
    pub outside_route: &'a Route,
    pub port: u16,
}

/// A WireGuard interface, which may not exist yet.
#[derive(Debug)]
pub struct Interface {
    name: &'static str,
    /// Whether the device is kernel WireGuard rather than the userspace helper.
    pub in_kernel: bool,
    /// The helper's executable and control socket.
    exe: PathBuf,
    socket: PathBuf,
}

impl Interface {
    pub fn new(name: &'static str, exe: PathBuf, socket: PathBuf) -> Self {
        Self {
            name,
            in_kernel: false,
            exe,
            socket,
        }
    }

    /// Creates the interface if needed, sets its MTU and address, and returns its state.
    pub fn ensure(&mut self, place: Place<'_>) -> io::Result<State> {
        let (link, inside) = (self.link(place)?, place.underlay.in_tunnel());
        let route = &place.netns.route;
        self.in_kernel = link.kind == "wireguard";
        if link.mtu != inside.mtu {
            route.set_mtu(link.index, inside.mtu)?;
        }
        route.add_address(link.index, inside.addr.into())?;
        route.set_up(link.index)?;
        if self.name == LINK {
            route.set_route(link.index, Family::V4.all(), None)?;
        }
        self.exchange(place.netns, &Change::default())
    }

    /// Applies `change` and the (private, public) key to the interface, which is in `state`.
    pub fn configure(
        &mut self,
        place: Place<'_>,
        mut state: State,
        mut change: Change,
        (private, public): (Key, Key),
    ) -> io::Result<()> {
        if !self.in_kernel && state.helper_version != userspace::VERSION {
            // Keep the peers' current endpoints: for a peer behind NAT, no other one works.
            change.carry_over(&state.remotes);
            state = self.replace_helper(place)?;
        }
        let port = place.port;
        change.own = ((state.public, state.port) != (public, port)).then_some((private, port));
        if change.own.is_some() || !change.add.is_empty() || !change.remove.is_empty() {
            self.exchange(place.netns, &change)?;
        }
        Ok(())
    }

    /// Applies a change to the device and returns its state.
    fn exchange(&self, netns: &Netns, change: &Change) -> io::Result<State> {
        if self.in_kernel {
            return run_in(Some(netns.fd()), || kernel::exchange(self.name, change));
        }
        userspace::exchange(&self.socket, change).inspect_err(|error| {
            // If the helper's socket is gone, remove the TUN interface. The helper then exits, and
            // the next sync starts a new one.
            if error.kind() == io::ErrorKind::NotFound {
                let _ = netns.route.remove_link(self.name);
            }
        })
    }

    /// Replaces a helper of another release, and returns the state of the new device. Meanwhile
    /// packets are dropped.
    fn replace_helper(&mut self, place: Place<'_>) -> io::Result<State> {
        tracing::info!("replacing the WireGuard helper of another release");
        userspace::stop(self.name, &self.socket, place.netns)?;
        let state = self.ensure(place)?;
        if !self.in_kernel && state.helper_version != userspace::VERSION {
            // That helper may not understand the frames of the interface that was created for it.
            userspace::stop(self.name, &self.socket, place.netns)?;
            return Err(io::Error::other(format!(
                "{} is of another release than the running swarmd: restart swarmd",
                self.exe.display()
            )));
        }
        Ok(state)
    }

    fn link(&self, place: Place<'_>) -> io::Result<Link> {
        let netns = place.netns;
        if let Some(link) = netns.route.link(self.name)? {
            return Ok(link);
        }
        match place.outside_route.add_wireguard(self.name, netns.fd()) {
            Err(error) if netlink::code(&error) == Some(libc::EOPNOTSUPP) => {
                userspace::start(self.name, &self.exe, &self.socket, place.outside, netns)?
            }
            made => made?,
        }
        netns.route.existing_link(self.name)
    }
}
