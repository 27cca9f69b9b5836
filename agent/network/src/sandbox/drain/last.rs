//! Drains a task that gets new connections until its stop signal, because no other backend exists.
//!
//! Its clients have nowhere else to go, so they get only a moment. Requests through a route get the
//! grace period: the proxies use one connection for each, and hold a request while it is refused.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use swarm_sys::owner::Owner;
use tokio::time::{Instant, timeout_at};

use super::{Drains, Namespace, until_unused};
use crate::Routed;
use crate::host::family::Family;
use crate::host::nft::{Batch, Hook, Nft};
use crate::host::sockets::Connections;
use crate::timing::{LAST_DRAIN_TIMEOUT, LAST_REQUESTS};

const TABLE: &str = "swarm-closed";
const CHAIN: &str = "closed";

impl Drains {
    /// See [`Dataplane::drain_last_backend`](crate::Dataplane::drain_last_backend).
    pub async fn drain_last(
        &self,
        owner: &Owner,
        netns: &Path,
        grace: Duration,
        routed: &Routed,
        on_wait: &(dyn Fn(usize) + Sync),
    ) -> io::Result<()> {
        let (netns, end) = (Namespace::open(netns)?, Instant::now() + grace);
        let connections = netns.run(Connections::list).await?;
        let ports = connections.listening_ports();
        self.0.lock().insert(owner.clone(), ports.clone());
        let is_proxy = |peer: SocketAddr| routed.proxies.contains(&peer.ip());
        let is_busy = |all: Connections| !all.in_use(&ports, Duration::ZERO).is_empty();
        netns.wait(LAST_DRAIN_TIMEOUT.min(grace), is_busy).await?;
        if routed.ports.is_empty() {
            return Ok(());
        }
        let (last_call, mut connections) = (end - LAST_REQUESTS.min(grace / 2), connections);
        loop {
            // New requests are served while the earlier ones take their time.
            let mut earlier = BTreeSet::new();
            connections.with_peers(|peer| is_proxy(peer) && earlier.insert(peer));
            let is_earlier = |peer| earlier.contains(&peer);
            let finished = until_unused(&netns, &routed.ports, &is_earlier, on_wait);
            timeout_at(last_call, finished).await.unwrap_or(Ok(()))?;
            refuse(&netns, routed).await?;
            let finished = until_unused(&netns, &routed.ports, &is_proxy, on_wait);
            match timeout_at(end.min(Instant::now() + LAST_REQUESTS), finished).await {
                Ok(finished) => return finished,
                Err(_) if Instant::now() >= end => return Ok(()),
                Err(_) => refuse(&netns, &Routed::default()).await?,
            }
            connections = netns.run(Connections::list).await?;
        }
    }
}

/// Refuses the new connections of these proxies, and of no others.
async fn refuse(netns: &Namespace, routed: &Routed) -> io::Result<()> {
    let mut batch = Batch::of(Family::V4, TABLE);
    batch.replace_table();
    let input = Hook {
        kind: "filter",
        hook: libc::NF_INET_LOCAL_IN as u32,
        priority: 0,
    };
    batch.add_chain(CHAIN, Some(input));
    for &proxy in routed.proxies.iter().filter(|it| it.is_ipv4()) {
        for &port in &routed.ports {
            batch.add_rule(CHAIN, |rule| {
                rule.is_syn()
                    .source_in(proxy.into())
                    .destination_port(port)
                    .reset();
            });
        }
    }
    netns.run(move || Nft::open()?.commit(batch)).await
}
