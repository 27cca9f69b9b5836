//! Disaster recovery: replaces a lost Raft group with a single-member group. The new group starts
//! a new epoch, a range of log indexes above all those used before.
//!
//! Both steps, [`salvage`] and [`found`], work on the Raft directory of a stopped member.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::RaftLogStorage as _;
use openraft::vote::RaftLeaderIdExt as _;
use openraft::{EntryPayload, Membership, RaftLogReader as _};
use swarm_proto::level::LEVEL;
use swarm_seal::Sealer;
use swarm_store::State;

use crate::config::RaftConfig;
use crate::error::{FatalReporter, StartError};
use crate::member_file;
use crate::node::{RaftNode, membership, open};
use crate::types::{LogId, Peer, SnapshotMeta, StoredMembership, Vote};

fn failed(error: impl ToString) -> StartError {
    StartError::Core(error.to_string())
}

/// Returns the state after applying every entry in the log. Entries not known to be committed are
/// included, because the lost leader may have acknowledged them.
///
/// # Errors
/// Fails if the directory is damaged or was written by a newer version of swarmd.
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
                    return Err(failed(
                        "the raft log was written by a newer version of swarmd: upgrade this manager",
                    ));
                }
                // A rejected transaction changes nothing, as in normal operation.
                let _ = store.commit(entry.log_id.index, &transaction);
            }
        }
        Ok(State::clone(&store.state()))
    })
}

/// Creates a new Raft group in the directory, with this node as its only member. `state` must come
/// from [`State::begin_epoch`].
///
/// The switch is atomic: a single snapshot, with an index beyond the end of the log, replaces the
/// old group's state. After a crash, the directory holds either the old group or the new one.
///
/// # Errors
/// Fails if the directory is damaged or cannot be written.
pub fn found<'a>(
    config: &'a RaftConfig,
    state: &'a State,
) -> BoxFuture<'a, Result<(), StartError>> {
    Box::pin(async move {
        let (disk, node_id) = (&*config.disk, config.identity.node_id());
        let status = state
            .node(&node_id)
            .and_then(|node| node.manager_status.as_ref());
        let status = status.ok_or_else(|| failed("this node is not a manager in the new state"))?;
        let (raft_id, me) = (
            status.raft_id,
            Peer {
                node_id: node_id.to_string(),
                addr: status.addr.clone(),
            },
        );
        // `prepare` deletes an existing log. Skip it if there is one: `state` may come from it.
        if !RaftNode::exists(disk, &config.dir) && !disk.exists(&config.dir.join("log")) {
            member_file::prepare(disk, &config.dir)?;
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
        Ok(member_file::save(disk, &config.dir, &Sealer::new(&config.data_key), &member).await?)
    })
}
