//! Load balancing of service virtual IPs (VIPs), inside each client's sandbox.
//!
//! [`plan`] computes the desired backends from the endpoint tables, and [`changes`] the difference;
//! both are pure. [`install`] and [`update`] turn the result into nftables batches. On the output
//! hook, and on the prerouting hook for packets that the container forwards, a verdict map selects
//! the VIP's chain, which DNATs to the backends round-robin. The cost per packet is independent of
//! the number of services and backends. Connections keep their backend, and a service without
//! backends rejects connections at once.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::IpAddr;

use swarm_proto::v1::EndpointEntry;
use swarm_sys::owner::Owner;

use crate::dns::wire::{DNS_ADDR, DNS_PORT};
use crate::failover::nearby::{distance, nearest};
use crate::host::family::{Family, octets};
use crate::host::nft::{Batch, Hook, Nft, TABLE, Value};
use crate::host::reset;
use crate::model::{NetworkView, SandboxAttachment};

const VIPS: &str = "vips";
const SERVED: &str = "served";

/// The backend addresses of each VIP, in round-robin order.
pub type Balance = BTreeMap<IpAddr, Vec<IpAddr>>;

/// A change to one VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BalanceChange {
    /// Sets the VIP's backends; with none, connections are rejected.
    Set(IpAddr, Vec<IpAddr>),
    /// Removes the VIP.
    Remove(IpAddr),
}

/// Computes the backends for one sandbox. Each sandbox gets them in a different order, so that load
/// is spread evenly even if each client sends only one request.
#[must_use]
pub fn plan<'a>(
    owner: &Owner,
    attachments: &[SandboxAttachment],
    views: impl IntoIterator<Item = &'a NetworkView>,
) -> Balance {
    let mut balance = Balance::new();
    for view in views {
        let own = own_row(owner, attachments, view);
        let mut by_service: BTreeMap<&str, Vec<&EndpointEntry>> = BTreeMap::new();
        for endpoint in view.endpoints.values() {
            if endpoint.ready && !endpoint.draining {
                by_service
                    .entry(endpoint.service_id.as_str())
                    .or_default()
                    .push(endpoint);
            }
        }
        for service in view.services.values() {
            let tasks = by_service.get(service.service_id.as_str());
            let ranked = tasks.into_iter().flatten().flat_map(|task| {
                let distance = distance(service, own, task);
                task.addrs().map(move |addr| (distance, addr))
            });
            let preferred: Vec<IpAddr> = nearest(ranked.collect(), |addr: &IpAddr| *addr);
            for vip in service.vips() {
                let mut backends = preferred.clone();
                backends.retain(|addr| Family::of(*addr) == Family::of(vip));
                backends.sort_by_cached_key(|addr| {
                    let mut hasher = DefaultHasher::new();
                    owner.as_str().hash(&mut hasher);
                    hasher.write(&octets(*addr));
                    (hasher.finish(), *addr)
                });
                backends.dedup();
                balance.insert(vip, backends);
            }
        }
    }
    balance
}

/// Returns the sandbox's own endpoint. That of a standalone container is known only by its address.
fn own_row<'a>(
    owner: &Owner,
    attachments: &[SandboxAttachment],
    view: &'a NetworkView,
) -> Option<&'a EndpointEntry> {
    if let Some(row) = view.endpoints.get(owner.as_str()) {
        return Some(row.as_ref());
    }
    let own = attachments
        .iter()
        .find(|it| it.network_id.as_str() == view.network.id)?;
    view.holder(own.addr.split('/').next()?.parse().ok()?)
}

/// Returns the changes that turn `old` into `new`.
#[must_use]
pub fn changes(old: &Balance, new: &Balance) -> Vec<BalanceChange> {
    let removed = old
        .keys()
        .filter(|vip| !new.contains_key(vip))
        .map(|vip| BalanceChange::Remove(*vip));
    let set = new
        .iter()
        .filter(|(vip, backends)| old.get(vip) != Some(backends))
        .map(|(vip, backends)| BalanceChange::Set(*vip, backends.clone()));
    removed.chain(set).collect()
}

/// Returns the (VIP, backend) pairs that are in `old` but not in `new`.
#[must_use]
pub fn withdrawn(old: &Balance, new: &Balance) -> BTreeSet<(IpAddr, IpAddr)> {
    let pairs = |balance: &Balance| -> BTreeSet<_> {
        balance
            .iter()
            .flat_map(|(vip, backends)| backends.iter().map(|backend| (*vip, *backend)))
            .collect()
    };
    let kept = pairs(new);
    pairs(old).difference(&kept).copied().collect()
}

fn chain_of(vip: IpAddr) -> String {
    let digits = octets(vip).into_iter().map(|byte| format!("{byte:02x}"));
    format!("svc-{}", digits.collect::<String>())
}

fn fill_chain(batch: &mut Batch, chain: &str, backends: &[IpAddr]) {
    let values: Vec<Vec<u8>> = backends.iter().map(|addr| octets(*addr)).collect();
    let (map, id) = batch.add_numbered_map(batch.family.address(), &values);
    batch.add_rule(chain, |rule| {
        rule.round_robin(backends.len() as u32)
            .look_up((&map, Some(id)))
            .dnat(false);
    });
}

/// Returns a batch that replaces a sandbox's load balancing and DNS rules for one address family.
#[must_use]
pub fn install(family: Family, balance: &Balance) -> Batch {
    let mut batch = Batch::new(family);
    batch.replace_table();
    batch.add_verdict_map(VIPS, family.address());
    batch.add_set(SERVED, family.address(), None);
    let (mut vips, mut served) = (Vec::new(), Vec::new());
    let own = balance.iter();
    for (vip, backends) in own.filter(|(vip, _)| Family::of(**vip) == family) {
        served.push((octets(*vip), Value::None));
        if !backends.is_empty() {
            let chain = chain_of(*vip);
            batch.add_chain(&chain, None);
            fill_chain(&mut batch, &chain, backends);
            vips.push((octets(*vip), Value::Jump(chain)));
        }
    }
    batch.add_elements(VIPS, &vips);
    batch.add_elements(SERVED, &served);
    // Run just after the container's iptables rules; equal priorities have no stable order.
    let output = Hook::nat(libc::NF_INET_LOCAL_OUT, libc::NF_IP_PRI_NAT_DST + 1);
    batch.add_chain("balance", Some(output));
    let prerouting = Hook::nat(libc::NF_INET_PRE_ROUTING, Hook::AFTER_CONTAINER_NAT);
    batch.add_chain("balance-forwarded", Some(prerouting));
    if Family::of(DNS_ADDR) == family {
        for protocol in [libc::IPPROTO_UDP, libc::IPPROTO_TCP] {
            batch.add_rule("balance", |rule| {
                rule.destination(DNS_ADDR)
                    .protocol(protocol as u8)
                    .destination_port(53)
                    .load_target(DNS_ADDR, Some(DNS_PORT))
                    .dnat(true);
            });
        }
    }
    for chain in ["balance", "balance-forwarded"] {
        batch.add_rule(chain, |rule| {
            rule.load_destination().jump_by(VIPS);
        });
    }
    // A packet that is still addressed to a VIP after DNAT has no backend.
    for (chain, hook) in [
        ("refuse", libc::NF_INET_LOCAL_OUT),
        ("forward", libc::NF_INET_FORWARD),
    ] {
        batch.add_chain(chain, Some(Hook::filter(hook, 0)));
        // An external client of a published port may have the same address as a VIP.
        batch.add_rule(chain, |rule| {
            rule.load_destination()
                .is_in(SERVED)
                .is_original_direction(false)
                .accept();
        });
        batch.add_rule(chain, |rule| {
            rule.load_destination()
                .is_in(SERVED)
                .protocol(libc::IPPROTO_TCP as u8)
                .reset();
        });
        batch.add_rule(chain, |rule| {
            rule.load_destination().is_in(SERVED).reject();
        });
    }
    // The container may have a firewall of its own.
    reset::exempt_prompts(&mut batch);
    // The container's own sockets take their MSS from the route. Do the same for forwarded ones.
    batch.add_rule("forward", |rule| {
        rule.is_syn().clamp_mss_to_route();
    });
    batch
}

/// Whether the kernel still has the rules from [`install`] and [`update`], judging by their count.
pub fn is_intact(nft: &Nft, family: Family, balance: &Balance) -> io::Result<bool> {
    let served = balance
        .iter()
        .filter(|(vip, backends)| Family::of(**vip) == family && !backends.is_empty())
        .count();
    let fixed = if family == Family::of(DNS_ADDR) {
        12
    } else {
        10
    };
    Ok(nft.elements(family, VIPS)?.len() == served
        && nft.rules(family.number(), TABLE)?.len() == served + fixed)
}

/// Returns a batch with only the changes from `old`, which must be the installed state, to `new`.
#[must_use]
pub fn update(family: Family, old: &Balance, new: &Balance) -> Batch {
    let mut batch = Batch::new(family);
    for change in changes(old, new) {
        let (vip, backends, gone) = match change {
            BalanceChange::Set(vip, backends) => (vip, backends, false),
            BalanceChange::Remove(vip) => (vip, Vec::new(), true),
        };
        if Family::of(vip) != family {
            continue;
        }
        let chain = chain_of(vip);
        let had = old.get(&vip);
        let was_balanced = had.is_some_and(|backends| !backends.is_empty());
        if backends.is_empty() {
            if was_balanced {
                batch.remove_elements(VIPS, &[(octets(vip), Value::None)]);
                batch.flush_chain(&chain);
                batch.remove_chain(&chain);
            }
        } else if was_balanced {
            batch.flush_chain(&chain);
            fill_chain(&mut batch, &chain, &backends);
        } else {
            batch.add_chain(&chain, None);
            fill_chain(&mut batch, &chain, &backends);
            batch.add_elements(VIPS, &[(octets(vip), Value::Jump(chain))]);
        }
        if gone {
            batch.remove_elements(SERVED, &[(octets(vip), Value::None)]);
        } else if had.is_none() {
            batch.add_elements(SERVED, &[(octets(vip), Value::None)]);
        }
    }
    batch
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use proptest::prelude::*;

    use super::*;
    use crate::host::route::Route;

    fn addrs(subnet: u8) -> impl Strategy<Value = IpAddr> {
        (0u8..4, any::<bool>()).prop_map(move |(n, ipv6)| {
            if ipv6 {
                IpAddr::from([0xfd00, subnet.into(), 0, 0, 0, 0, 0, n.into()])
            } else {
                IpAddr::from([10, 0, subnet, n])
            }
        })
    }

    fn balances() -> impl Strategy<Value = Balance> {
        proptest::collection::btree_map(
            addrs(1),
            proptest::collection::btree_set(addrs(2), 0..4)
                .prop_map(|set| set.into_iter().collect()),
            0..5,
        )
    }

    #[test]
    #[ignore = "needs root"]
    #[expect(clippy::disallowed_methods, reason = "a test")]
    fn a_new_flow_that_reuses_a_stale_source_port_keeps_its_conntrack_entry() {
        let test = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("it needs root");
            Route::open().unwrap().set_up(1).unwrap();
            let [vip, old, new] = [1, 2, 3].map(|n| IpAddr::from([127, 0, n, 1]));
            let (nft, other) = (Nft::open().unwrap(), Nft::open().unwrap());
            let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            let call = |backend| {
                let balance = Balance::from([(vip, vec![backend])]);
                other.commit(install(Family::V4, &balance)).unwrap();
                other.delete_connections(|_, _, _| true).unwrap();
                client.send_to(b"?", (vip, 9)).unwrap();
            };
            call(old);
            // The callback runs between the dump of the old entry and its deletion.
            let stale = |_, _, reply_source| {
                call(new);
                reply_source == old
            };
            nft.delete_connections(stale).unwrap();
            let left = RefCell::new(Vec::new());
            let note = |_, _, reply_source| {
                left.borrow_mut().push(reply_source);
                false
            };
            nft.delete_connections(note).unwrap();
            assert_eq!(left.take(), [new]);
        };
        std::thread::spawn(test).join().unwrap();
    }

    proptest! {
        #[test]
        fn changes_lead_from_the_old_balance_to_the_new(old in balances(), new in balances()) {
            let mut now = old.clone();
            for change in changes(&old, &new) {
                match change {
                    BalanceChange::Set(vip, backends) => { now.insert(vip, backends); }
                    BalanceChange::Remove(vip) => { prop_assert!(now.remove(&vip).is_some()); }
                }
            }
            prop_assert_eq!(&now, &new);
            prop_assert!(changes(&new, &new).is_empty());
            prop_assert!(Family::BOTH.iter().all(|family| update(*family, &new, &new).is_empty()));
            for (vip, backend) in withdrawn(&old, &new) {
                prop_assert!(old[&vip].contains(&backend));
                prop_assert!(!new.get(&vip).is_some_and(|backends| backends.contains(&backend)));
            }
        }
    }
}
