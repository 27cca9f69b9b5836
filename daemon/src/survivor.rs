//! What managers do without a quorum: they say what they have, find a later epoch, and take what nodes hand over.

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
use swarm_identity::seal::Sealer;
use swarm_identity::{Caller, DataKey, Identity, JoinError, KeyStore, RenewError, is_manager};
use swarm_manager::orchestrator::view::is_live;
use swarm_proto::errors::chain;
use swarm_proto::v1::survivor_server::{Survivor, SurvivorServer};
use swarm_proto::v1::{Holdings, ManagerPeer, Nothing, ObjectKind, Replica};
use swarm_raft::RaftNode;
use swarm_store::{Consensus as _, State};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::timing::{EPOCH_LOOK, QUORUM_MAX, REPLICA_MAX};

/// Bytes that one node hands over: a thousand tasks, with tables and secrets.
const HOLDINGS_MAX: usize = 64 << 20;

/// How many objects there are of the kinds that people care for; of tasks, those that are meant to run.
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

/// The epoch and the members of the Raft group, by the newest entry of this manager's log.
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

/// What this manager has.
pub(crate) async fn replica(raft: &RaftNode) -> Replica {
    let has_quorum = matches!(timeout(QUORUM_MAX, raft.read()).await, Ok(Ok(_)));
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

/// What the manager at `addr` has, or why it does not say.
pub(crate) async fn ask(identity: &Arc<Identity>, addr: String) -> Replica {
    match trust::query(identity, &addr).await {
        Ok(server) => server.replica,
        Err(error) => Replica {
            addr,
            error,
            ..Replica::default()
        },
    }
}

/// Why the first of these should not go on alone.
pub(crate) fn objection(replicas: &[Replica]) -> Option<String> {
    let place = |replica: &Replica| (replica.epoch, replica.term, replica.index);
    if let Some(well) = replicas.iter().find(|replica| replica.has_quorum) {
        return Some(format!(
            "manager {} has a quorum: there is nothing to recover",
            well.hostname
        ));
    }
    let newest = replicas.iter().max_by_key(|replica| place(replica))?;
    (place(newest) > place(replicas.first()?)).then(|| {
        format!(
            "manager {} has more than this one: recover there",
            newest.hostname
        )
    })
}

/// Asks unreachable managers, and the join addresses, whether the cluster has gone on in a later epoch. Expels this
/// manager if [`trust::verify`] accepts that epoch: the node is a worker then, or was removed.
pub(crate) async fn follow_epoch(
    raft: Arc<RaftNode>,
    identity: Arc<Identity>,
    keys: KeyStore,
    remotes: Vec<String>,
) {
    let mut reported = BTreeSet::new();
    loop {
        // A member that has just joined has no state yet, but an ID of its epoch.
        let own_epoch = || raft.store().state().epoch().max(raft.raft_id());
        // Only a leader knows which members are unreachable.
        let has_leader = raft.has_leader();
        let others = raft
            .members()
            .into_iter()
            .filter(|member| member.raft_id != raft.raft_id());
        let mut missed: BTreeSet<String> = others
            .filter(|member| !has_leader || !member.reachable)
            .map(|member| member.addr)
            .collect();
        if identity.trust().approved() > own_epoch() || !missed.is_empty() {
            missed.extend(remotes.iter().cloned());
        }
        let mut answers: FuturesUnordered<_> = missed
            .into_iter()
            .map(|addr| ask(&identity, addr))
            .collect();
        while let Some(other) = answers.next().await {
            // Without a list of managers, any server would pass.
            if other.epoch <= own_epoch() || identity.trust().known().managers.is_empty() {
                continue;
            }
            match enter_epoch(&identity, &keys, &other.addr).await {
                Ok(()) => {
                    let reason = format!(
                        "the cluster was recovered without this manager, and goes on at {}",
                        other.addr
                    );
                    tracing::warn!("{reason}");
                    return raft.expel(reason);
                }
                Err(error) if reported.insert((other.addr, other.epoch)) => {
                    tracing::warn!(error = chain(&error), "not following a later epoch");
                }
                Err(error) => tracing::debug!(error = chain(&error), "not following a later epoch"),
            }
        }
        tokio::time::sleep(EPOCH_LOOK).await;
    }
}

/// Verifies the manager at `addr` and gets a certificate of its epoch, unless this node was removed there.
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

/// One of these addresses at which a manager answers.
pub(crate) async fn any_manager(net: &Arc<dyn Net>, addrs: Vec<String>) -> Option<String> {
    let asked = addrs.into_iter().map(|addr| async {
        (timeout(REPLICA_MAX, is_manager(net, &addr)).await == Ok(true)).then_some(addr)
    });
    futures::future::join_all(asked)
        .await
        .into_iter()
        .flatten()
        .next()
}

/// What nodes have handed over: a sealed file for each.
pub(crate) struct HandedOver {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    sealer: Sealer,
}

impl HandedOver {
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

    /// Those of the nodes of this state.
    pub(crate) fn all(&self, state: &State) -> anyhow::Result<Vec<Holdings>> {
        let come = state
            .nodes()
            .filter(|node| self.disk.exists(&self.path(&node.id)));
        come.map(|node| {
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
            tracing::warn!(%error, "what the nodes have handed over stays on this disk, sealed");
        }
    }
}

/// The service `Survivor` of one manager.
pub(crate) struct Service {
    raft: Weak<RaftNode>,
    handed_over: HandedOver,
}

pub(crate) fn service(raft: &Arc<RaftNode>, handed_over: HandedOver) -> SurvivorServer<Service> {
    SurvivorServer::new(Service {
        raft: Arc::downgrade(raft),
        handed_over,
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

#[tonic::async_trait]
impl Survivor for Service {
    async fn get_replica(&self, request: Request<Nothing>) -> Result<Response<Replica>, Status> {
        let (raft, caller) = (self.raft()?, Caller::of(&request));
        let (state, replica) = (raft.store().state(), replica(&raft).await);
        Ok(Response::new(
            match caller.peer().and_then(|peer| state.node(&peer.node_id)) {
                Some(_) => replica,
                // A removed node must learn that its epoch is over, and that this manager is current.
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
                "this swarm adopts no nodes now",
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
                "a node hands over what a manager has assigned to itself, and nothing else",
            ));
        }
        self.handed_over.put(node, &holdings).await?;
        Ok(Response::new(Nothing {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_log_goes_on_and_only_without_a_quorum() {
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
                .contains("b has more")
        );
        let well = Replica {
            has_quorum: true,
            ..has("b", 1, 1)
        };
        assert!(
            objection(&[has("a", 2, 9), well])
                .unwrap()
                .contains("has a quorum")
        );
    }
}
