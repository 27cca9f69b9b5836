//! A group of one in place of a group that is lost. Both steps work on the directory of a member that does not run.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::RaftLogStorage as _;
use openraft::vote::RaftLeaderIdExt as _;
use openraft::{EntryPayload, Membership, RaftLogReader as _};
use swarm_identity::seal::Sealer;
use swarm_proto::level::LEVEL;
use swarm_store::State;

use crate::error::{FatalReporter, StartError};
use crate::member;
use crate::node::{RaftConfig, RaftNode, membership, open};
use crate::types::{LogId, Peer, SnapshotMeta, StoredMembership, Vote};

fn failed(error: impl ToString) -> StartError {
    StartError::Core(error.to_string())
}

/// The state after all entries of the log. Those that this member does not know to be committed count too: the lost leader
/// may have acknowledged them.
///
/// # Errors
/// The directory is damaged, or a newer build has written it.
pub fn salvage(config: &RaftConfig) -> BoxFuture<'_, Result<State, StartError>> {
    Box::pin(async move {
        let (mut log, writer, machine) =
            open(config, config.threads.blocking(), FatalReporter::new()).await?;
        let store = machine.store();
        let entries = log.try_get_log_entries(store.state().index() + 1..).await;
        writer.close().await;
        for entry in entries.map_err(failed)? {
            if let EntryPayload::Normal(command) = &entry.payload {
                let transaction = command.transaction().map_err(failed)?;
                if transaction.level > LEVEL {
                    return Err(failed("its log needs a newer swarmd"));
                }
                // One that is refused changes nothing, as ever.
                let _ = store.commit(entry.log_id.index, &transaction);
            }
        }
        Ok(State::clone(&store.state()))
    })
}

/// Makes the directory that of the only member of a group with this state, which is one of [`State::begin_epoch`].
///
/// One snapshot beyond the end of the log does it, so a crash leaves the old member or the new one.
///
/// # Errors
/// The directory is damaged or cannot be written.
pub fn found<'a>(
    config: &'a RaftConfig,
    state: &'a State,
) -> BoxFuture<'a, Result<(), StartError>> {
    Box::pin(async move {
        let (disk, node_id) = (&*config.disk, config.identity.node_id());
        let status = state
            .node(&node_id)
            .and_then(|node| node.manager_status.as_ref());
        let status = status.ok_or_else(|| failed("this node is no manager in the new state"))?;
        let (raft_id, me) = (
            status.raft_id,
            Peer {
                node_id: node_id.to_string(),
                addr: status.addr.clone(),
            },
        );
        // A log without its member file is not cleared: it may be where `state` comes from.
        if !RaftNode::exists(disk, &config.dir) && !disk.exists(&config.dir.join("log")) {
            member::prepare(disk, &config.dir)?;
        }
        let (mut log, writer, machine) =
            open(config, config.threads.blocking(), FatalReporter::new()).await?;
        let voted = log.read_vote().await.map_err(failed)?;
        let term = voted
            .map_or(0, |vote| vote.leader_id().term)
            .max(state.term())
            + 1;
        let saved = log.save_vote(&Vote::new(term, raft_id)).await;
        writer.close().await;
        saved.map_err(failed)?;
        let last = Some(LogId {
            leader_id: LeaderId::<u64, u64>::new_committed(term, raft_id),
            index: state.index(),
        });
        let alone = Membership::new(
            vec![BTreeSet::from([raft_id])],
            BTreeMap::from([(raft_id, me)]),
        );
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: StoredMembership::new(last, alone.map_err(failed)?),
        };
        machine.snapshots().save(&meta, state.pieces()).await?;
        let member = membership(config, raft_id, Vec::new());
        Ok(member::save(disk, &config.dir, &Sealer::new(&config.data_key), &member).await?)
    })
}
