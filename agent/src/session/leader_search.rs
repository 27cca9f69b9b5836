//! Finds a manager that can reach the leader.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use rand::seq::SliceRandom as _;
use swarm_proto::backoff::Backoff;
use swarm_proto::v1::SessionInfo;
use swarm_proto::v1::dispatcher_server::SERVICE_NAME as DISPATCHER;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::connector::Connector;
use crate::timing::{
    LEADER_PROBE_RETRY_MAX, LEADER_PROBE_STAGGER, LEADER_PROBE_TIMEOUT, PREEMPTION_DELAY,
    SESSION_RETRY,
};

/// A manager that can reach the leader, with the connection on which it has said so.
#[derive(Debug)]
pub(super) struct Found {
    pub addr: String,
    pub channel: Channel,
}

/// Returns the addresses of the managers other than `current`, in random order.
pub(super) fn other_managers(info: Option<&SessionInfo>, current: &str) -> Vec<String> {
    let managers = info.into_iter().flat_map(|info| &info.managers);
    let mut addrs: Vec<String> = managers.map(|manager| manager.addr.clone()).collect();
    addrs.retain(|addr| !addr.is_empty() && addr != current);
    addrs.shuffle(&mut rand::rng());
    addrs
}

/// Returns `addr` once that manager can reach the leader, but not before [`PREEMPTION_DELAY`]. Never
/// returns without an address.
pub(super) async fn wait_until_ready(
    connector: Arc<dyn Connector>,
    addr: Option<String>,
) -> String {
    find_manager_with_leader(connector, addr.into_iter().collect(), PREEMPTION_DELAY)
        .await
        .addr
}

/// Returns the first of the managers that can reach the leader. The probes start after `delay`, in
/// order, and overlap, so that an unreachable manager does not hold up the others.
pub(super) async fn find_manager_with_leader(
    connector: Arc<dyn Connector>,
    addrs: Vec<String>,
    mut delay: Duration,
) -> Found {
    let mut probes = FuturesUnordered::new();
    for addr in addrs {
        probes.push(probe(connector.clone(), addr, delay));
        delay += LEADER_PROBE_STAGGER;
    }
    while let Some(result) = probes.next().await {
        if let Some(found) = result {
            return found;
        }
    }
    std::future::pending().await
}

/// Polls a manager's health service until it can reach the leader. Returns `None` if the address is
/// invalid.
async fn probe(connector: Arc<dyn Connector>, addr: String, delay: Duration) -> Option<Found> {
    tokio::time::sleep(delay).await;
    let channel = connector.channel(&addr).ok()?;
    let mut client = HealthClient::new(channel.clone());
    let mut backoff = Backoff::new(SESSION_RETRY, LEADER_PROBE_RETRY_MAX);
    loop {
        let asked = client.check(HealthCheckRequest {
            service: DISPATCHER.into(),
        });
        let answer = tokio::time::timeout(LEADER_PROBE_TIMEOUT, asked).await;
        if let Ok(Ok(answer)) = answer
            && answer.into_inner().status() == ServingStatus::Serving
        {
            return Some(Found { addr, channel });
        }
        let wait = backoff.next_delay();
        tokio::time::sleep(wait.mul_f64(rand::random_range(0.5..1.0))).await;
    }
}
