//! What this node measures about itself and its tasks: resource usage and connections.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use swarm_agent::meter::{Measurement, report};
use swarm_engine::Containers;
use swarm_manager::clock::system_clock;
use swarm_proto::defaults::USAGE_INTERVAL;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    GetRouteTrafficResponse, GetUsageHistoryRequest, ListCallsResponse, TaskCalls, UsageSample,
};
use swarm_runtime::ContainerState;
use swarm_sys::owner::Owner;

use super::Node;

impl Node {
    /// Measures, records and reports the resource usage until the future is dropped.
    pub(crate) async fn measure(self: Arc<Self>, containers: Containers) {
        let link = || self.with_membership(|member| member.agent.link());
        let record = |measured: &Measurement| {
            let mut history = self.usage_history.lock();
            history.record(system_clock()(), measured.host, &measured.tasks);
        };
        // The kernel has no event for the growth of the host's own programs.
        let keep_headroom = async {
            loop {
                self.env.runtime.keep_headroom().await;
                tokio::time::sleep(USAGE_INTERVAL).await;
            }
        };
        tokio::join!(report::run(&containers, link, record), keep_headroom);
    }

    /// Returns the requested samples from the last hour.
    pub fn usage_history(&self, request: &GetUsageHistoryRequest) -> Vec<UsageSample> {
        let since = request.since.as_ref().map_or(Duration::ZERO, since_epoch);
        let history = self.usage_history.lock();
        history.samples(request.subject.as_ref(), since, system_clock()())
    }

    /// Returns what the HTTPS proxy has seen of each route.
    pub async fn route_traffic(&self) -> GetRouteTrafficResponse {
        let dataplane = &self.env.dataplane;
        GetRouteTrafficResponse {
            routes: dataplane.https_metrics().await.unwrap_or_default().routes,
            problems: dataplane.route_problems(),
            enabled: dataplane.serves_routes(),
        }
    }

    /// Returns the directory of the HTTPS proxy's access log.
    pub fn access_log_dir(&self) -> PathBuf {
        self.env.data_dir.join(crate::route_logs::DIR)
    }

    /// Lists the outbound connections of each running task, and the denied inbound ones.
    pub async fn calls(&self) -> ListCallsResponse {
        let (tasks, denials) = tokio::join!(self.task_calls(), self.env.dataplane.denials());
        let denials = denials
            .inspect_err(|error| tracing::debug!(%error, "cannot list the denied connections"))
            .unwrap_or_default();
        ListCallsResponse { tasks, denials }
    }

    async fn task_calls(&self) -> Vec<TaskCalls> {
        let containers = self.env.runtime.list().await.unwrap_or_default();
        let running = containers.into_iter().filter_map(|container| {
            match (container.owner, container.state) {
                (Owner::Task(task), ContainerState::Running { pid }) => Some((task, pid)),
                _ => None,
            }
        });
        let running = running.collect();
        let mut reader = Arc::clone(&self.call_reader).lock_owned().await;
        let listed = tokio::task::spawn_blocking(move || reader.list(&running));
        listed.await.unwrap_or_default()
    }
}
