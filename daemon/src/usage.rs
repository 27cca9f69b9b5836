//! Reports to a manager the resource usage of this node's containers, and the volumes that are
//! reserved for admins or were assigned by one.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_agent::meter::Meter;
use swarm_engine::Containers;
use swarm_proto::defaults::USAGE_INTERVAL;
use swarm_proto::v1::UsageReport;
use swarm_proto::v1::tasks_client::TasksClient;
use tokio::time::Instant;

use crate::node::Node;

/// Sends usage reports until the future is dropped. A failed report is not retried; the next one
/// supersedes it.
pub async fn report(node: Arc<Node>, containers: Containers) {
    let mut meter = Meter::default();
    let mut count_requests = Vec::new();
    // The client for the current session's manager, reused while the session lasts.
    let mut connected = None;
    let mut usage = BTreeMap::new();
    let mut next_reading = Instant::now() + USAGE_INTERVAL;
    loop {
        // When the restricted volumes change, report at once and reuse the last usage measurement.
        let is_due = tokio::select! {
            biased;
            () = tokio::time::sleep_until(next_reading) => true,
            () = containers.restricted_volumes_changed() => false,
        };
        if is_due {
            next_reading = Instant::now() + USAGE_INTERVAL;
        }
        let Some((identity, session)) =
            node.with_membership(|member| (Arc::clone(&member.identity), member.agent.session()))
        else {
            continue;
        };
        let (id, addr) = {
            let session = session.borrow();
            (session.session_id.clone(), session.manager.clone())
        };
        connected = connected
            .filter(|(of, _)| *of == id)
            .or_else(|| Some((id, TasksClient::new(identity.channel(&addr?).ok()?))));
        if is_due {
            usage = meter.read(&containers, &count_requests).await;
            next_reading = Instant::now() + USAGE_INTERVAL;
        }
        let Some((_, client)) = &mut connected else {
            continue;
        };
        match client
            .report_usage(UsageReport {
                usage: usage.clone(),
                restricted_volumes: containers.restricted_volumes(),
                ..UsageReport::default()
            })
            .await
        {
            Ok(response) => count_requests = response.into_inner().count_requests,
            Err(status) => tracing::debug!(%status, "cannot report resource usage"),
        }
    }
}
