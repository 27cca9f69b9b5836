//! Manager functions that work without a quorum: reporting replica status, detecting that the
//! cluster was recovered without this manager, and storing the inventories that nodes upload during
//! `recover --from-agents`. Implements the `Survivor` gRPC service.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use prost::Message as _;
use swarm_disk::Disk;
use swarm_identity::identity::trust::{self, Known};
use swarm_identity::net::Net;
use swarm_identity::{Caller, DataKey, Identity, JoinError, KeyStore, RenewError, is_manager};
use swarm_manager::orchestrator::view::is_live;
use swarm_proto::errors::chain;
use swarm_proto::v1::survivor_server::{Survivor, SurvivorServer};
use swarm_proto::v1::{Holdings, ManagerPeer, Nothing, ObjectKind, Replica};
use swarm_raft::RaftNode;
use swarm_seal::Sealer;
use swarm_store::{Consensus as _, State};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::timing::{EPOCH_POLL_INTERVAL, PROBE_TIMEOUT, QUORUM_TIMEOUT};

/// Size limit in bytes of the inventory that a node uploads during `recover --from-agents`; enough
/// for 1000 tasks with networks and secrets.
const HOLDINGS_MAX: usize = 64 << 20;

/// Counts services, networks, secrets, configs and live tasks, for display to the operator.
pub(crate) fn counts(state: &State) -> BTreeMap<String, u64> {
    use ObjectKind::{Config, Network, Secret, Service, Task};
    let whole =
        [Service, Network, Secret, Config].map(|kind| (kind, state.objects_of(kind).count()));
    let tasks = (Task, state.tasks().filter(|task| is_live(task)).count());
    whole
        .into_iter()
        .chain([tasks])
        .map(|(kind, count)| (kind.word().to_owned(), count as u64))
        .collect()
}

/// Says how old the state of a backup is. The file itself does not record when it was written.
pub(crate) fn age_notice(state: &State) -> Option<String> {
    let times = state
        .services()
        .map(|service| &service.meta)
        .chain(state.tasks().map(|task| &task.meta))
        .chain(state.nodes().map(|node| &node.meta))
        .filter_map(|meta| meta.as_ref()?.updated_at);
    let latest = times.max_by_key(|at| at.seconds)?;
    let latest = jiff::Timestamp::from_second(latest.seconds).ok()?;
    Some(format!(
        "The latest change to a service, task or node in the backup is from {latest}."
    ))
}

/// Returns the Raft members and the recovery epoch (a number that increases with each recovery),
/// according to this manager's latest log entry.
pub(crate) fn known(raft: &RaftNode) -> Known {
    let managers = raft.members().into_iter().map(|member| ManagerPeer {
        node_id: member.node_id.to_string(),
        addr: member.addr,
    });
    Known {
        managers: managers.collect(),
        epoch: raft.store().state().epoch(),
    }
}

/// Returns this manager's replica status.
pub(crate) async fn replica(raft: &RaftNode) -> Replica {
    let has_quorum = matches!(timeout(QUORUM_TIMEOUT, raft.read()).await, Ok(Ok(_)));
    let (state, (term, index)) = (raft.store().state(), raft.last_entry());
    Replica {
        epoch: state.epoch(),
        term,
        index,
        has_quorum,
        objects: counts(&state),
        managers: known(raft).managers,
        ..Replica::default()
    }
}

/// Queries the replica status of the manager at `addr`. A failure is returned in the `error` field.
pub(crate) async fn query_replica(identity: &Arc<Identity>, addr: String) -> Replica {
    match trust::query(identity, &addr).await {
        Ok(server) => server.replica,
        Err(error) => Replica {
            addr,
            error: error.to_string(),
            ..Replica::default()
        },
    }
}

/// Returns why `swarm recover` should not run on this manager, if there is a reason. This manager's
/// entry must be first in `replicas`.
pub(crate) fn objection(replicas: &[Replica]) -> Option<String> {
    let position = |replica: &Replica| (replica.epoch, replica.term, replica.index);
    if let Some(healthy) = replicas.iter().find(|replica| replica.has_quorum) {
        return Some(format!(
            "manager {} has a quorum: there is nothing to recover",
            healthy.hostname
        ));
    }
    let newest = replicas.iter().max_by_key(|replica| position(replica))?;
    (position(newest) > position(replicas.first()?)).then(|| {
        format!(
            "manager {host} has a newer log than this one: run `ssh root@{host} swarm recover`",
            host = newest.hostname
        )
    })
}

/// Detects that the cluster was recovered without this manager, by polling unreachable managers and
/// the `swarm join` addresses for a higher recovery epoch. If [`trust::verify`] accepts that epoch,
/// this node stops being a manager: the recovered cluster has demoted or removed it.
pub(crate) async fn follow_epoch(
    raft: Arc<RaftNode>,
    identity: Arc<Identity>,
    keys: KeyStore,
    remotes: Vec<String>,
) {
    let mut reported = BTreeSet::new();
    loop {
        // A member that has just joined has no state yet, and so no recovery epoch. Its Raft ID is
        // at least the epoch in which it joined, so use that instead.
        let own_epoch = || raft.store().state().epoch().max(raft.raft_id());
        // Without a leader, reachability is unknown, so poll all other members.
        let has_leader = raft.has_leader();
        let others = raft
            .members()
            .into_iter()
            .filter(|member| member.raft_id != raft.raft_id());
        let mut unreachable: BTreeSet<String> = others
            .filter(|member| !has_leader || !member.reachable)
            .map(|member| member.addr)
            .collect();
        if identity.trust().approved() > own_epoch() || !unreachable.is_empty() {
            unreachable.extend(remotes.iter().cloned());
        }
        let mut responses: FuturesUnordered<_> = unreachable
            .into_iter()
            .map(|addr| query_replica(&identity, addr))
            .collect();
        while let Some(other) = responses.next().await {
            // Skip managers that report no newer recovery. Also skip while this node knows no
            // managers, because the trust check would then accept any server.
            if other.epoch <= own_epoch() || identity.trust().known().managers.is_empty() {
                continue;
            }
            match enter_epoch(&identity, &keys, &other.addr).await {
                Ok(()) => {
                    let reason = format!(
                        "the cluster was recovered without this manager, and is now managed from {}",
                        other.addr
                    );
                    tracing::warn!("{reason}");
                    return raft.expel(reason);
                }
                Err(error) if reported.insert((other.addr, other.epoch)) => {
                    tracing::warn!(
                        error = chain(&error),
                        "another manager reports that the cluster was recovered, but this node cannot join it"
                    );
                }
                Err(error) => tracing::debug!(
                    error = chain(&error),
                    "another manager reports that the cluster was recovered, but this node cannot join it"
                ),
            }
        }
        tokio::time::sleep(EPOCH_POLL_INTERVAL).await;
    }
}

/// Verifies the manager of the recovered cluster at `addr` and renews this node's certificate from
/// it. Also succeeds if the recovered cluster has removed this node.
async fn enter_epoch(
    identity: &Arc<Identity>,
    keys: &KeyStore,
    addr: &str,
) -> Result<(), RenewError> {
    trust::verify(identity, addr).await?;
    match swarm_identity::renew(identity, keys, &[addr.to_owned()]).await {
        Err(error) if !is_removed(&error) => Err(error),
        _ => Ok(()),
    }
}

fn is_removed(error: &RenewError) -> bool {
    matches!(error, RenewError::Refused(JoinError::Call { status, .. }) if swarm_identity::is_removed(status))
}

/// Returns the first of `addrs` at which a manager responds.
pub(crate) async fn any_manager(net: &Arc<dyn Net>, addrs: Vec<String>) -> Option<String> {
    let probes = addrs.into_iter().map(|addr| async {
        (timeout(PROBE_TIMEOUT, is_manager(net, &addr)).await == Ok(true)).then_some(addr)
    });
    futures::future::join_all(probes)
        .await
        .into_iter()
        .flatten()
        .next()
}

/// The inventories uploaded during `recover --from-agents`: one encrypted file per node.
pub(crate) struct InventoryStore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    sealer: Sealer,
}

impl InventoryStore {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, key: &DataKey) -> Self {
        Self {
            disk,
            dir,
            sealer: Sealer::new(key),
        }
    }

    fn path(&self, node: &str) -> PathBuf {
        self.dir.join(hex::encode(node))
    }

    pub(crate) async fn put(&self, node: &str, holdings: &Holdings) -> io::Result<()> {
        self.disk.create_dir(&self.dir)?;
        let (path, sealed) = (
            self.path(node),
            self.sealer.seal(node.as_bytes(), &holdings.encode_to_vec()),
        );
        swarm_disk::replace(&*self.disk, &path, &path.with_extension("new"), &[&sealed]).await
    }

    /// Loads the inventories of all nodes in `state` that have uploaded one.
    pub(crate) fn all(&self, state: &State) -> anyhow::Result<Vec<Holdings>> {
        let uploaded = state
            .nodes()
            .filter(|node| self.disk.exists(&self.path(&node.id)));
        uploaded
            .map(|node| {
                let plain = self
                    .sealer
                    .open(node.id.as_bytes(), &self.disk.read(&self.path(&node.id))?)?;
                Ok(Holdings::decode(&plain[..])?)
            })
            .collect()
    }

    pub(crate) fn remove(&self) {
        if self.disk.exists(&self.dir)
            && let Err(error) = self.disk.remove_dir(&self.dir)
        {
            tracing::warn!(%error, "cannot delete the node inventories uploaded for recovery; they remain on disk, encrypted");
        }
    }
}

/// Implements the `Survivor` gRPC service for one manager.
pub(crate) struct Service {
    raft: Weak<RaftNode>,
    inventories: InventoryStore,
}

pub(crate) fn service(
    raft: &Arc<RaftNode>,
    inventories: InventoryStore,
) -> SurvivorServer<Service> {
    SurvivorServer::new(Service {
        raft: Arc::downgrade(raft),
        inventories,
    })
    .max_decoding_message_size(HOLDINGS_MAX)
}

impl Service {
    fn raft(&self) -> Result<Arc<RaftNode>, Status> {
        self.raft
            .upgrade()
            .ok_or_else(|| Status::unavailable("the manager is stopping"))
    }
}

impl Survivor for Service {
    async fn get_replica(&self, request: Request<Nothing>) -> Result<Response<Replica>, Status> {
        let (raft, caller) = (self.raft()?, Caller::of(&request));
        let (state, replica) = (raft.store().state(), replica(&raft).await);
        Ok(Response::new(
            match caller.peer().and_then(|peer| state.node(&peer.node_id)) {
                Some(_) => replica,
                // Tell a removed node only whether there is a quorum and which recovery this
                // manager belongs to (`epoch`). That is enough for it to detect a recovery and
                // trust this manager.
                None => Replica {
                    epoch: replica.epoch,
                    has_quorum: replica.has_quorum,
                    ..Replica::default()
                },
            },
        ))
    }

    async fn hand_over(&self, request: Request<Holdings>) -> Result<Response<Nothing>, Status> {
        if !self.raft()?.store().state().is_gathering() {
            return Err(Status::failed_precondition(
                "this swarm is not being recovered: run `swarm recover --from-agents` first",
            ));
        }
        let (caller, holdings) = (Caller::of(&request), request.into_inner());
        let node = caller.peer().map_or("", |peer| &peer.node_id);
        let named = holdings.info.as_ref().and_then(|info| info.node.as_ref());
        if named.is_none_or(|named| named.id != node)
            || holdings.tasks.iter().any(|task| task.node_id != node)
            || holdings.revision >> 53 != 0
        {
            return Err(Status::invalid_argument(
                "invalid inventory: a node may upload only its own assignments",
            ));
        }
        self.inventories.put(node, &holdings).await?;
        Ok(Response::new(Nothing {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_requires_the_newest_log_and_no_quorum() {
        let has = |hostname: &str, term, index| Replica {
            hostname: hostname.to_owned(),
            term,
            index,
            ..Replica::default()
        };
        assert_eq!(
            objection(&[has("a", 2, 5), has("b", 2, 5), has("lost", 0, 0)]),
            None
        );
        // A longer log of an earlier term has entries that were never committed.
        assert!(
            objection(&[has("a", 2, 9), has("b", 3, 6)])
                .unwrap()
                .contains("b has a newer log")
        );
        let healthy = Replica {
            has_quorum: true,
            ..has("b", 1, 1)
        };
        assert!(
            objection(&[has("a", 2, 9), healthy])
                .unwrap()
                .contains("has a quorum")
        );
    }
}
