//! A response cache for frequently polled routes. For example, each Docker CLI that waits for a
//! service to converge polls five times a second.
//!
//! A state mark identifies a version of the cluster state: the Raft index plus a digest of the
//! leader and the managers' reachability. A cached response is reused until the mark changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use swarm_docker_http::Services;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::{GetStateMarkRequest, StateMark};
use tokio::time::Instant;

use crate::response::{ApiError, ApiResult, full, raw_json};

/// Maximum cache size in bytes. The whole cache is cleared when it would be exceeded.
const BYTES_MAX: usize = 16 << 20;

/// Minimum interval between queries for the state mark (the cluster state's version) when requests
/// are concurrent. Each query costs a round trip to all managers.
const QUERY_INTERVAL: Duration = Duration::from_millis(25);

/// Cached responses, and the query that checks whether they still match the cluster state.
#[derive(Default)]
pub(crate) struct ResponseCache {
    /// Response bodies, keyed by API version, path and query. Each is stored with the version of
    /// the cluster state that was read just before the body was computed.
    entries: Mutex<HashMap<String, (StateMark, Bytes)>>,
    mark_query: Arc<MarkQuery>,
}

/// Lets concurrent callers share one query for the cluster state's version. A caller joins only a
/// query that has not been sent yet, so the result reflects every write that the caller has seen.
#[derive(Default)]
struct MarkQuery {
    next: Mutex<Option<PendingMark>>,
    /// Number of callers that have joined the next query.
    joined: AtomicUsize,
    /// When the previous query was sent; `None` if that query had only one caller.
    last_sent: tokio::sync::Mutex<Option<Instant>>,
}

/// A query for the cluster state's version, shared by several callers. Yields `None` if it fails,
/// for example because this node is not a manager.
type PendingMark = Shared<BoxFuture<'static, Option<StateMark>>>;

impl MarkQuery {
    fn join(
        self: &Arc<Self>,
        fetch: impl Future<Output = Option<StateMark>> + Send + 'static,
    ) -> PendingMark {
        let mark_query = self.clone();
        let mut next = self.next.lock();
        self.joined.fetch_add(1, Ordering::Relaxed);
        next.get_or_insert_with(|| {
            let pending = async move {
                let mut last_sent = mark_query.last_sent.lock().await;
                if let Some(last) = *last_sent {
                    tokio::time::sleep_until(last + QUERY_INTERVAL).await;
                }
                // This query is about to be sent, so callers that arrive from now on need a new
                // one.
                let joined = {
                    let mut next = mark_query.next.lock();
                    next.take();
                    mark_query.joined.swap(0, Ordering::Relaxed)
                };
                // Delay the next query only if this one had several callers: a lone caller never
                // waits.
                *last_sent = (joined > 1).then(Instant::now);
                fetch.await
            };
            pending.boxed().shared()
        })
        .clone()
    }
}

impl ResponseCache {
    /// Returns the response cached under `key` if the cluster state has not changed since it was
    /// cached. Otherwise calls `handler` and caches its response.
    ///
    /// # Errors
    /// Fails if the handler fails.
    pub(crate) async fn respond<F: Future<Output = ApiResult>>(
        &self,
        mut control: ControlClient<Services>,
        key: String,
        handler: impl FnOnce() -> F,
    ) -> ApiResult {
        let pending = self.mark_query.join(async move {
            // Only `/nodes` responses depend on manager reachability, but the cache uses one state
            // version for all routes, so that version always includes reachability.
            let with_members = true;
            let pending = control.get_state_mark(GetStateMarkRequest { with_members });
            pending.await.ok().map(tonic::Response::into_inner)
        });
        // If the state version cannot be read, bypass the cache and return the handler's result.
        let Some(mark) = pending.await else {
            return handler().await;
        };
        if let Some(response) = self.get(&key, &mark) {
            return Ok(raw_json(response));
        }
        let (parts, body) = handler().await?.into_parts();
        let body = body.collect().await;
        let body = body
            .map_err(|error| ApiError::internal(error.to_string()))?
            .to_bytes();
        if parts.status == StatusCode::OK {
            self.put(key, mark, body.clone());
        }
        let body = full(StatusCode::OK, body).into_body();
        Ok(Response::from_parts(parts, body))
    }

    fn get(&self, key: &str, mark: &StateMark) -> Option<Bytes> {
        let entries = self.entries.lock();
        let (of, response) = entries.get(key)?;
        (of == mark).then(|| response.clone())
    }

    fn put(&self, key: String, mark: StateMark, response: Bytes) {
        let mut entries = self.entries.lock();
        // No later request can have an earlier index.
        entries.retain(|_, (of, _)| of.index >= mark.index);
        let size: usize = entries
            .iter()
            .map(|(key, (_, response))| key.len() + response.len())
            .sum();
        if size + key.len() + response.len() > BYTES_MAX {
            entries.clear();
        }
        if key.len() + response.len() <= BYTES_MAX {
            entries.insert(key, (mark, response));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_a_query_and_a_single_caller_does_not_wait() {
        use std::sync::atomic::AtomicU64;
        let (mark_query, times) = (Arc::<MarkQuery>::default(), Arc::new(AtomicU64::new(0)));
        let fetch = || {
            let times = times.clone();
            mark_query.join(async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                let index = times.fetch_add(1, Ordering::Relaxed);
                Some(StateMark { index, members: 0 })
            })
        };
        let began = Instant::now();
        for _ in 0..3 {
            fetch().await;
        }
        assert_eq!(began.elapsed(), Duration::from_millis(3));
        for index in [3, 4] {
            let together = futures::future::join_all((0..50).map(|_| fetch())).await;
            assert!(together.iter().all(|mark| mark.unwrap().index == index));
        }
        assert_eq!(
            began.elapsed(),
            Duration::from_millis(3) + QUERY_INTERVAL + Duration::from_millis(1)
        );
    }

    #[test]
    fn a_response_is_reused_until_the_mark_changes() {
        let (cache, mark) = (
            ResponseCache::default(),
            StateMark {
                index: 1,
                members: 7,
            },
        );
        cache.put("a".to_owned(), mark, Bytes::from_static(b"x"));
        assert_eq!(cache.get("a", &mark), Some(Bytes::from_static(b"x")));
        assert_eq!(cache.get("b", &mark), None);
        assert_eq!(cache.get("a", &StateMark { index: 2, ..mark }), None);
        assert_eq!(cache.get("a", &StateMark { members: 8, ..mark }), None);
        for number in 0..20 {
            cache.put(number.to_string(), mark, Bytes::from(vec![0; 1 << 20]));
        }
        assert!(cache.entries.lock().len() < 17);
    }
}
