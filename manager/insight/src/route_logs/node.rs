//! Reads one node's access log, and resumes it after the node was unreachable.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryFutureExt as _, stream};
use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::traffic::LOG_TAIL_MAX;
use swarm_proto::v1::{RouteLogLine, RouteLogsRequest, RouteLogsResponse};
use swarm_store::Store;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::gather::{NODE_TIMEOUT, no_response};
use crate::{ClusterAccess, RouteLogs};

/// A node may have to read its whole log, and gets this many times the usual timeout.
const PATIENCE: u32 = 15;
/// The pause before each attempt to resume a log.
const RESUME_PAUSE: Duration = Duration::from_secs(2);
/// The resolution of the times in a log.
const TICK: Duration = Duration::from_millis(1);

/// What the logs of one request share.
pub(super) struct Query {
    pub access: Arc<dyn ClusterAccess>,
    pub store: Arc<Store>,
    pub request: RouteLogsRequest,
    pub began: Duration,
}

impl Query {
    fn timeout(&self) -> Duration {
        self.access.node_timeout(NODE_TIMEOUT * PATIENCE)
    }

    /// Fails if the manager that has accepted the request has stopped.
    async fn check_manager(&self) -> Result<(), Status> {
        // The first attempt also fails while the node is busy.
        let context = self
            .access
            .context()
            .or_else(|_| self.access.context())
            .await?;
        if Arc::ptr_eq(context.consensus.store(), &self.store) {
            Ok(())
        } else {
            Err(Status::unavailable(
                "the manager has restarted: run the command again",
            ))
        }
    }
}

pub(super) struct NodeLog {
    query: Arc<Query>,
    node_id: String,
    /// `None` while the log is interrupted.
    messages: Option<RouteLogs>,
    /// The time of the last line.
    last: Option<Duration>,
}

impl NodeLog {
    pub fn new(query: &Arc<Query>, node_id: &str) -> Self {
        Self {
            query: Arc::clone(query),
            node_id: node_id.to_owned(),
            messages: None,
            last: None,
        }
    }

    /// Opens the log. Returns its past lines, or else why they are missing.
    pub async fn past(mut self) -> (Self, Result<Vec<RouteLogLine>, String>) {
        let limit = self.query.timeout();
        let reading = async {
            self.open(self.query.request.clone()).await?;
            let mut lines = Vec::new();
            loop {
                let mut message = self.receive().await?;
                lines.append(&mut message.lines);
                if message.caught_up || lines.len() > LOG_TAIL_MAX as usize {
                    return Ok(lines);
                }
            }
        };
        let read = timeout(limit, reading).await;
        let read = read.unwrap_or_else(|_| Err(no_response(limit)));
        self.last = self.last.filter(|_| read.is_ok());
        let read = read.map_err(|why| self.interrupt(&why));
        (self, read)
    }

    /// Returns the further lines, and one warning for each interruption. Ends when the node is removed,
    /// and fails when the local manager stops.
    pub fn follow(self) -> RouteLogs {
        let messages = stream::try_unfold(self, |mut log| async move {
            let mut message = RouteLogsResponse::default();
            if log.messages.is_some() {
                match log.receive().await {
                    Ok(received) => message.lines = received.lines,
                    Err(why) => message.missing.push(log.interrupt(&why)),
                }
            } else if let Some(lines) = log.resume().await? {
                message.lines = lines;
            } else {
                return Ok(None);
            }
            Ok(Some((message, log)))
        });
        messages.boxed()
    }

    /// Returns the first lines once the log can be read again, or `None` once its node is removed.
    async fn resume(&mut self) -> Result<Option<Vec<RouteLogLine>>, Status> {
        while self.query.store.state().node(&self.node_id).is_some() {
            sleep(RESUME_PAUSE).await;
            self.query.check_manager().await?;
            let (limit, rest) = (self.query.timeout(), self.rest());
            let reading = async {
                self.open(rest).await?;
                self.receive().await
            };
            if let Ok(Ok(message)) = timeout(limit, reading).await {
                return Ok(Some(message.lines));
            }
        }
        Ok(None)
    }

    /// Returns the request for the lines that have not been received.
    fn rest(&self) -> RouteLogsRequest {
        let since = self.last.map_or(self.query.began, |last| last + TICK);
        RouteLogsRequest {
            since: Some(timestamp(since)),
            tail: None,
            ..self.query.request.clone()
        }
    }

    async fn open(&mut self, request: RouteLogsRequest) -> Result<(), String> {
        let Query { access, store, .. } = &*self.query;
        if store
            .state()
            .node(&self.node_id)
            .is_none_or(|it| is_lost(it))
        {
            return Err("the node is down".to_owned());
        }
        let opened = access.route_logs(&self.node_id, request).await;
        self.messages = Some(opened.map_err(|status| status.message().to_owned())?);
        Ok(())
    }

    /// Returns the next message, with the node's name in each line.
    async fn receive(&mut self) -> Result<RouteLogsResponse, String> {
        let next = match &mut self.messages {
            Some(messages) => messages.next().await,
            None => None,
        };
        let mut message = next
            .ok_or("its swarmd has stopped")?
            .map_err(|it| it.message().to_owned())?;
        let hostname = self.hostname();
        for line in &mut message.lines {
            line.node.clone_from(&hostname);
            self.last = line.time.as_ref().map(since_epoch);
        }
        Ok(message)
    }

    /// Closes the log, and returns the warning.
    fn interrupt(&mut self, why: &str) -> String {
        self.messages = None;
        format!("{}: {why}", self.hostname())
    }

    fn hostname(&self) -> String {
        self.query
            .store
            .state()
            .hostname_of(&self.node_id)
            .to_owned()
    }
}
