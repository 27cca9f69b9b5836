//! Tests of the volume store on a real directory. Nothing here mounts a file system.

mod copies;

use std::fs;

use futures::FutureExt as _;
use swarm_disk::{SystemDisk, Threads};
use swarm_proto::v1::{
    HistoryPoint, Mount, SlotClaim, StoredStandby, VolumeAncestor, VolumeAncestry,
};
use tempfile::TempDir;

use super::*;
use crate::copies::Assignment;
use crate::error::ErrorKind;

async fn store(root: &TempDir, kind: &str) -> Opened {
    let dir = root.path().join(kind);
    let opened = RecordStore::open(dir, SystemDisk::shared(), Threads::Dedicated).await;
    opened.unwrap()
}

async fn open(root: &TempDir) -> Arc<Volumes> {
    let (index, removed) = (store(root, "index").await, store(root, "removed").await);
    let path = |name| root.path().join(name);
    let opened = Volumes::open(path("volumes"), path("plugins"), index, removed).await;
    opened.unwrap()
}

fn named(name: &str) -> Volume {
    Volume {
        name: name.to_owned(),
        ..Volume::default()
    }
}

/// Returns a store with the volume "db", which has one file.
async fn with_db() -> (TempDir, Arc<Volumes>, Volume) {
    let root = tempfile::tempdir().unwrap();
    let volumes = open(&root).await;
    let (db, _) = volumes.ensure(named("db")).await.unwrap();
    fs::write(volumes.path("db").join("row"), "old").unwrap();
    (root, volumes, db)
}

async fn assign(volumes: &Arc<Volumes>, role: VolumeRole) -> Result<()> {
    let assignment = Assignment {
        role,
        reserved_for: "shop".to_owned(),
        moved_to: "h2".to_owned(),
        ..Assignment::default()
    };
    volumes.assign("db", assignment, BTreeSet::new()).await
}

async fn remove(volumes: &Arc<Volumes>, name: &str) -> Result<()> {
    volumes.detach(name, true, |_| Ok(())).await.map(drop)
}

fn row(volumes: &Volumes, name: &str) -> String {
    fs::read_to_string(volumes.path(name).join("row")).unwrap()
}

#[tokio::test]
async fn the_identity_stays_with_the_data_when_the_index_is_lost() {
    let (root, _, db) = with_db().await;
    fs::remove_file(root.path().join("index/db")).unwrap();
    assert_eq!(open(&root).await.all(), [db]);
}

#[tokio::test]
async fn a_damaged_record_is_repaired_from_the_index() {
    let (root, volumes, db) = with_db().await;
    fs::write(root.path().join("volumes/db/record"), [0xff]).unwrap();
    assert!(volumes.ensure(named("db")).await.is_err());
    assert_eq!(open(&root).await.get("db"), Ok(db));
}

#[tokio::test]
async fn a_volume_of_an_older_release_gets_an_identity_once() {
    let root = tempfile::tempdir().unwrap();
    let (index, _) = store(&root, "index").await;
    index.write("db", &named("db")).await.unwrap();
    fs::create_dir_all(root.path().join("volumes/db/_data")).unwrap();
    let first = open(&root).await.get("db").unwrap();
    assert_eq!(first.identity.len(), 64);
    // The older release runs again and assigns the volume.
    let assigned = Volume {
        ownership: Some(VolumeOwnership::default()),
        ..named("db")
    };
    index.write("db", &assigned).await.unwrap();
    let second = open(&root).await.get("db").unwrap();
    assert_eq!(second.identity, first.identity);
    assert_eq!(second.ownership, assigned.ownership);
}

#[tokio::test]
async fn vanished_data_is_not_reported_and_is_recreated_with_a_new_identity() {
    for vanishing in ["volumes", "volumes/db", "volumes/db/_data"] {
        let (root, volumes, db) = with_db().await;
        fs::rename(root.path().join(vanishing), root.path().join("away")).unwrap();
        assert_eq!(volumes.report(), Default::default());
        assert!(volumes.find("db").unwrap().missing);
        let error = volumes.acquire("db", &"task".into()).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::NotFound);
        let (again, new) = open(&root).await.ensure(named("db")).await.unwrap();
        assert!(new && again.identity != db.identity);
    }
}

#[tokio::test]
async fn a_disk_that_is_mounted_late_brings_its_identities_back() {
    let (root, _, db) = with_db().await;
    let (dir, away) = (root.path().join("volumes"), root.path().join("away"));
    fs::rename(&dir, &away).unwrap();
    let volumes = open(&root).await;
    fs::rename(away, dir).unwrap();
    assert_eq!(volumes.ensure(named("db")).await, Ok((db, false)));
}

#[tokio::test]
async fn a_removal_is_reported_until_it_is_acknowledged() {
    let (root, volumes, db) = with_db().await;
    remove(&volumes, "db").await.unwrap();
    let volumes = open(&root).await;
    assert_eq!(volumes.report().removed, [db.id()]);
    volumes.acknowledge_removed(&[db.id()]).await.unwrap();
    assert_eq!(open(&root).await.report(), Default::default());
}

#[tokio::test]
async fn the_report_shows_use_and_size() {
    let (_root, volumes, _) = with_db().await;
    let details = || volumes.report().copies.remove(0).details.unwrap();
    let mut changes = volumes.changes();
    tokio::spawn(volumes.clone().keep_measuring());
    volumes.acquire("db", &"task".into()).await.unwrap();
    assert!(details().in_use && details().last_used_at.is_some());
    for directory in 0..100 {
        let directory = volumes.path("db").join(directory.to_string());
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("file"), "x").unwrap();
    }
    volumes.release(&"task".into()).await;
    while details().size_bytes != Some(103) {
        changes.changed().await.unwrap();
    }
    assert!(!details().in_use);
}

#[tokio::test]
async fn roles_restrict_mounts_and_removal() {
    let (_root, volumes, _) = with_db().await;
    let user = ContainerId::from("user");
    let mount = |read_only| Mount {
        source: "db".to_owned(),
        read_only,
        ..Mount::default()
    };
    assign(&volumes, VolumeRole::Moving).await.unwrap();
    assert!(
        volumes
            .acquire_standalone(&mount(false), &user)
            .await
            .is_err()
    );
    let error = remove(&volumes, "db").await.unwrap_err();
    assert!(error.message.contains("swarm volume move --cancel db"));
    volumes.acquire("db", &user).await.unwrap();
    assert!(assign(&volumes, VolumeRole::Frozen).await.is_err());
    volumes.release(&user).await;

    assign(&volumes, VolumeRole::Frozen).await.unwrap();
    assert!(volumes.acquire("db", &user).await.is_err());
    assert!(volumes.ensure(named("db")).await.is_err());

    assign(&volumes, VolumeRole::Superseded).await.unwrap();
    let error = volumes.acquire("db", &user).await.unwrap_err();
    assert!(error.message.contains("has moved to node h2"), "{error}");
    assert!(
        volumes
            .acquire_standalone(&mount(false), &user)
            .await
            .is_err()
    );
    volumes
        .acquire_standalone(&mount(true), &user)
        .await
        .unwrap();
    volumes.release(&user).await;
    remove(&volumes, "db").await.unwrap();
    assert_eq!(volumes.report(), Default::default(), "no tombstone");
}

#[tokio::test]
async fn promotion_keeps_the_superseded_copy_under_another_name() {
    let (root, volumes, db) = with_db().await;
    let returning = Volume {
        generation: 2,
        ..db
    };
    assert!(volumes.stage(returning.clone()).await.is_err());
    assign(&volumes, VolumeRole::Superseded).await.unwrap();
    let staged = volumes.stage(returning.clone()).await.unwrap();
    fs::write(staged.data.join("row"), "new").unwrap();
    assert!(volumes.ensure(named("db")).await.is_err());
    assert!(
        volumes.stage(named("db")).await.is_err(),
        "another identity"
    );
    volumes.ensure(named("db.superseded-0")).await.unwrap();

    let volumes = open(&root).await;
    assert_eq!(volumes.staged(), [staged]);
    volumes.promote("db").await.unwrap();
    assert_eq!(volumes.get("db"), Ok(returning));
    assert_eq!(row(&volumes, "db"), "new");
    assert_eq!(row(&volumes, "db.superseded-0-2"), "old");
    let kept = volumes.get("db.superseded-0-2").unwrap();
    assert_eq!(kept.role(), VolumeRole::Superseded);
    assert_ne!(kept.identity, volumes.get("db").unwrap().identity);
    assert!(volumes.staged().is_empty());
}

#[tokio::test]
async fn replacing_the_data_keeps_the_identity_and_the_former_data() {
    let (_root, volumes, db) = with_db().await;
    let staged = volumes.stage_replacement(named("db")).await.unwrap();
    fs::write(staged.data.join("row"), "new").unwrap();
    volumes.acquire("db", &"task".into()).await.unwrap();
    let refused = volumes.replace_data("db").await.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Conflict);
    volumes.release(&"task".into()).await;
    let replaced = volumes.replace_data("db").await.unwrap();
    assert_eq!(replaced.identity, db.identity);
    assert_eq!(row(&volumes, "db"), "new");
    assert_eq!(row(&volumes, "db.superseded-0"), "old");
    let former = volumes.get("db.superseded-0").unwrap();
    assert!(former.role() == VolumeRole::Superseded && former.identity != db.identity);
    assert_eq!(volumes.staged(), []);
}

#[tokio::test]
async fn only_a_superseded_copy_is_set_aside() {
    let (_root, volumes, db) = with_db().await;
    volumes.set_aside("db").await.unwrap();
    assert_eq!(volumes.all(), [db]);
    assign(&volumes, VolumeRole::Superseded).await.unwrap();
    volumes.set_aside("db").await.unwrap();
    assert!(volumes.ensure(named("db")).await.unwrap().1);
    assert_eq!(row(&volumes, "db.superseded-0"), "old");
}

#[tokio::test]
async fn staging_never_replaces_data_that_has_no_record() {
    let (root, volumes, _) = with_db().await;
    fs::remove_file(root.path().join("volumes/db/record")).unwrap();
    assert!(volumes.stage(named("db")).await.is_err());
    assert_eq!(row(&volumes, "db"), "old");
}

#[tokio::test]
async fn leaving_the_swarm_thaws_copies_and_keeps_staged_ones() {
    let (_root, volumes, db) = with_db().await;
    assign(&volumes, VolumeRole::Frozen).await.unwrap();
    volumes.stage(named("other")).await.unwrap();
    assert!(!volumes.is_abandoned("other"));
    volumes.leave_swarm().await.unwrap();
    let thawed = volumes.get("db").unwrap();
    assert_eq!(thawed, Volume { thawed: true, ..db });
    assert!(thawed.to_copy(false, None).frozen);
    assign(&volumes, VolumeRole::Active).await.unwrap();
    assert!(!volumes.get("db").unwrap().to_copy(false, None).frozen);
    let error = volumes.ensure(named("other")).await.unwrap_err();
    assert!(error.message.contains("swarm volume rm --force other"));
    volumes.discard("other").await.unwrap();
    volumes.ensure(named("other")).await.unwrap();
}

#[tokio::test]
async fn a_cancelled_acquisition_leaves_no_user() {
    let (_root, volumes, _) = with_db().await;
    let task = ContainerId::from("task");
    if volumes.acquire("db", &task).now_or_never().is_none() {
        assert!(volumes.taken().is_empty());
    }
}

#[tokio::test]
async fn another_driver_and_an_unknown_scope_are_refused() {
    let (_root, volumes, _) = with_db().await;
    let other = Volume {
        driver: "rclone".to_owned(),
        ..named("db")
    };
    let error = volumes.ensure(other).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Conflict);
    let mut labelled = named("new");
    labelled
        .labels
        .insert("swarm.scope".to_owned(), "global".to_owned());
    let error = volumes.ensure(labelled).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
}

#[tokio::test]
async fn discarding_an_abandoned_copy_wakes_waiters_and_keeps_the_superseded_one() {
    let (root, volumes, db) = with_db().await;
    assign(&volumes, VolumeRole::Superseded).await.unwrap();
    volumes.stage(db).await.unwrap();
    assert_eq!(volumes.discard_abandoned("db").await, Ok(false));
    let volumes = open(&root).await;
    let changes = volumes.changes();
    assert_eq!(volumes.discard_abandoned("db").await, Ok(true));
    assert!(changes.has_changed().unwrap());
    assert_eq!(volumes.staged(), []);
    assert_eq!(row(&volumes, "db"), "old");
}

#[tokio::test]
async fn a_received_copy_that_is_kept_frees_its_name_and_knows_its_volume() {
    let (root, volumes, db) = with_db().await;
    assign(&volumes, VolumeRole::Superseded).await.unwrap();
    let received = Volume {
        generation: 3,
        ..db.clone()
    };
    let staged = volumes.stage(received).await.unwrap();
    fs::write(staged.data.join("row"), "new").unwrap();
    assert_eq!(volumes.keep("db").await.unwrap(), "db.superseded-2");

    let volumes = open(&root).await;
    assert_eq!(volumes.staged(), []);
    assert_eq!(row(&volumes, "db"), "old");
    assert_eq!(row(&volumes, "db.superseded-2"), "new");
    let kept = volumes.get("db.superseded-2").unwrap();
    assert_eq!(kept.role(), VolumeRole::Superseded);
    let origin = kept.origin.unwrap();
    assert_eq!((origin.identity, origin.generation), (db.identity, 2));
}

#[tokio::test]
async fn a_failed_exchange_leaves_no_superseded_volume() {
    let (root, volumes, db) = with_db().await;
    let staged = volumes.stage_replacement(named("db")).await.unwrap();
    fs::remove_dir(staged.data).unwrap();
    assert!(volumes.replace_data("db").await.is_err());
    assert_eq!(volumes.all(), [db]);
    assert!(!root.path().join("volumes/db.superseded-0").exists());
    assert_eq!(row(&volumes, "db"), "old");
}

#[tokio::test]
async fn reviving_prefers_a_newer_standby_only_if_it_is_of_the_same_volume() {
    for (is_same, expected) in [(true, "standby"), (false, "old")] {
        let (_root, volumes, mut original) = with_db().await;
        assign(&volumes, VolumeRole::Superseded).await.unwrap();
        original.serial = 9;
        if !is_same {
            original.identity = "another".to_owned();
        }
        let lease = volumes.lease_standby(&original.id()).await.unwrap();
        fs::write(lease.mirror.data.join("row"), "standby").unwrap();
        let copy = StoredStandby {
            volume: Some(original),
            ..StoredStandby::default()
        };
        let copies = vec![(Arc::new(lease), copy)];
        volumes.commit_standbys(copies).await.unwrap();
        volumes.revive("db").await.unwrap();
        assert_eq!(row(&volumes, "db"), expected);
    }
}

#[tokio::test]
async fn only_reviving_makes_a_superseded_copy_usable() {
    let (_root, volumes, db) = with_db().await;
    assert!(volumes.revive("db").await.is_err());
    assign(&volumes, VolumeRole::Superseded).await.unwrap();
    volumes.renew_identity("db").await.unwrap();
    let reserved = volumes.get("db").unwrap();
    assert!(reserved.identity == db.identity && !is_prunable(&reserved));

    volumes.stage(db.clone()).await.unwrap();
    assert!(volumes.revive("db").await.is_err());
    volumes.discard("db").await.unwrap();
    volumes.revive("db").await.unwrap();
    let late = Assignment {
        role: VolumeRole::Superseded,
        subject: Some((db.id(), db.generation)),
        ..Assignment::default()
    };
    volumes.assign("db", late, BTreeSet::new()).await.unwrap();
    let revived = volumes.get("db").unwrap();
    assert!(revived.role() == VolumeRole::Active && revived.identity != db.identity);
    assert_eq!(row(&volumes, "db"), "old");
}

#[tokio::test]
async fn a_backup_and_a_move_exclude_each_other() {
    let (_root, volumes, _) = with_db().await;
    let backup = ContainerId::from("backup");
    volumes.acquire_for_backup("db", &backup).await.unwrap();
    let error = assign(&volumes, VolumeRole::Moving).await.unwrap_err();
    assert!(error.message.contains("is being backed up"), "{error}");
    volumes.release(&backup).await;
    assign(&volumes, VolumeRole::Moving).await.unwrap();
    assert!(volumes.acquire_for_backup("db", &backup).await.is_err());
}

#[tokio::test]
async fn an_anonymous_volume_can_become_an_ordinary_one() {
    let (_root, volumes, _) = with_db().await;
    let anonymous = Volume {
        anonymous: true,
        created_for: "task".to_owned(),
        ..Volume::default()
    };
    let (Volume { name, .. }, _) = volumes.ensure(anonymous).await.unwrap();
    volumes.make_named(&name).await.unwrap();
    let volume = volumes.get(&name).unwrap();
    assert!(!volume.anonymous && volume.labels.is_empty() && volume.created_for.is_empty());
}

#[tokio::test]
async fn only_a_shared_volume_is_created_again_in_its_plugin() {
    let (_root, volumes, _) = with_db().await;
    let mut volume = Volume {
        driver: "absent".to_owned(),
        ..named("files")
    };
    let refused = volumes.recreate_in_plugin(&volume).await.unwrap_err();
    assert!(refused.message.contains("swarm volume rm files"));
    volume
        .labels
        .insert("swarm.scope".to_owned(), "shared".to_owned());
    let attempted = volumes.recreate_in_plugin(&volume).await.unwrap_err();
    assert!(attempted.message.starts_with("create files"), "{attempted}");
}

fn from_docker(engine: &str) -> Volume {
    Volume {
        driver: LOCAL.to_owned(),
        imported_from: engine.to_owned(),
        ..named("db")
    }
}

async fn stage_row(volumes: &Arc<Volumes>, text: &str) {
    let staged = volumes.stage_import(from_docker("a")).await.unwrap();
    fs::write(staged.data.join("row"), text).unwrap();
}

#[tokio::test]
async fn an_import_replaces_only_its_own_unused_data() {
    use swarm_proto::v1::ImportOutcome::{Created, KeptOther, KeptUsed, Replaced};
    let root = tempfile::tempdir().unwrap();
    let volumes = open(&root).await;
    for (text, outcome) in [("first", Created), ("second", Replaced)] {
        stage_row(&volumes, "an earlier pass").await;
        stage_row(&volumes, text).await;
        assert_eq!(volumes.finish_import(from_docker("a")).await, Ok(outcome));
        assert_eq!(row(&volumes, "db"), text);
    }
    assert_eq!(volumes.import_outcome(&from_docker("b")), Ok(KeptOther));

    stage_row(&volumes, "third").await;
    let user = "reader".into();
    volumes.acquire_for_backup("db", &user).await.unwrap();
    volumes.release(&user).await;
    // A power cut may lose this file.
    volumes.directory("db").forget_use().unwrap();
    assert_eq!(volumes.import_outcome(&from_docker("a")), Ok(KeptUsed));
    assert!(volumes.finish_import(from_docker("a")).await.is_err());
    assert_eq!(row(&volumes, "db"), "second");
}

fn claim_at(index: u64) -> Option<SlotClaim> {
    Some(SlotClaim {
        as_of: Some(HistoryPoint {
            index,
            ..HistoryPoint::default()
        }),
        ..SlotClaim::default()
    })
}

async fn claim(volumes: &Arc<Volumes>, claim: Option<SlotClaim>) {
    let assignment = Assignment {
        claim,
        ..Assignment::default()
    };
    volumes
        .assign("db", assignment, BTreeSet::new())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_claim_is_kept_and_reported_until_the_identity_changes() {
    let (root, volumes, _) = with_db().await;
    claim(&volumes, claim_at(7)).await;
    claim(&volumes, None).await;
    volumes.leave_swarm().await.unwrap();
    let volumes = open(&root).await;
    assert_eq!(volumes.report().copies[0].claim, claim_at(7));
    volumes.renew_identity("db").await.unwrap();
    assert_eq!(volumes.report().copies[0].claim, None);
}

#[tokio::test]
async fn serial_numbers_rise_across_restarts_and_keep_up_with_the_log() {
    let (root, volumes, _) = with_db().await;
    assert_eq!(volumes.number_backup("db", None).await.unwrap().serial, 1);
    claim(&volumes, claim_at(7)).await;
    for (given, serial, index) in [
        (None, 7, 7),
        (None, 8, 7),
        (claim_at(20), 20, 20),
        (claim_at(3), 21, 3),
    ] {
        let volume = open(&root).await.number_backup("db", given).await.unwrap();
        assert_eq!((volume.serial, volume.claim), (serial, claim_at(index)));
    }
    assert_eq!(volumes.get("db").unwrap().claim, claim_at(7));
}

#[tokio::test]
async fn a_restore_in_place_outranks_earlier_backups_and_an_empty_successor_has_no_ancestry() {
    let (root, volumes, db) = with_db().await;
    claim(&volumes, claim_at(50)).await;
    volumes.number_backup("db", None).await.unwrap();
    let ancestry = VolumeAncestry::default().through(VolumeAncestor {
        volume_id: "other".to_owned(),
        serial: 3,
    });
    let restored = Volume {
        restored_from: "other".to_owned(),
        serial: ancestry.first_serial,
        ancestry: Some(ancestry.clone()),
        ..named("db")
    };
    volumes.stage_replacement(restored).await.unwrap();
    volumes.replace_data("db").await.unwrap();
    let volume = volumes.get("db").unwrap();
    assert_eq!(
        (volume.id(), volume.serial, volume.claim),
        (db.id(), 51, None)
    );
    assert_eq!(
        volume.ancestry,
        Some(VolumeAncestry {
            slot_hostnames: Default::default(),
            first_serial: 51,
            ..ancestry
        })
    );
    let former = volumes.get("db.superseded-0").unwrap();
    assert_eq!((former.ancestry, former.claim), (None, None));

    fs::rename(volumes.path("db"), root.path().join("lost")).unwrap();
    let (empty, _) = volumes.ensure(named("db")).await.unwrap();
    assert_eq!((empty.ancestry, &*empty.restored_from), (None, ""));
}

#[tokio::test]
async fn an_imported_volume_that_is_being_moved_here_is_no_unfinished_import() {
    let root = tempfile::tempdir().unwrap();
    let volumes = open(&root).await;
    let moved = Volume {
        identity: "secret".to_owned(),
        generation: 1,
        ..from_docker("a")
    };
    volumes.stage(moved).await.unwrap();
    assert_eq!(volumes.staged_import("db"), None);
}

/// Removes "db", and stores `changed` as its record after the removal has passed its first checks.
async fn remove_while_recording(volumes: &Arc<Volumes>, changed: &Volume) -> Result<()> {
    let recording = volumes.recording.lock().await;
    let mut removal = std::pin::pin!(remove(volumes, "db"));
    assert!(futures::poll!(&mut removal).is_pending());
    volumes.record(changed).unwrap();
    drop(recording);
    removal.await
}

#[tokio::test]
async fn a_volume_is_removed_although_the_managers_have_just_recorded_it() {
    let (_root, volumes, db) = with_db().await;
    let recorded = Volume {
        ownership: Some(VolumeOwnership::default()),
        claim: Some(SlotClaim::default()),
        generation: db.generation + 1,
        ..db
    };
    remove_while_recording(&volumes, &recorded).await.unwrap();
    assert_eq!(volumes.all(), []);
}

#[tokio::test]
async fn a_volume_is_not_removed_if_a_move_has_just_begun() {
    let (_root, volumes, db) = with_db().await;
    let moving = Volume {
        role: VolumeRole::Moving.into(),
        ..db
    };
    let error = remove_while_recording(&volumes, &moving).await.unwrap_err();
    assert!(error.to_string().contains("is being moved"), "{error}");
    assert_eq!(row(&volumes, "db"), "old");
}
