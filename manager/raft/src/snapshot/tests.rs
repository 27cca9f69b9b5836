//! Tests of `snapshot.rs`.

use super::*;
use futures::FutureExt as _;
use openraft::vote::RaftLeaderIdExt as _;
use swarm_disk::SystemDisk;
use swarm_identity::DataKey;

fn meta(index: u64) -> SnapshotMeta {
    let term = openraft::impls::leader_id_std::LeaderId::<u64, u64>::new_committed(1, 1);
    SnapshotMeta {
        last_log_id: Some(LogId {
            leader_id: term,
            index,
        }),
        ..SnapshotMeta::default()
    }
}

/// Returns the state after an empty transaction at `index`.
fn state(index: u64) -> State {
    let empty = swarm_store::testing::transaction([]);
    State::default().apply(index, &empty).unwrap().state
}

async fn save(snapshots: &Snapshots, index: u64) {
    let state = state(index);
    snapshots.save(&meta(index), state.pieces()).await.unwrap();
}

#[tokio::test]
async fn the_newest_snapshot_survives_and_older_ones_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let sealer = Sealer::new(&DataKey::random());
    let (snapshots, found) =
        Snapshots::open(SystemDisk::shared(), dir.path(), sealer.clone()).unwrap();
    assert!(found.is_none());
    for index in [10, 20, 15] {
        save(&snapshots, index).await;
    }
    std::fs::write(dir.path().join("00000000000000000030.writing"), b"half").unwrap();

    let (snapshots, found) = Snapshots::open(SystemDisk::shared(), dir.path(), sealer).unwrap();
    let found = found.unwrap();
    assert_eq!(found.meta, meta(20));
    assert_eq!(found.state, state(20));
    assert_eq!(snapshots.last(), meta(20).last_log_id);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn a_closed_snapshot_directory_deletes_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let sealer = Sealer::new(&DataKey::random());
    let (snapshots, _) = Snapshots::open(SystemDisk::shared(), dir.path(), sealer.clone()).unwrap();
    save(&snapshots, 10).await;
    let writing = snapshots.writing.clone().acquire_owned().await.unwrap();
    let mut close = Box::pin(snapshots.close());
    assert!(
        close.as_mut().now_or_never().is_none(),
        "one is being written"
    );
    drop(writing);
    close.await;
    let (next, _) = Snapshots::open(SystemDisk::shared(), dir.path(), sealer).unwrap();
    save(&snapshots, 20).await;
    let (found, records) = next.newest_records().unwrap().unwrap();
    assert_eq!((found, &records[..]), (meta(10), &state(10).encode()[..]));
}

#[tokio::test]
async fn a_damaged_snapshot_is_refused_with_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let sealer = Sealer::new(&DataKey::random());
    let (snapshots, _) = Snapshots::open(SystemDisk::shared(), dir.path(), sealer.clone()).unwrap();
    save(&snapshots, 10).await;
    let file = std::fs::read_dir(dir.path()).unwrap().next().unwrap();
    let path = file.unwrap().path();
    let whole = std::fs::read(&path).unwrap();
    for offset in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[offset] ^= 1;
        std::fs::write(&path, damaged).unwrap();
        let error = Snapshots::open(SystemDisk::shared(), dir.path(), sealer.clone())
            .err()
            .unwrap();
        let name = path.file_name().unwrap().to_str().unwrap();
        assert!(error.to_string().contains(name), "{error}");
    }
}

/// Returns a state that is large enough for several pieces.
fn large() -> State {
    use swarm_store::testing::{create, node, transaction};
    let nodes = (0..300).map(|number| {
        let mut node = node(&format!("node{number}"), "10.0.0.1");
        let spec = node.spec.get_or_insert_default();
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert("long".to_owned(), "x".repeat(4000));
        create(node)
    });
    let state = State::default().apply(1, &transaction(nodes)).unwrap();
    state.state
}

fn file_of(state: &State, sealer: &Sealer) -> Vec<u8> {
    let meta = meta(1);
    let parts = sealed(sealer, &meta, state.pieces()).unwrap();
    parts.collect::<Vec<_>>().concat()
}

#[test]
fn pieces_give_the_state_and_the_same_bytes() {
    let state = large();
    let sealer = Sealer::new(&DataKey::random());
    let bytes = file_of(&state, &sealer);
    let open = || SnapshotFile::open(&sealer, &bytes).unwrap();
    let restored = open().restore().unwrap();
    assert_eq!(restored.state, state);
    assert_eq!(restored.meta, meta(1));
    let (read, records) = open().records().unwrap();
    assert_eq!(read, meta(1));
    assert_eq!(records, state.encode());
    assert_eq!(restored.bytes, records.len() as u64);
}

#[test]
fn missing_reordered_duplicated_and_foreign_pieces_are_detected() {
    let state = large();
    let sealer = Sealer::new(&DataKey::random());
    let bytes = file_of(&state, &sealer);
    let EncodedState::Pieces(pieces) = SnapshotFile::open(&sealer, &bytes).unwrap().state else {
        panic!("of this version");
    };
    let ranges: Vec<_> = pieces
        .ranges
        .into_iter()
        .map(|(_, sealed)| sealed.start - LENGTH..sealed.end)
        .collect();
    assert!(ranges.len() > 3, "{} pieces", ranges.len());
    let (one, two) = (ranges[0].clone(), ranges[1].clone());
    let cut = |from: usize, to: usize| [&bytes[..from], &bytes[to..]].concat();
    let last = ranges.last().unwrap().end;
    let twice = [&bytes[..one.end], &bytes[one.start..]].concat();
    let swapped = [
        &bytes[..one.start],
        &bytes[two.clone()],
        &bytes[one.clone()],
        &bytes[two.end..],
    ];
    // The same pieces, sealed with the same key.
    let other = file_of(&state, &sealer);
    let foreign = [&bytes[..one.start], &other[one.clone()], &bytes[one.end..]].concat();
    let short = [&bytes[..one.start], &[2, 0, 0, 0, 7, 7], &bytes[one.end..]].concat();
    for (what, file) in [
        ("one is missing", cut(one.start, one.end)),
        ("the end is missing", bytes[..last].to_vec()),
        ("all but the first are missing", cut(one.start, last)),
        ("one is there twice", twice),
        ("two are swapped", swapped.concat()),
        ("one is another file's", foreign),
        ("one is too short to be sealed", short),
    ] {
        let read = SnapshotFile::open(&sealer, &file).and_then(SnapshotFile::restore);
        assert!(read.is_err(), "{what}");
    }
    for length in 0..bytes.len().min(600) {
        assert!(SnapshotFile::open(&sealer, &bytes[..length]).is_err());
    }
}

#[test]
fn a_version_1_snapshot_file_is_read() {
    let (sealer, state) = (Sealer::new(&DataKey::random()), state(7));
    let encoded_meta = encode(&meta(7)).unwrap();
    let length = u32::try_from(encoded_meta.len()).unwrap().to_le_bytes();
    let plain = [&length[..], &encoded_meta, &state.encode()].concat();
    let file = [&MAGIC_ONE[..], &sealer.seal(MAGIC_ONE, &plain)].concat();
    let restored = SnapshotFile::open(&sealer, &file).unwrap().restore();
    let restored = restored.unwrap();
    assert_eq!((restored.meta, restored.state), (meta(7), state));
}
