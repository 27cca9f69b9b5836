//! Merges the access logs of all nodes for `swarm route logs`.

use futures::{StreamExt as _, stream};
use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::cause::is_unknown_method;
use swarm_proto::routes::wildcard_of;
use swarm_proto::time::since_epoch;
use swarm_proto::traffic::LOG_TAIL_MAX;
use swarm_proto::v1::{Rights, RouteLogLine, RouteLogsRequest, RouteLogsResponse, VisibleServices};
use swarm_store::State;
use tokio::time::timeout;
use tonic::Status;

use crate::gather::{NODE_TIMEOUT, no_response};
use crate::{ClusterAccess, RouteLogs};

/// Maximum number of nodes whose past lines are received at once.
const CONCURRENCY_MAX: usize = 16;
/// A node may have to read its whole log, and gets this many times the usual timeout.
const PATIENCE: u32 = 15;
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
    access: &dyn ClusterAccess,
    state: &State,
    rights: &Rights,
    request: RouteLogsRequest,
) -> Result<RouteLogs, Status> {
    let request = restricted(state, rights, request)?;
    let tail = request.tail.unwrap_or_default() as usize;
    let (mut lines, mut missing, mut followed) = (Vec::new(), Vec::new(), Vec::new());
    let mut nodes = Vec::new();
    for node in state.nodes() {
        match is_lost(node) {
            true => missing.push(format!("{}: the node is down", node.hostname())),
            false => nodes.push(past(access, &node.id, node.hostname(), &request)),
        }
    }
    let mut results = stream::iter(nodes).buffer_unordered(CONCURRENCY_MAX);
    while let Some(result) = results.next().await {
        match result {
            Ok((more, rest)) => {
                merge(&mut lines, more, tail);
                followed.extend(request.follow.then_some(rest));
            }
            Err(why) => missing.push(why),
        }
    }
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

/// Adds `more` to `lines`, and keeps the newest `tail`.
fn merge(lines: &mut Vec<RouteLogLine>, more: Vec<RouteLogLine>, tail: usize) {
    lines.extend(more);
    lines.sort_by_key(|line| line.time.as_ref().map(since_epoch));
    lines.drain(..lines.len().saturating_sub(tail));
}

/// Returns a node's past lines and the stream of its new ones, or else why they are missing.
async fn past(
    access: &dyn ClusterAccess,
    node_id: &str,
    hostname: &str,
    request: &RouteLogsRequest,
) -> Result<(Vec<RouteLogLine>, RouteLogs), String> {
    let limit = access.node_timeout(NODE_TIMEOUT * PATIENCE);
    let reading = async {
        let opened = access.route_logs(node_id, request.clone()).await;
        let messages = opened.unwrap_or_else(|status| stream::iter([Err(status)]).boxed());
        let mut messages = labelled(messages, hostname.to_owned());
        let mut lines = Vec::new();
        while let Some(Ok(mut message)) = messages.next().await {
            if let Some(why) = message.missing.pop() {
                return Err(why);
            }
            lines.append(&mut message.lines);
            if message.caught_up || lines.len() > LOG_TAIL_MAX as usize {
                break;
            }
        }
        Ok((lines, messages))
    };
    let read = timeout(limit, reading).await;
    read.unwrap_or_else(|_| Err(format!("{hostname}: {}", no_response(limit))))
}

/// Names the node in each line, and turns a failure or the end into a last message that names it.
fn labelled(messages: RouteLogs, hostname: String) -> RouteLogs {
    let messages = stream::unfold(Some((messages, hostname)), |open| async move {
        let (mut messages, hostname) = open?;
        let why = match messages.next().await {
            Some(Ok(mut message)) => {
                message.missing.clear();
                for line in &mut message.lines {
                    line.node.clone_from(&hostname);
                }
                return Some((Ok(message), Some((messages, hostname))));
            }
            Some(Err(status)) if is_unknown_method(&status) => "its swarmd is too old".to_owned(),
            Some(Err(status)) => status.message().to_owned(),
            None => "its swarmd has stopped".to_owned(),
        };
        let last = RouteLogsResponse {
            missing: vec![format!("{hostname}: {why}")],
            ..RouteLogsResponse::default()
        };
        Some((Ok(last), None))
    });
    messages.boxed()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
