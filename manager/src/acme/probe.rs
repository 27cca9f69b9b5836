//! Checks that the nodes answer challenges, because a CA counts each failed validation.

use std::net::IpAddr;

use futures::future::join_all;
use swarm_store::State;

use super::client::Web;
use crate::timing::{CHALLENGE_PROBE_INTERVAL, CHALLENGE_PROBE_TIMEOUT};

/// Waits briefly until every ready node answers the challenge `token`. Returns the hostnames of
/// those that do not; the CA may never ask them.
pub(super) async fn closed_nodes(
    web: &dyn Web,
    state: &State,
    host: &str,
    token: &str,
    thumbprint: &str,
) -> Vec<String> {
    let expected = &Some(format!("{token}.{thumbprint}").into());
    let mut probes = Vec::new();
    for node in state.nodes() {
        let is_ready = node.is_ready();
        let addr = node
            .description
            .as_ref()
            .map(|known| known.data_path_addr.parse::<IpAddr>());
        if let (true, Some(Ok(addr))) = (is_ready, addr) {
            let name = node.hostname().to_owned();
            probes.push(async move {
                let waiting = async {
                    while web.challenge(addr, host, token).await != *expected {
                        tokio::time::sleep(CHALLENGE_PROBE_INTERVAL).await;
                    }
                };
                let answered = tokio::time::timeout(CHALLENGE_PROBE_TIMEOUT, waiting).await;
                answered.is_err().then_some(name)
            });
        }
    }
    join_all(probes).await.into_iter().flatten().collect()
}
