//! Connections to managers.

use std::sync::Arc;

use futures::future::BoxFuture;
use swarm_identity::AddrError;
use swarm_identity::identity::trust;
use swarm_identity::identity::trust::Distrust;
use swarm_proto::v1::SessionInfo;
use tonic::transport::Channel;

/// Connects to managers. The connections must detect a dead or hung peer on their own.
pub trait Connector: Send + Sync + 'static {
    /// Returns a channel to the manager at `addr` (host:port), which may connect lazily.
    ///
    /// # Errors
    /// Fails if `addr` is invalid.
    fn channel(&self, addr: &str) -> Result<Channel, AddrError>;

    /// Records the current list of managers, which is used to verify later connections.
    fn learn(&self, _info: &SessionInfo) {}

    /// Checks that this node may trust the manager at `addr`, and that the recovery epoch it
    /// reported (the log index of the cluster's last recovery or restore) is valid.
    fn verify<'a>(
        &'a self,
        _addr: &'a str,
        _epoch: Option<u64>,
    ) -> BoxFuture<'a, Result<(), Distrust>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Connector for Arc<swarm_identity::Identity> {
    fn channel(&self, addr: &str) -> Result<Channel, AddrError> {
        swarm_identity::Identity::session_channel(self, addr)
    }

    fn learn(&self, info: &SessionInfo) {
        trust::learn(self, info);
    }

    fn verify<'a>(
        &'a self,
        addr: &'a str,
        epoch: Option<u64>,
    ) -> BoxFuture<'a, Result<(), Distrust>> {
        Box::pin(async move {
            match epoch {
                Some(epoch) => trust::verify_epoch(self, addr, epoch).await,
                None => trust::verify(self, addr).await.map(drop),
            }
        })
    }
}
