//! Passes what the agent learns in its session to the node's other loops.

use swarm_agent::session::SessionState;
use swarm_identity::{Granted, RootDigest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::local_connector::LocalConnector;

/// Publishes this node's role and the addresses at which to dial the managers, from each session update.
pub(super) async fn publish_session(
    mut session: watch::Receiver<SessionState>,
    role: watch::Sender<Granted>,
    managers: watch::Sender<Vec<String>>,
    connector: LocalConnector,
    cancel: CancellationToken,
) {
    let mut latest = None;
    loop {
        let state = session.borrow_and_update().clone();
        latest = state.manager.clone().or(latest);
        if let Some(info) = state.info {
            if let Some(node) = &info.node {
                // Use the root CAs from the session only while it is connected. Otherwise they may
                // be older than the node's current certificate.
                let trusted = RootDigest::of_pem(&info.root_ca_pem)
                    .ok()
                    .filter(|_| state.manager.is_some());
                let granted = Granted {
                    roots: trusted.map(|root| match info.next_root_digest.as_str() {
                        "" => [root.to_string(), root.to_string()],
                        next => [next.to_owned(), root.to_string()],
                    }),
                    role: node.role(),
                    since: node.role_since,
                };
                role.send_if_modified(|role| std::mem::replace(role, granted.clone()) != granted);
            }
            let advertised = info.managers.iter().map(|peer| connector.route(&peer.addr));
            let latest = latest.as_deref().map(|addr| connector.route(addr));
            let addrs = dial_order(advertised.collect(), latest);
            if !addrs.is_empty() {
                managers.send_if_modified(|known| {
                    let changed = *known != addrs;
                    *known = addrs;
                    changed
                });
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = session.changed() => if changed.is_err() {
                // The agent has left the swarm. Certificate renewal keeps using the last published
                // values until it is cancelled.
                cancel.cancelled().await;
                return;
            }
        }
    }
}

/// Returns the advertised addresses, preceded by that of the `latest` session if it is another one.
/// It may be the only address at which this node reaches a manager.
fn dial_order(advertised: Vec<&str>, latest: Option<&str>) -> Vec<String> {
    let other = latest.filter(|addr| !advertised.contains(addr));
    other
        .into_iter()
        .chain(advertised)
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unadvertised_address_that_works_comes_first() {
        assert_eq!(dial_order(vec!["a:1", "b:1"], Some("b:1")), ["a:1", "b:1"]);
        assert_eq!(dial_order(vec!["a:1"], Some("c:1")), ["c:1", "a:1"]);
    }
}
