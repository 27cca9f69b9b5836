//! Tests of the codec, and the exact bytes of every openraft type that is stored or sent.
//!
//! Released versions have written these bytes to disk, and exchange them during a rolling upgrade.
//! If a new openraft fails a test here, convert its type to the old layout; never edit the bytes.

use std::collections::{BTreeMap, BTreeSet};

use openraft::Membership;
use openraft::entry::RaftEntry as _;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use swarm_proto::v1::rejection::Code;

use super::*;
use crate::messages::{AppendResponse, Candidacy};

#[test]
fn commands_and_outcomes_survive_the_codec() {
    let transaction = Transaction {
        proposer: "node".into(),
        ..Default::default()
    };
    let command = Command::new(&transaction);
    let back: Command = decode(&encode(&command).unwrap()).unwrap();
    assert_eq!(back.transaction().unwrap(), transaction);

    let refused = Outcome(Err(Rejection {
        code: Code::NameTaken.into(),
        message: "taken".into(),
        action: 1,
    }));
    for outcome in [Outcome(Ok(())), refused] {
        let back: Outcome = decode(&encode(&outcome).unwrap()).unwrap();
        assert_eq!(back, outcome);
    }
}

#[test]
fn a_newer_format_is_refused_with_an_explanation() {
    let error = decode::<u64>(&[9, 1]).unwrap_err();
    assert!(error.to_string().contains("newer"), "{error}");
    assert!(matches!(decode::<u64>(&[]), Err(CodecError::Empty)));
}

/// Asserts that `value` encodes to `hex`, and that those bytes decode to the same value.
#[track_caller]
fn assert_bytes<T: Serialize + DeserializeOwned + fmt::Debug>(value: &T, hex: &str) {
    let bytes = encode(value).unwrap();
    let found: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(found.concat(), hex, "{value:?}");
    let decoded: T = decode(&bytes).unwrap();
    assert_eq!(format!("{decoded:?}"), format!("{value:?}"));
}

fn log_id(term: u64, index: u64) -> LogId {
    openraft::testing::log_id::<TypeConfig>(term, 0, index)
}

fn leader() -> Vote {
    Vote::new_committed(7, 2)
}

fn candidate() -> Vote {
    Vote::new(8, 3)
}

/// Returns a joint configuration with one learner, and its encoding.
fn membership() -> (Membership<u64, Peer>, &'static str) {
    let peer = |id| Peer {
        node_id: format!("n{id}"),
        addr: format!("h:{id}"),
    };
    let nodes: BTreeMap<u64, Peer> = (2..=5).map(|id| (id, peer(id))).collect();
    let voters = vec![BTreeSet::from([2, 3]), BTreeSet::from([2, 4])];
    let hex = "020202030202040402026e3203683a3203026e3303683a3304026e3403683a3405026e3503683a35";
    (Membership::new(voters, nodes).unwrap(), hex)
}

fn entries() -> [Entry; 2] {
    let command = Command::new(&Transaction::default());
    [
        Entry::new_blank(log_id(7, 300)),
        Entry::new_normal(log_id(7, 301), command),
    ]
}

#[test]
fn log_contents_keep_their_bytes() {
    assert_bytes(&leader(), "0107010201");
    assert_bytes(&candidate(), "0108010300");
    assert_bytes(&log_id(7, 300), "0107ac02");
    let [blank, normal] = entries();
    assert_bytes(&blank, "0107ac0200");
    assert_bytes(&normal, "0107ad020100");
    let (members, hex) = membership();
    let change = Entry::new_membership(log_id(7, 302), members);
    assert_bytes(&change, &format!("0107ae0202{hex}"));
}

#[test]
fn snapshots_keep_their_bytes() {
    let (members, hex) = membership();
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(7, 303)),
        last_membership: StoredMembership::new(Some(log_id(7, 302)), members),
    };
    assert_bytes(&meta, &format!("010107af020107ae02{hex}00"));
    assert_bytes(&SnapshotMeta::default(), "010000000000");
    assert_bytes(&SnapshotResponse::<TypeConfig>::new(leader()), "0107010201");
}

#[test]
fn appends_keep_their_bytes() {
    type Response = AppendResponse;
    let request = AppendEntriesRequest::<TypeConfig> {
        vote: leader(),
        prev_log_id: Some(log_id(6, 299)),
        entries: entries().into(),
        leader_commit: Some(log_id(5, 9)),
    };
    assert_bytes(&request, "01070102010106ab020207ac020007ad020100010509");
    assert_bytes(&Response::Success, "0100");
    assert_bytes(
        &Response::PartialSuccess(Some(log_id(7, 300))),
        "01010107ac02",
    );
    assert_bytes(&Response::Conflict, "0102");
    assert_bytes(&Response::HigherVote(candidate()), "010308010300");
    assert_bytes(
        &Response::HintedConflict(vec![log_id(7, 300)]),
        "01040107ac02",
    );
}

#[test]
fn elections_keep_their_bytes() {
    let last_log_id = Some(log_id(7, 300));
    let request = |is_transfer: bool| {
        Candidacy::from(VoteRequest {
            vote: candidate(),
            last_log_id,
            leadership_transfer_from: is_transfer.then(leader),
        })
    };
    assert_bytes(&request(false), "01080103000107ac0200");
    assert_bytes(&request(true), "01080103000107ac0201");
    let response = VoteResponse::<TypeConfig>::new(candidate(), last_log_id, true);
    assert_bytes(&response, "0108010300010107ac02");
}

#[test]
fn leadership_transfers_keep_their_bytes() {
    type Response = TransferLeaderResponse<TypeConfig>;
    let last = Some(log_id(7, 300));
    let request = TransferLeaderRequest::<TypeConfig>::new(leader(), 3, last);
    assert_bytes(&request, "0107010201030107ac02");
    assert_bytes::<Response>(&Ok(()), "0100");
    let changed = TransferLeaderError::VoteChanged {
        expected: leader(),
        actual: candidate(),
    };
    assert_bytes::<Response>(&Err(changed), "0101000701020108010300");
    let behind = TransferLeaderError::LogNotFlushed {
        expected: last,
        actual: None,
    };
    assert_bytes::<Response>(&Err(behind), "0101010107ac0200");
}
