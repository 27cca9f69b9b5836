//! Loads the root CAs from the cluster object for signing.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use swarm_identity::{CaError, JoinToken, KeyMaterial, NewKey, PeerIdentity, RootCa, RootDigest};
use swarm_proto::defaults::NODE_CERT_LIFE;
use swarm_proto::time::span;
use swarm_proto::v1::{Cluster, JoinTokens};
use tonic::Status;

fn broken(error: CaError) -> Status {
    tracing::error!(%error, "cannot load the cluster's root CA");
    Status::internal("cannot load the cluster's root CA")
}

pub(super) fn from_pem(cert: &[u8], key: &[u8]) -> Result<RootCa, CaError> {
    RootCa::from_pem(&swarm_pem::normalized(cert), &swarm_pem::normalized(key))
}

/// Returns the certificate of the root that nodes trust.
pub(super) fn root_pem(cluster: &Cluster) -> Bytes {
    cluster
        .root_ca
        .as_ref()
        .map(|root| root.cert_pem.clone())
        .unwrap_or_default()
}

/// Returns the root CA that nodes trust. Cross-certificates make the certificates that it issues
/// valid for nodes that still trust an earlier root.
pub(crate) fn root_of(cluster: &Cluster) -> Result<RootCa, Status> {
    let root = cluster.root_ca.clone().unwrap_or_default();
    let cross = root
        .former
        .iter()
        .map(|former| String::from_utf8_lossy(&former.cross_pem));
    Ok(from_pem(&root.cert_pem, &root.key_pem)
        .map_err(broken)?
        .with_cross(cross.collect()))
}

/// Returns the root that issues node certificates: during a rotation, the next root.
pub(super) fn issuer_of(cluster: &Cluster) -> Result<RootCa, Status> {
    let Some((root, next)) = cluster
        .root_ca
        .as_ref()
        .and_then(|root| Some((root, root.next.as_ref()?)))
    else {
        return root_of(cluster);
    };
    let earlier = root.former.iter().map(|former| &former.cross_pem);
    let cross = [&next.cross_pem]
        .into_iter()
        .chain(earlier)
        .map(|pem| String::from_utf8_lossy(pem));
    Ok(from_pem(&next.cert_pem, &next.key_pem)
        .map_err(broken)?
        .with_cross(cross.collect()))
}

/// Issues a key and certificate locally, for a manager that has the cluster state but cannot call a
/// running CA service.
///
/// # Errors
/// Fails if the cluster's root CA is unusable.
pub fn certify_self(
    cluster: &Cluster,
    subject: &PeerIdentity,
    now: SystemTime,
) -> Result<KeyMaterial, Status> {
    let key = NewKey::generate().map_err(broken)?;
    let chain = issuer_of(cluster)?.sign(key.csr_pem.as_bytes(), subject, cert_life(cluster), now);
    Ok(KeyMaterial {
        chain_pem: chain.map_err(broken)?,
        key_pem: key.key_pem.into(),
        root_pem: String::from_utf8_lossy(&root_pem(cluster)).into_owned(),
    })
}

/// Generates join tokens for both roles.
#[must_use]
pub fn new_tokens(root: &RootDigest) -> JoinTokens {
    JoinTokens {
        worker: JoinToken::generate(root).as_str().to_owned(),
        manager: JoinToken::generate(root).as_str().to_owned(),
    }
}

pub(super) fn cert_life(cluster: &Cluster) -> Duration {
    let spec = cluster.spec.as_ref();
    span(
        spec.and_then(|spec| spec.node_cert_expiry.as_ref()),
        NODE_CERT_LIFE,
    )
}
