//! Allocates and releases individual addresses within the subnets of a network.

use std::net::IpAddr;

use swarm_proto::NetworkId;
use swarm_proto::network::without_prefix;

use super::{Exhausted, Ipam, Pool, Slot, address, number};
use crate::allocator::ranges::FreeRanges;

impl Ipam {
    /// Allocates an address from the first subnet with a free one, and returns it in CIDR form.
    /// If tasks or services are already queued for an address on this network, only they may
    /// allocate; `has_waited` is true for them.
    pub(crate) fn take_address(
        &mut self,
        network: &str,
        ipv6: bool,
        has_waited: bool,
    ) -> Result<String, Exhausted> {
        let queue = !has_waited && self.waiting.contains_key(network);
        let pools = self.pools.get_mut(network).filter(|_| !queue);
        for pool in pools.into_iter().flatten() {
            if pool.subnet.addr().is_ipv6() == ipv6
                && let Some(taken) = pool.free.take_from(pool.next)
            {
                pool.next = taken.saturating_add(1);
                let taken = address(pool.subnet, taken);
                return Ok(format!("{taken}/{}", pool.subnet.prefix_len()));
            }
        }
        Err(Exhausted(NetworkId::from(network)))
    }

    /// Allocates the given address and returns it with its prefix length. Fails if it is not free.
    pub(crate) fn take_exactly(
        &mut self,
        network: &str,
        address: &str,
    ) -> Result<String, Exhausted> {
        let mut taken = None;
        self.with_pool(network, address, |pool, number| {
            let free = pool.free.take(number);
            taken = free.then(|| format!("{address}/{}", pool.subnet.prefix_len()));
            free
        });
        taken.ok_or_else(|| Exhausted(NetworkId::from(network)))
    }

    /// Returns whether an address is free, or `None` if it is outside the network's subnets.
    pub(crate) fn is_free(&self, network: &str, address: &str) -> Option<bool> {
        let address: IpAddr = address.parse().ok()?;
        let mut pools = self.pools.get(network).into_iter().flatten();
        let pool = pools.find(|pool| pool.subnet.contains(&address))?;
        Some(pool.free.clone().take(number(address)))
    }

    /// Marks an address from a snapshot as allocated. Returns false if it is not free.
    pub(crate) fn restore_address(&mut self, network: &str, address: &str) -> bool {
        self.with_pool(network, address, |pool, number| pool.free.take(number))
    }

    /// Increments the reference count of a replica slot's static address, and returns the address
    /// in CIDR form. Returns `None` if the address has another owner or is outside the network.
    pub(crate) fn hold(
        &mut self,
        network: &str,
        address: &str,
        (service, slot): Slot<&str>,
    ) -> Option<String> {
        let address: IpAddr = without_prefix(address).parse().ok()?;
        let mut pools = self.pools.get_mut(network)?.iter_mut();
        let pool = pools.find(|pool| pool.subnet.contains(&address))?;
        let (key, slot) = ((network.into(), address), (service.into(), slot));
        let number = number(address);
        let holders = match self.fixed.get(&key) {
            Some((owner, holders)) => (*owner == slot).then_some(*holders)?,
            None if pool.range.contains(&number) => pool.free.take(number).then_some(0)?,
            None => (!pool.reserved.contains(&number)).then_some(0)?,
        };
        self.fixed.insert(key, (slot, holders + 1));
        Some(format!("{address}/{}", pool.subnet.prefix_len()))
    }

    /// Releases an address. A static address becomes free only when its last reference is released.
    pub(crate) fn release_address(&mut self, network: &str, address: &str) {
        let Ok(parsed) = without_prefix(address).parse() else {
            return;
        };
        let key = (network.into(), parsed);
        if let Some((_, holders @ 2..)) = self.fixed.get_mut(&key) {
            *holders -= 1;
            return;
        }
        self.fixed.remove(&key);
        self.with_pool(network, address, |pool, number| {
            pool.range.contains(&number) && pool.free.release(number)
        });
    }

    fn with_pool(
        &mut self,
        network: &str,
        address: &str,
        work: impl FnOnce(&mut Pool, u128) -> bool,
    ) -> bool {
        let Ok(address) = without_prefix(address).parse::<IpAddr>() else {
            return false;
        };
        let mut pools = self.pools.get_mut(network).into_iter().flatten();
        let pool = pools.find(|pool| pool.subnet.contains(&address));
        pool.is_some_and(|pool| work(pool, number(address)))
    }

    /// Marks all addresses as free. Only for bug injection.
    pub(crate) fn release_all_addresses(&mut self) {
        let ids: Vec<NetworkId> = self.pools.keys().cloned().collect();
        for id in ids {
            for pool in self.pools.get_mut(&id).into_iter().flatten() {
                // Exclude the network address, the gateway and the broadcast address.
                let first = number(pool.subnet.network()) + 2;
                pool.free = FreeRanges::new(first, number(pool.subnet.broadcast()) - 1);
                pool.next = first;
            }
        }
    }

    /// Returns the allocation cursors: for each subnet, the address where the next search starts.
    pub(crate) fn cursors(&self) -> impl Iterator<Item = (&NetworkId, Vec<String>)> {
        let next = |pool: &Pool| address(pool.subnet, pool.next).to_string();
        let pools = self.pools.iter();
        pools.map(move |(id, pools)| (id, pools.iter().map(next).collect()))
    }

    /// Restores a network's allocation cursors from a snapshot.
    pub(crate) fn restore_cursors(&mut self, network: &str, cursors: &[String]) {
        let pools = self.pools.get_mut(network).into_iter().flatten();
        for (pool, next) in pools.zip(cursors) {
            if let Ok(next) = next.parse() {
                pool.next = number(next);
            }
        }
    }
}
