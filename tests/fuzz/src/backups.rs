//! What is read from the place where backups are kept: its URL, file names and manifests.

use swarm_backup::layout::{ImageFile, StateFile, VolumeFile};
use swarm_backup::manifest::{Lineage, MANIFEST_FILE, Manifest};
use swarm_proto::lineage::{ANCESTORS_MAX, EPOCHS_MAX};
use swarm_proto::v1::VolumeAncestor;
use swarm_s3::Address;
use swarm_sys::pack::Packer;

/// Reads a manifest. Checks that its lineage is bounded, and survives another backup.
pub fn manifest(json: &[u8]) {
    let mut packer = Packer::new(Vec::new());
    packer.file(MANIFEST_FILE, json).unwrap();
    let archive = zstd::bulk::compress(&packer.finish().unwrap(), 1).unwrap();
    let Ok((
        Manifest {
            id,
            lineage: Some(lineage),
            ..
        },
        _,
    )) = Manifest::read(&*archive)
    else {
        return;
    };
    let (serial, ancestry, claim) = (lineage.serial, lineage.ancestry(), lineage.claim());
    let again = Lineage::new(serial, ancestry.clone(), claim.clone());
    assert_eq!((&again.ancestry(), &again.claim()), (&ancestry, &claim));
    if let Some(point) = &claim.as_of {
        assert!(point.earlier_epochs.len() <= EPOCHS_MAX && point.has_seen(point));
    }
    let restored = ancestry.through(VolumeAncestor {
        volume_id: id.clone(),
        serial,
    });
    assert!(restored.ancestors.len() <= ANCESTORS_MAX && restored.includes(&id, serial));
}

pub fn manifest_seeds() -> Vec<Vec<u8>> {
    [
        r#"{"format":1,"id":"a","name":"db","labels":{"a":"b"},"ownership":null}"#,
        r#"{"format":1,"id":"b","lineage":{"serial":18446744073709551615,"first_serial":8,"ancestors":[["a",7]],
        "slots":[["db",1],["agent",0]],"cluster":"c","history":[[200,210],[0,15]]}}"#,
    ]
    .map(Vec::from)
    .to_vec()
}

/// Parses a path within a destination. Checks that an accepted one names the file that would be
/// read or pruned for it, and that this lies inside the destination.
pub fn file_name(data: &[u8]) {
    let text = &*String::from_utf8_lossy(data);
    let paths = [
        VolumeFile::parse(text).map(|file| file.path()),
        StateFile::parse(text).map(|file| file.path()),
        ImageFile::parse(text).map(|file| file.path()),
    ];
    for path in paths.into_iter().flatten() {
        assert_eq!(path, text);
        assert!(path.split('/').all(|part| !matches!(part, "" | "." | "..")));
    }
}

pub fn file_name_seeds() -> Vec<Vec<u8>> {
    [
        "volumes/db/20260102T030405Z_abc_h_1.tar.zst.age",
        "volumes/../20260102T030405Z_abc_h1.tar.zst.age",
        "swarm-20260102T030405Z-abc.backup",
        "images/0123abcd.tar.zst.age",
        "images/01-23.tar.zst.age",
        "images/0123abcd_key_manager.tar.zst.age",
    ]
    .map(Vec::from)
    .to_vec()
}

/// Checks that an address parses to the same value once it is printed, as a schedule stores it.
pub fn s3_address(data: &[u8]) {
    let Ok(address) = String::from_utf8_lossy(data).parse::<Address>() else {
        return;
    };
    let printed = address.to_string();
    assert!(!printed.contains(char::is_control));
    assert_eq!(printed.parse().as_ref(), Ok(&address));
    let (parent, name) = address.split();
    assert_eq!(parent.join(&name), address);
}

pub fn s3_address_seeds() -> Vec<Vec<u8>> {
    let longest = format!("s3://b/{}?endpoint=a.example", "x".repeat(486));
    [
        "s3://bucket",
        "s3://a.b//my dir/x/?region=eu-west-1",
        "s3://b/p?endpoint=http://127.0.0.1:8333/s3/&addressing=path",
        "s3://b?endpoint=https%3A%2F%2F[fd00::1]:9000",
        "s3://b?endpoint=a.example/s3//&addressing=virtual",
        &longest,
    ]
    .map(Vec::from)
    .to_vec()
}
