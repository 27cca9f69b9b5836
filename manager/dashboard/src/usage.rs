//! The last hour's resource usage. The nodes keep the samples; a manager only adds them up.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use swarm_node_client::Nodes;
use swarm_proto::v1::get_usage_history_request::Subject;
use swarm_proto::v1::{GetUsageHistoryRequest, UsageSample};
use swarm_store::State;
use tonic::Status;

/// Maximum number of samples accepted from one node: one per second.
const SAMPLES_MAX: usize = 3600;
/// A node whose newest sample is at most this many seconds behind the others' may still deliver
/// the next one.
const LAG_MAX: i64 = 30;

/// Returns the usage of a node, service or task as `{"samples": […], "missing": [hostname]}`. A
/// sample is `[time, billionths of a core, memory, bytes received per second, bytes sent per second]`.
pub async fn history(
    state: &State,
    nodes: &dyn Nodes,
    section: &str,
    id: &str,
) -> Result<Value, Status> {
    let only = |node: &str| state.node(node).cloned().into_iter().collect();
    let (targets, subject) = match (section, state.task(id)) {
        ("nodes", _) if state.node(id).is_some() => (only(id), None),
        ("tasks", Some(task)) => (only(&task.node_id), Some(Subject::TaskId(id.to_owned()))),
        // Any node may have run a task of the service within the hour.
        ("services", _) if state.service(id).is_some() => (
            state.nodes().cloned().collect(),
            Some(Subject::ServiceId(id.to_owned())),
        ),
        _ => return Err(Status::not_found(format!("{section}/{id} not found"))),
    };
    let request = GetUsageHistoryRequest {
        subject,
        since: None,
    };
    let responses = crate::nodes::query(nodes, targets, |mut node| {
        let request = request.clone();
        async move { node.get_usage_history(request).await }
    })
    .await;
    let histories = responses.received.into_iter();
    let histories: Vec<_> = histories.map(|(_, response)| response.samples).collect();
    let samples = sum(&histories).into_iter();
    let samples =
        samples.map(|(at, [cpu, memory, received, sent])| json!([at, cpu, memory, received, sent]));
    Ok(json!({"samples": samples.collect::<Value>(), "missing": responses.missing}))
}

/// Adds up the nodes' samples by time. Leaves out the newest times while a node has yet to report
/// them, because their sum would show as a drop.
fn sum(histories: &[Vec<UsageSample>]) -> BTreeMap<i64, [u64; 4]> {
    let time = |sample: &UsageSample| sample.at.map_or(0, |at| at.seconds);
    let ends = histories
        .iter()
        .filter_map(|samples| samples.last().map(time));
    let newest = ends.clone().max().unwrap_or_default();
    let complete = ends
        .filter(|end| newest.saturating_sub(*end) <= LAG_MAX)
        .min();
    let mut sums = BTreeMap::<i64, [u64; 4]>::new();
    for samples in histories {
        let recent = samples.iter().rev().take(SAMPLES_MAX);
        for sample in recent.filter(|sample| Some(time(sample)) <= complete) {
            let values = [
                sample.nano_cpus,
                sample.memory_bytes,
                sample.received_bytes_per_second,
                sample.sent_bytes_per_second,
            ];
            for (sum, value) in sums.entry(time(sample)).or_default().iter_mut().zip(values) {
                *sum = sum.saturating_add(value);
            }
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(times: &[i64], nano_cpus: u64) -> Vec<UsageSample> {
        let sample = |&seconds: &i64| UsageSample {
            at: Some(prost_types::Timestamp { seconds, nanos: 0 }),
            nano_cpus,
            ..UsageSample::default()
        };
        times.iter().map(sample).collect()
    }

    #[test]
    fn samples_add_up_until_the_last_time_that_all_active_nodes_have() {
        let sums = sum(&[
            samples(&[100, 200, 215], 1),
            samples(&[100, 200], 2),
            samples(&[100], u64::MAX),
            Vec::new(),
        ]);
        let cpu: Vec<_> = sums.iter().map(|(at, sums)| (*at, sums[0])).collect();
        assert_eq!(cpu, [(100, u64::MAX), (200, 3)]);
        assert!(sum(&[]).is_empty());
    }
}
