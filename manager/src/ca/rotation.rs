//! Rotates the root CA in two steps, during which all nodes accept each other's certificates.
//!
//! After [`begin`], the next root issues certificates, cross-signed by the current root. Once every
//! node has such a certificate, [`finish`] makes the next root the only trusted one. Nodes renew
//! their certificates after each step.

use std::time::SystemTime;

use swarm_identity::{RootCa, RootDigest};
use swarm_proto::actions::update;
use swarm_proto::v1::{self, Cluster, FormerRoot, NextRoot, RotateRootRequest};
use swarm_store::State;
use tonic::Status;

use super::roots::{from_pem, new_tokens, root_of};
use crate::leader::{Feed, LoopContext};
use crate::timing::RETRY;

/// Maximum number of former root CAs that are kept. Each adds an intermediate to the certificate
/// chains, and verifiers accept at most six intermediates.
const FORMER_MAX: usize = 4;
/// Maximum size in bytes of a user-supplied certificate or key.
const PEM_MAX: usize = 8 << 10;

/// Starts a root CA rotation: returns the cluster object with the next root set. If a rotation is
/// in progress, its next root is replaced.
pub(crate) fn begin(
    state: &State,
    cluster: &Cluster,
    given: &RotateRootRequest,
    now: SystemTime,
) -> Result<Cluster, Status> {
    state.check_no_node_is_too_old()?;
    let next = match (given.cert_pem.len(), given.key_pem.len()) {
        (0, 0) => RootCa::successor(now),
        (1..=PEM_MAX, 1..=PEM_MAX) => from_pem(&given.cert_pem, &given.key_pem),
        _ => {
            return Err(Status::invalid_argument(
                "a root CA requires both a certificate and a key, of at most 8 KiB each",
            ));
        }
    };
    let next = next.map_err(|error| {
        Status::invalid_argument(format!(
            "{error}; both must be PEM, the key in PKCS#8 (convert it with `openssl pkey -in KEY`)"
        ))
    })?;
    let present = root_of(cluster)?;
    if next.digest() == present.digest() {
        return Err(Status::already_exists(
            "this certificate is already the swarm's root CA",
        ));
    }
    let cross = present
        .cross_sign(&next, now)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut cluster = cluster.clone();
    cluster.root_ca.get_or_insert_default().next = Some(NextRoot {
        cert_pem: next.cert_pem().to_owned().into(),
        key_pem: next.key_pem().to_owned().into(),
        digest: next.digest().to_string(),
        cross_pem: cross.into(),
    });
    Ok(cluster)
}

/// Returns the cluster object with the next root CA as the trusted root, or `None` while any node
/// still depends on the current root.
fn finish(state: &State) -> Option<Cluster> {
    let cluster = state.cluster()?;
    let old = cluster.root_ca.as_ref()?;
    let next = old.next.clone()?;
    if !state.nodes().all(|node| node.roots()[0] == next.digest) {
        return None;
    }
    let last = FormerRoot {
        cert_pem: old.cert_pem.clone(),
        cross_pem: next.cross_pem,
    };
    let root = v1::RootCa {
        join_tokens: Some(new_tokens(&RootDigest::of_pem(&next.cert_pem).ok()?)),
        cert_pem: next.cert_pem,
        key_pem: next.key_pem,
        digest: next.digest,
        next: None,
        former: [last]
            .into_iter()
            .chain(old.former.clone())
            .take(FORMER_MAX)
            .collect(),
    };
    Some(Cluster {
        root_ca: Some(root),
        ..Cluster::clone(cluster)
    })
}

/// Completes each root CA rotation once all nodes are ready. Runs until the Raft term ends.
pub(crate) async fn run(context: LoopContext) {
    let mut feed = Feed::new(&context);
    let work = async {
        loop {
            if let Some(cluster) = finish(&context.consensus.store().state())
                && let Err(error) = context.propose(vec![update(cluster)]).await
            {
                tracing::debug!(%error, "failed to store the new root CA; retrying");
                tokio::time::sleep(RETRY).await;
            } else if feed.next(&context).await.is_none() {
                return;
            }
        }
    };
    context.cancel.run_until_cancelled(work).await;
}
