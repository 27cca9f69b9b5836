//! A new root in two steps, in each of which every node takes every other's certificate.
//!
//! [`begin`]: the next root issues, and the present one vouches for it. [`finish`]: when every node has such a
//! certificate, the next root is the only trusted one. Nodes renew after each step.

use std::time::SystemTime;

use swarm_identity::{RootCa, RootDigest};
use swarm_proto::level;
use swarm_proto::v1::{self, Cluster, FormerRoot, NextRoot, RotateRootRequest, object};
use swarm_store::State;
use tonic::Status;

use super::roots::{from_pem, new_tokens, root_of};
use crate::leader::{Feed, LoopContext};
use crate::orchestrator::view::update;
use crate::timing::RETRY;

/// Each makes chains longer, and verifiers take six intermediates.
const FORMER_MAX: usize = 4;
/// Bytes of a certificate or a key that somebody brings.
const PEM_MAX: usize = 8 << 10;

/// The cluster with a next root. That takes the place of one that is there.
pub(crate) fn begin(
    state: &State,
    cluster: &Cluster,
    given: &RotateRootRequest,
    now: SystemTime,
) -> Result<Cluster, Status> {
    if let Some(old) = state.node_older_than(level::OPERATIONS) {
        return Err(Status::failed_precondition(format!(
            "node {} cannot follow a new root: upgrade its swarmd first",
            old.hostname
        )));
    }
    let next = match (given.cert_pem.len(), given.key_pem.len()) {
        (0, 0) => RootCa::successor(now),
        (1..=PEM_MAX, 1..=PEM_MAX) => from_pem(&given.cert_pem, &given.key_pem),
        _ => {
            return Err(Status::invalid_argument(
                "a root needs its certificate and its key, of at most 8 KiB each",
            ));
        }
    };
    let next = next.map_err(|error| {
        Status::invalid_argument(format!(
            "{error}; both must be PEM, the key in PKCS#8 (`openssl pkey -in KEY` makes that)"
        ))
    })?;
    let present = root_of(cluster)?;
    if next.digest() == present.digest() {
        return Err(Status::already_exists("this is the swarm's root already"));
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

/// The cluster with the next root as its own, once no node depends on the present one.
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

/// Finishes rotations until the term ends.
pub(crate) async fn run(context: LoopContext) {
    let mut feed = Feed::new(&context);
    let work = async {
        loop {
            if let Some(cluster) = finish(&context.consensus.store().state())
                && let Err(error) = context
                    .propose(vec![update(object::Object::Cluster(cluster))])
                    .await
            {
                tracing::debug!(%error, "the new root could not be written; trying again");
                tokio::time::sleep(RETRY).await;
            } else if feed.next(&context).await.is_none() {
                return;
            }
        }
    };
    context.cancel.run_until_cancelled(work).await;
}
