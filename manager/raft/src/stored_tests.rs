//! Replays the logs of all earlier versions, archived in `tests/cases/stored`, up to today's level.

use std::path::Path;
use std::process::Command;

use openraft::{EntryPayload, RaftLogReader as _};
use swarm_identity::{Identity, KeyStore};
use swarm_proto::level::LEVEL;
use swarm_proto::v1::Transaction;
use swarm_store::State;

use crate::config::RaftConfig;
use crate::error::FatalReporter;
use crate::node::open;

/// Returns the archive's snapshot, and the transactions after it by log index.
async fn read(archive: &Path) -> (State, Vec<(u64, Transaction)>) {
    let dir = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive).arg("-C").arg(dir.path());
    assert!(
        tar.args(["--wildcards", "*raft/*", "*certificates/*"])
            .status()
            .unwrap()
            .success()
    );
    let keys = KeyStore::new(dir.path().join("certificates"));
    let keys = keys.load().unwrap().unwrap();
    let identity = Identity::new(keys.material).unwrap();
    let config = RaftConfig::new(dir.path().join("raft"), "", identity, keys.data_key);
    let opened = open(&config, config.threads.blocking(), FatalReporter::new());
    let (mut log, writer, machine) = opened.await.unwrap();
    let snapshot = State::clone(&machine.store().state());
    let entries = log.try_get_log_entries(snapshot.index() + 1..).await;
    writer.close().await;
    let transactions = entries
        .unwrap()
        .into_iter()
        .filter_map(|entry| match entry.payload {
            EntryPayload::Normal(command) => {
                Some((entry.log_id.index, command.transaction().unwrap()))
            }
            _ => None,
        });
    (snapshot, transactions.collect())
}

fn commit(state: State, (index, transaction): &(u64, Transaction)) -> State {
    match state.apply(*index, transaction) {
        Ok(applied) => applied.state,
        Err(_) => state.after_rejection(*index, transaction),
    }
}

#[tokio::test]
async fn every_archive_migrates_to_the_same_bytes_wherever_a_snapshot_is_taken() {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/cases/stored");
    let archives = stored.read_dir().unwrap().map(|it| it.unwrap().path());
    let archives: Vec<_> = archives
        .filter(|it| it.extension().is_some_and(|it| it == "gz"))
        .collect();
    assert!(!archives.is_empty());
    for archive in archives {
        let (snapshot, mut log) = read(&archive).await;
        // The second raise is that of the next leader, if the first has died before it saw its own.
        let last = log.last().map_or(snapshot.index(), |(index, _)| *index);
        let raise = Transaction {
            level: LEVEL,
            ..Transaction::default()
        };
        log.extend([(last + 1, raise.clone()), (last + 2, raise)]);
        let migrated = log.iter().fold(snapshot.clone(), commit);
        assert_eq!(migrated.feature_level(), LEVEL, "{archive:?}");
        assert!(migrated.services().next().is_some(), "{archive:?}");
        for service in migrated.services() {
            assert!(!(service.protects_mounts || service.binds_directories || service.keeps_data));
        }
        let expected = migrated.encode();
        let mut state = snapshot;
        for (at, entry) in log.iter().enumerate() {
            let restarted = State::decode(&state.encode()).unwrap();
            let replayed = log[at..].iter().fold(restarted, commit);
            assert!(
                replayed.encode() == expected,
                "{archive:?}: snapshot before entry {}",
                entry.0
            );
            state = commit(state, entry);
        }
    }
}
