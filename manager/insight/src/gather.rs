//! Gathers the input of the health model from the leader and the nodes, in bounded time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all, join3};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use swarm_manager::clock::Clock;
use swarm_manager::control::stale_read_after;
use swarm_manager::orchestrator::view::is_lost;
use swarm_store::{Consensus, Member, State};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tonic::Status;

use crate::report::{Facts, HostFacts, Hosts, logs_needed};
use crate::view::View;
use crate::{ClusterAccess, display};

/// How long to wait for the leader before also querying the nodes and the other managers.
const HEAD_START: Duration = Duration::from_millis(250);
/// Timeout for querying one node.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes queried concurrently.
pub(crate) const CONCURRENCY_MAX: usize = 64;
/// Number of log lines fetched for a failed task.
const LINES: usize = 5;

/// The input of the health model.
pub struct Observation {
    /// The current state, or the local replica if `facts.outdated` is set.
    pub state: Arc<State>,
    /// What the managers and nodes have reported.
    pub facts: Facts,
}

/// Reads the state and queries the nodes. Without a quorum, returns the local replica after
/// [`stale_read_after`], with whatever the nodes have reported by then.
///
/// # Errors
/// Fails if this node is not a running manager.
pub async fn observe(access: &dyn ClusterAccess, clock: &Clock) -> Result<Observation, Status> {
    let consensus = access.context().await?.consensus;
    let patience = stale_read_after(&*consensus);
    let deadline = Instant::now() + patience;
    let fresh = ask_leader(&*consensus, deadline).shared();
    let early = timeout(HEAD_START, fresh.clone()).await.ok().flatten();
    let known = early
        .as_ref()
        .map_or_else(|| consensus.store().state(), |(state, _)| Arc::clone(state));
    let give_up = async {
        match fresh.clone().await {
            Some(_) => std::future::pending().await,
            None => sleep_until(deadline).await,
        }
    };
    let hosts = host_results(access, &known, clock).take_until(give_up);
    let probed = async {
        match early {
            Some(_) => Vec::new(),
            None => probe_managers(access, consensus.members(), deadline).await,
        }
    };
    let (answer, mut hosts, probed) = join3(fresh.clone(), hosts.collect::<Hosts>(), probed).await;
    let (state, members, outdated) = match answer {
        Some((state, members)) => (state, members, String::new()),
        None => {
            for node in known.nodes().filter(|node| !is_lost(node)) {
                let missing = || Err(no_response(patience));
                hosts.entry(node.id.clone()).or_insert_with(missing);
            }
            let outdated = without_leader(&known, &probed);
            (Arc::clone(&known), probed, outdated)
        }
    };
    let leader = consensus.leadership().borrow().leader.clone();
    let facts = Facts {
        members,
        leader: leader.map(|leader| leader.node_id),
        hosts,
        outdated,
    };
    Ok(Observation { state, facts })
}

/// Returns the current state and the leader's view of the members, or `None` at `deadline`.
async fn ask_leader(
    consensus: &dyn Consensus,
    deadline: Instant,
) -> Option<(Arc<State>, Vec<Member>)> {
    let both = join(consensus.read(), consensus.members_from_leader());
    let (state, members) = timeout_at(deadline, both).await.ok()?;
    state.ok().zip(members.ok())
}

/// Sets each member's reachability by connecting to it.
async fn probe_managers(
    access: &dyn ClusterAccess,
    members: Vec<Member>,
    deadline: Instant,
) -> Vec<Member> {
    let probes = members.into_iter().map(|member| async move {
        let reachable = timeout_at(deadline, access.is_reachable(&member.addr)).await == Ok(true);
        Member {
            reachable,
            ..member
        }
    });
    join_all(probes).await
}

/// Fetches host information ([`Facts::hosts`]) from every node that is not down, with the last log
/// lines of failing services.
fn host_results<'a>(
    access: &'a dyn ClusterAccess,
    state: &State,
    clock: &'a Clock,
) -> impl Stream<Item = (String, Result<HostFacts, String>)> + Send + use<'a> {
    let up = state.nodes().filter(|node| !is_lost(node));
    let mut logs: BTreeMap<String, Vec<String>> =
        up.map(|node| (node.id.clone(), Vec::new())).collect();
    for task in logs_needed(&View::new(state, clock())) {
        if let Some(tasks) = logs.get_mut(&task.node_id) {
            tasks.push(task.id.clone());
        }
    }
    let has_routes = state.routes().next().is_some();
    let queries = stream::iter(logs)
        .map(move |(node_id, tasks)| query_host(access, clock, node_id, tasks, has_routes));
    queries.buffer_unordered(CONCURRENCY_MAX)
}

async fn query_host(
    access: &dyn ClusterAccess,
    clock: &Clock,
    node_id: String,
    tasks: Vec<String>,
    has_routes: bool,
) -> (String, Result<HostFacts, String>) {
    let info = async {
        let sent = clock();
        let limit = access.node_timeout(NODE_TIMEOUT);
        let info = timeout(limit, access.info(&node_id)).await;
        let info = info.unwrap_or_else(|_| Err(no_response(limit)));
        info.map(|info| HostFacts::of(info, sent, clock()))
    };
    let mut logs = Vec::new();
    for task in &tasks {
        logs.push(last_lines(access, &node_id, task));
    }
    let routes = async {
        if !has_routes {
            return None;
        }
        let limit = access.node_timeout(NODE_TIMEOUT);
        timeout(limit, access.route_traffic(&node_id))
            .await
            .ok()?
            .ok()
    };
    let (host, logs, routes) = join3(info, join_all(logs), routes).await;
    let logs = tasks.into_iter().zip(logs).collect();
    (
        node_id,
        host.map(|host| HostFacts {
            logs,
            routes,
            ..host
        }),
    )
}

/// Fetches the end of a task's log. Returns no lines if the log is unavailable.
pub(crate) async fn last_lines(
    access: &dyn ClusterAccess,
    node_id: &str,
    task_id: &str,
) -> Vec<String> {
    let fetched = timeout(
        access.node_timeout(NODE_TIMEOUT),
        access.last_lines(node_id, task_id, LINES as u64),
    )
    .await;
    let lines = fetched.ok().and_then(Result::ok).unwrap_or_default();
    let last = lines.iter().skip(lines.len().saturating_sub(LINES));
    last.map(|line| display::output_line(line)).collect()
}

/// Returns the error for a node that has not responded in time.
pub(crate) fn no_response(limit: Duration) -> String {
    format!("no response within {}", display::format_duration(limit))
}

/// Explains a missing leader: quorum is lost, this manager is cut off, or an election is in progress.
fn without_leader(state: &State, members: &[Member]) -> String {
    let voters: Vec<&Member> = members.iter().filter(|member| member.voter).collect();
    let names = |reachable: bool| -> Vec<String> {
        let which = voters.iter().filter(|member| member.reachable == reachable);
        which
            .map(|member| state.hostname_of(&member.node_id).to_owned())
            .collect()
    };
    let (here, unreachable, needed) = (names(true), names(false), voters.len() / 2 + 1);
    if here.len() < needed {
        format!(
            "the managers have lost their quorum: {} of {} reachable, {needed} needed; unreachable: {}",
            here.len(),
            voters.len(),
            display::short_list(&unreachable, 5)
        )
    } else if !unreachable.is_empty() {
        // The leader may be among them, and still lead the others.
        format!(
            "this manager has no contact with a leader, and cannot reach {}",
            display::short_list(&unreachable, 5)
        )
    } else {
        "the managers have no leader: an election is in progress".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use swarm_manager::clock::system_clock;
    use swarm_proto::v1::{
        CheckNodeResponse, GetRouteTrafficResponse, InfoResponse, RouteLogsRequest, Trial,
    };
    use swarm_store::Leadership;
    use swarm_store::testing::LocalConsensus;

    use super::*;
    use crate::QueryContext;
    use crate::testing::state_with;

    /// A manager whose requests to other nodes never return.
    struct Isolated(Arc<LocalConsensus>);

    #[async_trait::async_trait]
    impl ClusterAccess for Isolated {
        async fn context(&self) -> Result<QueryContext, Status> {
            Ok(QueryContext {
                consensus: self.0.clone(),
                journal: None,
            })
        }

        async fn info(&self, _: &str) -> Result<InfoResponse, String> {
            std::future::pending().await
        }

        async fn check(&self, _: &str, _: Vec<Trial>) -> Result<CheckNodeResponse, String> {
            std::future::pending().await
        }

        async fn last_lines(&self, _: &str, _: &str, _: u64) -> Result<Vec<String>, String> {
            std::future::pending().await
        }

        async fn route_traffic(&self, _: &str) -> Result<GetRouteTrafficResponse, Status> {
            std::future::pending().await
        }

        async fn route_logs(
            &self,
            _: &str,
            _: RouteLogsRequest,
        ) -> Result<crate::RouteLogs, Status> {
            std::future::pending().await
        }

        async fn is_reachable(&self, _: &str) -> bool {
            std::future::pending().await
        }
    }

    #[test]
    fn a_manager_that_may_be_cut_off_from_the_leader_reports_no_election() {
        let members = [("h1", true), ("h2", false), ("h3", true)].map(|(id, reachable)| Member {
            raft_id: 1,
            node_id: id.into(),
            addr: String::new(),
            voter: true,
            reachable,
            round_trip: None,
        });
        assert_eq!(
            without_leader(&state_with([]), &members),
            "this manager has no contact with a leader, and cannot reach h2"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_quorum_all_queries_share_one_deadline() {
        let consensus = LocalConsensus::with_state(state_with([]));
        consensus.set_leadership(Leadership {
            term: 1,
            is_leader: false,
            leader: None,
        });
        let begin = Instant::now();
        let observed = observe(&Isolated(consensus), &system_clock())
            .await
            .unwrap();
        assert!(begin.elapsed() < Duration::from_secs(2));
        assert!(observed.facts.outdated.contains("lost their quorum"));
        assert_eq!(observed.facts.hosts.len(), 2);
    }
}
