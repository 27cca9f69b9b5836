//! Measures this node's resource usage, and keeps its history. Reports the usage to a manager,
//! along with the volumes that are reserved for admins or were assigned by one.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_agent::meter::Meter;
use swarm_engine::Containers;
use swarm_proto::defaults::USAGE_INTERVAL;
use swarm_proto::v1::tasks_client::TasksClient;
use swarm_proto::v1::{ServiceUsage, UsageReport};
use tokio::sync::watch;

use crate::node::Node;

/// The latest usage by service ID.
type Usage = BTreeMap<String, ServiceUsage>;

/// Measures and reports until the future is dropped. The two run side by side, so that an
/// unresponsive manager leaves no gap in the history.
pub async fn run(node: Arc<Node>, containers: Containers) {
    let (measured, usage) = watch::channel(Usage::new());
    let (requested, count_requests) = watch::channel(Vec::new());
    tokio::join!(
        measure(&node, &containers, count_requests, measured),
        report(&node, &containers, usage, requested),
    );
}

/// Takes a reading at every interval while the node is in a swarm. `count_requests` has the
/// services whose requests the managers want counted.
async fn measure(
    node: &Node,
    containers: &Containers,
    count_requests: watch::Receiver<Vec<String>>,
    usage: watch::Sender<Usage>,
) {
    let mut meter = Meter::default();
    loop {
        tokio::time::sleep(USAGE_INTERVAL).await;
        if node.with_membership(|_| ()).is_none() {
            continue;
        }
        let services = count_requests.borrow().clone();
        let measured = meter.read(containers, &services).await;
        node.record_usage(&measured);
        usage.send_replace(measured.services);
    }
}

/// Sends a report after each reading, and at once when the restricted volumes change. A failed
/// report is not retried; the next one supersedes it.
async fn report(
    node: &Node,
    containers: &Containers,
    mut usage: watch::Receiver<Usage>,
    count_requests: watch::Sender<Vec<String>>,
) {
    // The client for the current session's manager, reused while the session lasts.
    let mut connected = None;
    loop {
        tokio::select! {
            biased;
            Ok(()) = usage.changed() => {}
            () = containers.restricted_volumes_changed() => {}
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
        let Some((_, client)) = &mut connected else {
            continue;
        };
        let report = UsageReport {
            usage: usage.borrow().clone(),
            restricted_volumes: containers.restricted_volumes(),
            ..UsageReport::default()
        };
        match client.report_usage(report).await {
            Ok(response) => {
                count_requests.send_replace(response.into_inner().count_requests);
            }
            Err(status) => tracing::debug!(%status, "cannot report resource usage"),
        }
    }
}
