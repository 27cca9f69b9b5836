//! Tests of `snapshot.rs`.

use swarm_proto::KINDS;
use swarm_proto::v1::{
    Annotations, Certificate, ClusterContainer, ClusterImage, Config, DataCopy, FileSpec, Object,
    ObjectKind, Secret, StackRevision, StagedPart, VolumeRestore,
};

use super::*;
use crate::Consensus as _;
use crate::testing::{
    LocalConsensus, cluster, create, network, node, service, task, transaction, volume, volume_move,
};

/// Offset of the format: after the record's length, the header's tag and length, and the field's
/// tag.
const FORMAT_AT: usize = 4;

#[test]
fn formats_one_and_two_are_read() {
    let objects = [
        create(cluster("c")),
        create(network("n", "net", "10.0.0.0/24")),
        create(service("s", "web", &["n"])),
        create(task("t", "s", &["n"])),
    ];
    let state = State::default()
        .apply(1, &transaction(objects))
        .unwrap()
        .state;
    let current = state.encode();
    assert_eq!(current[FORMAT_AT], 3);
    // The cursor 10.0.0.4 of network "n": as text, and as a packed, little-endian fixed32.
    let as_text = b"\x0f\x1a\x0d\x0a\x01n\x12\x0810.0.0.4";
    let as_number = b"\x0b\x1a\x09\x0a\x01n\x12\x04\x04\x00\x00\x0a";
    let mut parts = current.windows(as_text.len());
    let at = parts.position(|part| part == as_text).unwrap();
    let mut old = [&current[..at], as_number, &current[at + as_text.len()..]].concat();
    for format in [1, 2] {
        old[FORMAT_AT] = format;
        assert_eq!(State::decode(&old).unwrap(), state);
    }
}

#[test]
fn a_snapshot_with_a_higher_feature_level_is_refused() {
    let newer = State {
        level: LEVEL + 1,
        ..State::default()
    };
    let error = State::decode(&newer.encode()).unwrap_err();
    assert!(matches!(error, DecodeError::FeatureLevel { needed } if needed == LEVEL + 1));
    assert!(error.to_string().contains("upgrade this manager"));
}

#[test]
fn a_duplicate_object_is_reported_as_damage() {
    let empty = State::default().encode();
    let (_, end) = split_record(&empty).expect("a header");
    let header = &empty[..empty.len() - end.len()];
    let network = network("n", "net", "10.0.0.0/24");
    for object in [
        Object::from(cluster("c")),
        node("w1", "10.0.0.1").into(),
        network.into(),
        service("s", "web", &[]).into(),
        task("t", "s", &[]).into(),
        volume("v", "data", "w1", &[]).into(),
        volume_move("m", "v", "w1", "w2").into(),
    ] {
        let record = SnapshotRecord {
            record: Some(snapshot_record::Record::Object(object)),
            spec: SnapshotSpec::Own.into(),
        };
        let mut bytes = header.to_vec();
        for _ in 0..2 {
            let more = record.encode_length_delimited(&mut bytes);
            more.expect("grows");
        }
        let error = State::decode(&bytes).expect_err("damaged").to_string();
        assert!(error.starts_with("the snapshot is damaged: "), "{error}");
        assert!(!error.contains("cut off"), "{error}");
    }
}

#[test]
fn objects_of_every_kind_are_read_back() {
    let file = |name: &str| {
        Some(FileSpec {
            annotations: Some(Annotations {
                name: name.to_owned(),
                ..Annotations::default()
            }),
            ..FileSpec::default()
        })
    };
    // Two kinds may have the same name.
    let objects = [
        Object::from(cluster("c")),
        node("n", "192.0.2.1").into(),
        network("net", "same", "10.0.0.0/24").into(),
        Secret {
            id: "se".into(),
            spec: file("same"),
            ..Secret::default()
        }
        .into(),
        Config {
            id: "co".into(),
            spec: file("same"),
            ..Config::default()
        }
        .into(),
        service("s", "same", &[]).into(),
        task("t", "s", &[]).into(),
        ClusterContainer {
            id: "cc".into(),
            name: "same".into(),
            node_id: "n".into(),
            ..ClusterContainer::default()
        }
        .into(),
        StackRevision {
            id: "sr".into(),
            stack: "shop".into(),
            number: 1,
            ..StackRevision::default()
        }
        .into(),
        StagedPart {
            id: "sp".into(),
            actions: vec![create(network("later", "later", ""))],
            ..StagedPart::default()
        }
        .into(),
        volume("v", "same", "n", &[("same", 1)]).into(),
        volume_move("m", "v", "n", "other").into(),
        Certificate {
            id: "ce".into(),
            host: "shop.example".into(),
            ..Certificate::default()
        }
        .into(),
        ClusterImage {
            id: "im".into(),
            name: "docker.io/library/shop:1".into(),
            digest: format!("sha256:{}", "a".repeat(64)),
            ..ClusterImage::default()
        }
        .into(),
        DataCopy {
            id: "dc".into(),
            volume_name: "same".into(),
            node_id: "n".into(),
            ..DataCopy::default()
        }
        .into(),
        VolumeRestore {
            id: "vr".into(),
            ..VolumeRestore::default()
        }
        .into(),
    ];
    let kinds: Vec<_> = objects.iter().map(Object::kind).collect();
    assert_eq!(kinds, KINDS, "one of each");
    let cluster = LocalConsensus::new();
    cluster.write(objects.map(create)).expect("they are new");
    let state = cluster.store().state();
    let read = State::decode(&state.encode()).expect("whole");
    assert_eq!(read.encode(), state.encode());
    assert_eq!(
        read.resolve(ObjectKind::Config, "same").as_deref(),
        Ok("co")
    );
}

#[test]
fn a_duplicate_name_is_reported_as_damage() {
    let mut state = State::default();
    for id in ["s1", "s2"] {
        let restored = AnyObject::Service(Arc::new(service(id, "web", &[]))).restore(&mut state);
        restored.expect("another ID");
    }
    let error = State::decode(&state.encode()).expect_err("damaged");
    let sentence = "the snapshot is damaged: two objects have the same name";
    assert_eq!(error.to_string(), sentence);
}

#[test]
fn a_reference_to_a_missing_service_spec_is_reported_as_damage() {
    let task = SnapshotRecord {
        record: Some(snapshot_record::Record::Object(task("t", "s", &[]).into())),
        spec: SnapshotSpec::Services.into(),
    };
    let empty = State::default().encode();
    let (_, end) = split_record(&empty).expect("a header");
    let mut bytes = empty[..empty.len() - end.len()].to_vec();
    task.encode_length_delimited(&mut bytes).expect("grows");
    let error = State::decode(&bytes).expect_err("damaged").to_string();
    assert_eq!(
        error,
        "the snapshot is damaged: a task refers to a missing service spec"
    );
}
