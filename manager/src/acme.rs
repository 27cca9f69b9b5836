//! The leader's loop that orders and renews the certificates of routes (RFC 8555, with HTTP-01).
//!
//! [`certificates`] decides when. An order stores its progress in the cluster state,
//! so the next leader finishes it instead of ordering a second certificate.

mod account;
mod client;
mod explain;
mod fault;
mod order;
mod probe;
mod records;
mod renewal_info;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::Instant;

use self::account::Accounts;
pub use self::client::{Internet, Web};
use self::records::Records;
use self::renewal_info::Inquiries;
use crate::assets::AssetChanges;
use crate::certificates::{self, reconciler};
use crate::leader::{LeaderLoop, LoopContext, sleep_until};
use crate::timing::RENEWAL_CHECK_INTERVAL;

/// Maximum number of concurrent orders.
const ORDERS_MAX: usize = 4;
/// Maximum number of concurrent requests for renewal information.
const INQUIRIES_MAX: usize = 2;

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
    if context.consensus.store().state().is_rehearsal() {
        return std::future::pending().await;
    }
    let accounts = &Accounts::new(Records(context.clone()), web);
    let (mut running, mut ordering) = (FuturesUnordered::new(), BTreeSet::new());
    let (mut asking, mut inquiries) = (FuturesUnordered::new(), Inquiries::default());
    loop {
        changed.mark_unchanged();
        let (state, now) = (context.consensus.store().state(), context.now());
        let (writes, mut later) = reconciler::plan(&state, now);
        let orders = certificates::schedule(&state);
        for (host, due) in inquiries.schedule(&state, &orders, now) {
            if due > now {
                later.push(due);
            } else if asking.len() < INQUIRIES_MAX {
                inquiries.begin(host);
                let host = host.to_owned();
                asking.push(async move { (renewal_info::ask(accounts, &host).await, host) });
            }
        }
        for (host, due) in orders.into_iter().chain(certificates::revocations(&state)) {
            if due > now {
                later.push(due);
            } else if ordering.len() < ORDERS_MAX && ordering.insert(host.to_owned()) {
                let host = host.to_owned();
                running.push(async move { (order::attempt(accounts, &host).await, host) });
            }
        }
        drop(state);
        let writes = writes.into_iter().map(|write| vec![write]).collect();
        let mut failed = context.propose_groups(writes).await.failed;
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
            Some((answer, host)) = asking.next() => inquiries.end(host, answer, context.now()),
        }
        // A rejection only means that the record or the cluster has changed meanwhile.
        if let Some(error) = failed.filter(|error| !records::is_conflict(error))
            && !context.settle(&error).await
        {
            return;
        }
    }
}
