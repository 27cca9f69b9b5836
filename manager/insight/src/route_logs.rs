//! Merges the access logs of all nodes for `swarm route logs`.

mod node;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use swarm_proto::routes::wildcard_of;
use swarm_proto::time::since_epoch;
use swarm_proto::traffic::LOG_TAIL_MAX;
use swarm_proto::v1::{Rights, RouteLogLine, RouteLogsRequest, RouteLogsResponse, VisibleServices};
use swarm_store::State;
use tonic::Status;

use self::node::{NodeLog, Query};
use crate::{ClusterAccess, RouteLogs};

/// Maximum number of nodes whose past lines are received at once.
const CONCURRENCY_MAX: usize = 16;
/// Maximum number of lines in a message.
const BATCH: usize = 128;
/// Maximum number of statuses in a request.
const STATUSES_MAX: usize = 64;

/// Checks a user's request, and restricts it to their services.
fn restricted(
    state: &State,
    rights: &Rights,
    mut request: RouteLogsRequest,
) -> Result<RouteLogsRequest, Status> {
    if request.statuses.len() > STATUSES_MAX {
        let text = format!("too many statuses: select at most {STATUSES_MAX}");
        return Err(Status::invalid_argument(text));
    }
    let host = request.host.trim_end_matches('.').to_ascii_lowercase();
    let names = [Some(host.clone()), wildcard_of(&host)];
    let is_known = state.routes().any(|(service, route)| {
        rights.cover(service.labels()) && names.iter().flatten().any(|it| *it == route.host)
    });
    if !host.is_empty() && !is_known {
        let text = format!("no route has the host name {host:?}: see `swarm route ls`");
        return Err(Status::not_found(text));
    }
    request.host = host;
    request.tail = Some(request.tail.unwrap_or(LOG_TAIL_MAX).min(LOG_TAIL_MAX));
    request.scope = rights.are_limited().then(|| {
        let own = state.services().filter(|it| rights.cover(it.labels()));
        let created = own.filter_map(|it| Some((it.name().to_owned(), it.meta?.created_at?)));
        VisibleServices {
            created: created.collect(),
        }
    });
    Ok(request)
}

/// Returns the past lines of all nodes by time, followed by the new ones if the request follows.
pub(crate) async fn open(
    access: Arc<dyn ClusterAccess>,
    state: &State,
    now: Duration,
    rights: &Rights,
    request: RouteLogsRequest,
) -> Result<RouteLogs, Status> {
    let request = restricted(state, rights, request)?;
    let (tail, follows) = (request.tail.unwrap_or_default() as usize, request.follow);
    let (mut lines, mut missing, mut followed) = (Vec::new(), Vec::new(), Vec::new());
    let store = Arc::clone(access.context().await?.consensus.store());
    let query = Arc::new(Query {
        access,
        store,
        request,
        began: now,
    });
    let nodes = Vec::from_iter(state.nodes().map(|it| it.id.clone()));
    let reads = Vec::from_iter(nodes.iter().map(|id| NodeLog::new(&query, id).past()));
    let mut results = stream::iter(reads).buffer_unordered(CONCURRENCY_MAX);
    while let Some((log, past)) = results.next().await {
        match past {
            Ok(more) => merge(&mut lines, more, tail),
            Err(why) => missing.push(why),
        }
        followed.extend(follows.then(|| log.follow()));
    }
    followed.extend(follows.then(|| later_nodes(query, nodes.into_iter().collect())));
    let batches = lines.chunks(BATCH).map(|lines| RouteLogsResponse {
        lines: lines.to_vec(),
        ..RouteLogsResponse::default()
    });
    let mut messages: Vec<_> = batches.map(Ok).collect();
    messages.push(Ok(RouteLogsResponse {
        lines: Vec::new(),
        caught_up: true,
        missing,
    }));
    Ok(stream::iter(messages)
        .chain(stream::select_all(followed))
        .boxed())
}

/// Follows each node that joins and is not `known`.
fn later_nodes(query: Arc<Query>, known: BTreeSet<String>) -> RouteLogs {
    let logs = stream::unfold((query, known), |(query, mut known)| async move {
        let mut state = query.store.state();
        loop {
            if let Some(node) = state.nodes().find(|it| !known.contains(&it.id)) {
                known.insert(node.id.clone());
                return Some((NodeLog::new(&query, &node.id).follow(), (query, known)));
            }
            state = query.store.wait_for(state.index() + 1).await;
        }
    });
    logs.flatten_unordered(None).boxed()
}

/// Adds `more` to `lines`, and keeps the newest `tail`.
fn merge(lines: &mut Vec<RouteLogLine>, more: Vec<RouteLogLine>, tail: usize) {
    lines.extend(more);
    lines.sort_by_key(|line| line.time.as_ref().map(since_epoch));
    lines.drain(..lines.len().saturating_sub(tail));
}

#[cfg(test)]
mod tests {
    use swarm_proto::time::timestamp;

    use super::*;
    use crate::testing::state_with;

    #[test]
    fn the_tail_is_that_of_all_nodes_together() {
        let at = |seconds| RouteLogLine {
            time: Some(timestamp(Duration::from_secs(seconds))),
            ..RouteLogLine::default()
        };
        let mut lines = Vec::new();
        merge(&mut lines, vec![at(1), at(4), at(5)], 3);
        merge(&mut lines, vec![at(2), at(3), at(6)], 3);
        assert_eq!(lines, [at(4), at(5), at(6)]);
    }

    #[test]
    fn a_limited_user_cannot_choose_the_scope() {
        let state = state_with([]);
        let rights = Rights {
            labels: [("team".to_owned(), "shop".to_owned())].into(),
            ..Rights::default()
        };
        let created = [("db".to_owned(), Default::default())].into();
        for scope in [None, Some(VisibleServices { created })] {
            let request = RouteLogsRequest {
                scope,
                ..RouteLogsRequest::default()
            };
            let scope = restricted(&state, &rights, request).unwrap().scope;
            assert_eq!(scope, Some(VisibleServices::default()));
        }
    }
}
