//! The leader's loop that orders and renews the certificates of routes (RFC 8555, with HTTP-01).
//!
//! [`certificates`] decides when. An order stores its progress in the cluster state,
//! so the next leader finishes it instead of ordering a second certificate.

mod client;
mod failure;
mod order;
mod probe;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use swarm_proto::actions::remove;
use swarm_proto::v1::ObjectKind;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::client::{Internet, Web};
use self::order::Orders;
use crate::assets::AssetChanges;
use crate::certificates;
use crate::leader::{LeaderLoop, LoopContext, sleep_until};
use crate::timing::RENEWAL_CHECK_INTERVAL;

/// Maximum number of concurrent orders.
const ORDERS_MAX: usize = 4;

pub(crate) fn leader_loop(changes: AssetChanges, web: Arc<dyn Web>) -> LeaderLoop {
    LeaderLoop::new("certificates", move |context: LoopContext| {
        let cancel = context.cancel.clone();
        let running = run(context, changes.subscribe(), web.clone());
        async move {
            cancel
                .run_until_cancelled(running)
                .await
                .unwrap_or_default()
        }
    })
}

async fn run(context: LoopContext, mut changed: watch::Receiver<()>, web: Arc<dyn Web>) {
    let orders = &Orders::new(context.clone(), web);
    let (mut running, mut ordering) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        changed.mark_unchanged();
        let (state, now) = (context.consensus.store().state(), context.now());
        let (mut removals, mut later) = (Vec::new(), Vec::new());
        for (host, due) in certificates::schedule(&state) {
            if due > now {
                later.push(due);
            } else if ordering.len() < ORDERS_MAX && ordering.insert(host.to_owned()) {
                let host = host.to_owned();
                running.push(async move { (orders.attempt(&host).await, host) });
            }
        }
        for (record, due) in certificates::unused(&state) {
            match due > now {
                true => later.push(due),
                false => removals.push(vec![remove(
                    ObjectKind::Certificate,
                    &record.id,
                    record.version(),
                )]),
            }
        }
        drop(state);
        let mut failed = context.propose_groups(removals).await.failed;
        let wait = later
            .into_iter()
            .min()
            .map(|at| (at - now).min(RENEWAL_CHECK_INTERVAL));
        tokio::select! {
            () = std::future::ready(()), if failed.is_some() => {}
            () = sleep_until(wait.map(|wait| Instant::now() + wait)) => {}
            woken = changed.changed() => if woken.is_err() { return },
            Some((result, host)) = running.next() => {
                ordering.remove(&host);
                failed = result.err();
            }
        }
        // A rejection only means that the record or the cluster has changed meanwhile.
        if let Some(error) = failed.filter(|error| !order::is_conflict(error))
            && !context.settle(&error).await
        {
            return;
        }
    }
}
