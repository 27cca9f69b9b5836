//! The `Recovery` gRPC service. Converts between protobuf messages and [`Node`] calls. Operations
//! run to completion even if the client disconnects.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use swarm_manager::ca::GATHERING;
use swarm_proto::defaults::REHEARSAL;
use swarm_proto::metadata::with_warnings;
use swarm_proto::v1::recovery_server::{Recovery, RecoveryServer};
use swarm_proto::v1::{
    self, AcceptRequest, AdoptRequest, Adopted, BackupChunk, BackupRequest, NodeAddresses, Nothing,
    RecoverRequest, Recovered, RestoreRequest, SurveyResponse, UnlockRequest,
};
use swarm_seal::backup::BackupKey;
use swarm_store::{Consensus as _, State};
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status, Streaming};

use crate::local_service::finish;
use crate::node::{Node, failed};
use crate::quorum_recovery::{age_notice, counts, objection};

/// Size of one backup chunk, in bytes.
const CHUNK: usize = 256 << 10;
/// Size limit of a backup in bytes, the same as for Raft snapshots.
const BACKUP_MAX: usize = 2 << 30;

pub(crate) struct Service(Arc<Node>);

pub(crate) fn service(node: &Arc<Node>) -> RecoveryServer<Service> {
    RecoveryServer::new(Service(Arc::clone(node)))
}

impl Service {
    /// Returns the node and the request message as owned values, for use in a spawned task.
    fn owned<T>(&self, request: Request<T>) -> (Arc<Node>, T) {
        (Arc::clone(&self.0), request.into_inner())
    }
}

fn invalid(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Returns what a dry run shows of a backup's node.
fn described(node: &v1::Node) -> v1::Node {
    v1::Node {
        id: node.id.clone(),
        role: node.role,
        spec: node.spec.clone(),
        description: node.description.clone(),
        status: node.status.clone(),
        ..v1::Node::default()
    }
}

impl Recovery for Service {
    type BackupStream = BoxStream<'static, Result<BackupChunk, Status>>;

    async fn backup(
        &self,
        request: Request<BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let (node, request) = self.owned(request);
        let raft = node.raft().await?;
        let (state, mut warning) = match raft.read().await {
            Ok(state) => (state, String::new()),
            Err(error) => (
                raft.store().state(),
                format!(
                    "this backup contains only this manager's local state; other managers may have newer changes: {error}"
                ),
            ),
        };
        if state.is_gathering() {
            return Err(Status::failed_precondition(GATHERING));
        }
        if state.is_rehearsal() {
            return Err(Status::failed_precondition(REHEARSAL));
        }
        let sealed = spawn_blocking(move || {
            BackupKey::new(&request.passphrase).map(|key| key.seal(&state.encode()))
        });
        let file = bytes::Bytes::from(sealed.await.map_err(failed)?.map_err(invalid)?);
        let chunks = file.chunks(CHUNK).map(|part| {
            Ok(BackupChunk {
                data: file.slice_ref(part),
                warning: std::mem::take(&mut warning),
            })
        });
        Ok(Response::new(
            stream::iter(chunks.collect::<Vec<_>>()).boxed(),
        ))
    }

    async fn restore(
        &self,
        request: Request<Streaming<RestoreRequest>>,
    ) -> Result<Response<Recovered>, Status> {
        let (node, mut messages) = self.owned(request);
        let first = messages.message().await?.unwrap_or_default();
        if !first.kept_log.is_empty() {
            return finish(async move { node.restore_kept(first).await }).await;
        }
        let (mut file, passphrase) = (first.data.to_vec(), first.passphrase.clone());
        while let Some(next) = messages.message().await? {
            file.extend_from_slice(&next.data);
            if file.len() > BACKUP_MAX {
                return Err(invalid("the backup exceeds the limit of 2 GiB"));
            }
        }
        let key = BackupKey::from_bytes(&first.key);
        let opened = spawn_blocking(move || {
            let key = key.map_or_else(|| BackupKey::of_file(&file, &passphrase), Ok);
            State::decode(&key.and_then(|it| it.open(&file)).map_err(invalid)?).map_err(invalid)
        });
        let state = opened.await.map_err(failed)??;
        if first.dry_run {
            let nodes = state
                .nodes()
                .map(|node| node.hostname().to_owned())
                .collect();
            let contents = Recovered {
                objects: counts(&state),
                nodes,
                point: state.cluster().map(|cluster| cluster.point(state.index())),
                rehearsal: first.rehearse,
                former_nodes: state.nodes().map(|node| described(node)).collect(),
                ..Recovered::default()
            };
            return Ok(with_warnings(contents, age_notice(&state).as_slice()));
        }
        finish(async move { node.restore(state, first).await }).await
    }

    async fn survey(&self, _: Request<Nothing>) -> Result<Response<SurveyResponse>, Status> {
        let kept_logs = self.0.kept_logs();
        let (objection, replicas) = match self.0.survey().await {
            Ok(replicas) => (objection(&replicas).unwrap_or_default(), replicas),
            Err(status) if kept_logs.is_empty() => return Err(status),
            Err(status) => (status.message().to_owned(), Vec::new()),
        };
        Ok(Response::new(SurveyResponse {
            replicas,
            objection,
            kept_logs,
        }))
    }

    async fn recover(
        &self,
        request: Request<RecoverRequest>,
    ) -> Result<Response<Recovered>, Status> {
        let (node, request) = self.owned(request);
        finish(async move { node.recover(request).await }).await
    }

    async fn gather(&self, request: Request<NodeAddresses>) -> Result<Response<Recovered>, Status> {
        let (node, request) = self.owned(request);
        finish(async move { node.gather(request).await }).await
    }

    async fn accept(&self, request: Request<AcceptRequest>) -> Result<Response<Adopted>, Status> {
        let (node, request) = self.owned(request);
        finish(async move { node.accept(request).await }).await
    }

    async fn adopt(&self, request: Request<AdoptRequest>) -> Result<Response<Adopted>, Status> {
        let (node, request) = self.owned(request);
        finish(async move { node.adopt(request).await }).await
    }

    async fn renew_expired(&self, request: Request<Nothing>) -> Result<Response<Nothing>, Status> {
        let (node, request) = self.owned(request);
        finish(async move { node.renew_expired().await.map(|()| request) }).await
    }

    async fn set_addresses(
        &self,
        request: Request<NodeAddresses>,
    ) -> Result<Response<NodeAddresses>, Status> {
        let (node, request) = self.owned(request);
        finish(async move { node.set_addresses(request).await }).await
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<Nothing>, Status> {
        let (node, request) = self.owned(request);
        finish(async move { node.unlock(&request.key).await.map(|()| Nothing {}) }).await
    }
}
