//! Finds a manager that can reach the leader.

use std::sync::Arc;

use rand::seq::SliceRandom as _;
use swarm_proto::backoff::Backoff;
use swarm_proto::v1::dispatcher_server::SERVICE_NAME as DISPATCHER;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::connector::Connector;
use crate::timing::{
    LEADER_PROBE_RETRY_MAX, LEADER_PROBE_TIMEOUT, PREEMPTION_DELAY, SESSION_RETRY,
};

/// Returns `addr` once that manager can reach the leader, but not before [`PREEMPTION_DELAY`]. Never
/// returns without an address.
pub(super) async fn wait_until_ready(
    connector: Arc<dyn Connector>,
    addr: Option<String>,
) -> String {
    let Some(addr) = addr else {
        return std::future::pending().await;
    };
    tokio::time::sleep(PREEMPTION_DELAY).await;
    find_manager_with_leader(connector, vec![addr]).await
}

/// Polls the managers' health service until one can reach the leader, and returns its address.
pub(super) async fn find_manager_with_leader(
    connector: Arc<dyn Connector>,
    addrs: Vec<String>,
) -> String {
    let mut others: Vec<(String, HealthClient<Channel>)> = addrs
        .into_iter()
        .filter_map(|addr| {
            let channel = connector.channel(&addr).ok()?;
            Some((addr, HealthClient::new(channel)))
        })
        .collect();
    let mut backoff = Backoff::new(SESSION_RETRY, LEADER_PROBE_RETRY_MAX);
    loop {
        others.shuffle(&mut rand::rng());
        for (addr, client) in &mut others {
            let asked = client.check(HealthCheckRequest {
                service: DISPATCHER.into(),
            });
            let answer = tokio::time::timeout(LEADER_PROBE_TIMEOUT, asked).await;
            if let Ok(Ok(answer)) = answer
                && answer.into_inner().status() == ServingStatus::Serving
            {
                return addr.clone();
            }
        }
        let wait = backoff.next_delay();
        tokio::time::sleep(wait.mul_f64(rand::random_range(0.5..1.0))).await;
    }
}
