//! Home routers. Each takes one host's place on the switch, and stays on when the host loses power.

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::processes::{hold, run_script};
use super::{HOSTS_MAX, Lab};

/// The addresses of the host and of its router, which are the same in every home.
const HOME_HOST: &str = "192.168.1.2";
const HOME_ROUTER: &str = "192.168.1.1";
/// Number of public addresses that a router takes in turn.
const ADDRESSES: usize = 5;

/// How a router maps ports. Both kinds admit only replies, by address and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Nat {
    /// Keeps the host's port for all destinations.
    Cone,
    /// Picks a random port for each destination.
    Symmetric,
}

/// The router of one host.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Router {
    /// The process that holds the namespaces.
    pub holder: i32,
    pub nat: Nat,
}

impl Router {
    /// Gives the namespace of `holder` an `eth0` in the home network.
    pub fn plug_in(self, holder: i32) -> Result<()> {
        let script = format!(
            "ip link add lan type veth peer name eth0 netns {holder} && \
             ip addr add {HOME_ROUTER}/24 dev lan && ip link set lan up"
        );
        run_script(self.holder, &script)?;
        Lab::set_address(holder, HOME_HOST, HOME_ROUTER)
    }

    /// Disconnects the host.
    pub fn unplug(self) -> Result<String> {
        run_script(self.holder, "ip link del lan")
    }
}

impl Lab {
    /// Creates the router of a host that has not booted yet, and hands it the host's address.
    pub(super) fn add_router(&mut self, name: &str, nat: Nat) -> Result<()> {
        let host = self.hosts.get_mut(name).context("no such host")?;
        let holder = hold(&format!("{name}-router"), &[])?;
        host.router = Some(Router { holder, nat });
        let public = std::mem::replace(&mut host.addr, HOME_HOST.to_owned());
        self.save_host(name)?;
        let flags = match nat {
            Nat::Cone => "",
            Nat::Symmetric => "fully-random",
        };
        // The input chain drops an unsolicited packet before conntrack confirms it. Its entry would
        // otherwise occupy the port, and the host's own packet to that peer would get another.
        let script = format!(
            "echo 1 >/proc/sys/net/ipv4/ip_forward && nft 'table inet home {{
                chain input {{ type filter hook input priority 0; iifname eth0 drop; }}
                chain forward {{
                    type filter hook forward priority 0; policy drop
                    iifname lan ct state new,established,related accept
                    oifname lan ct state established,related accept
                }}
                chain out {{ type nat hook postrouting priority 100; oifname eth0 masquerade {flags}; }}
            }}'"
        );
        run_script(holder, &script)?;
        self.plug_in(name, holder, &public)
    }

    /// The address from which other hosts see a host's packets: its router's, or else its own.
    ///
    /// # Errors
    /// Fails if there is no such host.
    pub fn public_addr(&self, host: &str) -> Result<String> {
        let Some(router) = self.host(host)?.router else {
            return Ok(self.addr(host)?.to_owned());
        };
        let line = run_script(router.holder, "ip -4 -brief addr show dev eth0")?;
        let (addr, _) = line
            .split_whitespace()
            .find_map(|word| word.split_once('/'))
            .with_context(|| format!("the router of {host} has no address"))?;
        Ok(addr.to_owned())
    }

    /// Gives the host's NAT router another public address, and forgets its mappings.
    ///
    /// # Errors
    /// Fails if there is no such host, or it is not behind NAT.
    pub fn renumber(&self, host: &str) -> Result<()> {
        let router = self.host(host)?.router.with_context(|| {
            format!("{host} is not behind NAT; make the lab with `deploy/lab up --nat {host}`")
        })?;
        let old = self.public_addr(host)?;
        let (subnet, number) = old.rsplit_once('.').context("not an IPv4 address")?;
        let number = (number.parse::<usize>()? + HOSTS_MAX - 1) % (ADDRESSES * HOSTS_MAX) + 1;
        // The kernel forgets the masqueraded connections of a deleted address. Without a route, the
        // router would report errors to the host, so it drops packets until it has one again.
        let script =
            format!("ip route replace blackhole default metric 9 && ip addr del {old}/24 dev eth0");
        run_script(router.holder, &script)?;
        Self::set_address(
            router.holder,
            &format!("{subnet}.{number}"),
            &self.gateway(),
        )
    }
}
