//! Tests of the origin of copies, their report, and their promotion.

use swarm_proto::v1::{ClaimedSlot, CopyOrigin, CopyState, PromotedCopy};

use super::*;

const KEPT: &str = "db.superseded-0";

fn slot() -> Option<SlotClaim> {
    Some(SlotClaim {
        slots: vec![ClaimedSlot {
            service_name: "shop".to_owned(),
            slot: 1,
        }],
        ..SlotClaim::default()
    })
}

/// Returns the record of another node's volume.
fn remote(name: &str, serial: u64) -> Volume {
    Volume {
        identity: format!("secret of {name}"),
        generation: 3,
        serial,
        claim: slot(),
        created_at: Some(prost_types::Timestamp::date(2026, 1, 1).unwrap()),
        last_used_at: Some(std::time::SystemTime::now().into()),
        ..named(name)
    }
}

/// Commits a round whose data is "round SERIAL".
async fn round(volumes: &Arc<Volumes>, of: &Volume, diverged: bool) -> StoredStandby {
    let lease = volumes.lease_standby(&of.id()).await.unwrap();
    let text = format!("round {}", of.serial);
    fs::write(lease.mirror.data.join("row"), text).unwrap();
    let standby = StoredStandby {
        volume: Some(of.clone()),
        time: Some(std::time::SystemTime::now().into()),
        size_bytes: of.serial,
        diverged,
        ..StoredStandby::default()
    };
    let copies = vec![(Arc::new(lease), standby.clone())];
    volumes.commit_standbys(copies).await.unwrap();
    standby
}

async fn end(volumes: &Arc<Volumes>, of: &Volume) {
    let id = of.id();
    volumes.end_standby(&id, Ending::Supersede).await.unwrap();
}

async fn use_once(volumes: &Arc<Volumes>, name: &str) {
    volumes.acquire(name, &"task".into()).await.unwrap();
    volumes.release(&"task".into()).await;
}

async fn give_slot(volumes: &Arc<Volumes>) -> Volume {
    let assignment = Assignment {
        reserved_for: "shop".to_owned(),
        claim: slot(),
        ..Assignment::default()
    };
    let assigned = volumes.assign("db", assignment, BTreeSet::new());
    assigned.await.unwrap();
    volumes.get("db").unwrap()
}

fn origin(of: &Volume, state: CopyState) -> Option<CopyOrigin> {
    Some(CopyOrigin {
        identity: of.identity.clone(),
        name: of.name.clone(),
        generation: of.generation,
        claim: of.claim.clone(),
        state: state.into(),
    })
}

fn standby_of(volume: &Volume) -> PromotedCopy {
    PromotedCopy {
        name: volume.name.clone(),
        volume_id: volume.id(),
        ..PromotedCopy::default()
    }
}

fn as_db(copy: &Volume, volume_id: &str) -> PromotedCopy {
    PromotedCopy {
        name: "db".to_owned(),
        volume_id: volume_id.to_owned(),
        local_name: copy.name.clone(),
        local_id: copy.id(),
        displaces: String::new(),
    }
}

/// Promotes the copy, uses the result, and checks that another promotion changes nothing.
async fn assert_promotes(
    volumes: &Arc<Volumes>,
    copy: PromotedCopy,
    first: (&str, u64),
    text: &str,
) {
    let copies = [copy];
    volumes.promote_copies(&copies).await.unwrap();
    let db = volumes.get("db").unwrap();
    let ancestor = &db.ancestry.as_ref().unwrap().ancestors[0];
    assert_eq!((&*ancestor.volume_id, ancestor.serial), first);
    assert_eq!(
        (db.role(), &db.origin, db.last_used_at),
        (VolumeRole::Active, &None, None)
    );
    assert!(db.id() != first.0 && db.id() != copies[0].local_id);
    assert_eq!(row(volumes, "db"), text);
    assert!(volumes.list().iter().all(|it| !it.missing));
    use_once(volumes, "db").await;
    let before = volumes.present();
    volumes.promote_copies(&copies).await.unwrap();
    assert_eq!(volumes.present(), before);
}

#[tokio::test]
async fn a_renamed_copy_keeps_its_origin_and_its_position() {
    for is_replaced in [false, true] {
        let (root, volumes, _) = with_db().await;
        use_once(&volumes, "db").await;
        volumes.number_backup("db", None).await.unwrap();
        let db = give_slot(&volumes).await;
        if is_replaced {
            volumes.stage_replacement(named("db")).await.unwrap();
            volumes.replace_data("db").await.unwrap();
        } else {
            assign(&volumes, VolumeRole::Superseded).await.unwrap();
            volumes.set_aside("db").await.unwrap();
        }
        volumes.leave_swarm().await.unwrap();
        let kept = open(&root).await.get(KEPT).unwrap();
        assert_eq!(kept.origin, origin(&db, CopyState::Superseded));
        let position = |it: &Volume| (it.serial, it.created_at, it.last_used_at);
        assert_eq!(position(&kept), position(&db));
    }
}

#[tokio::test]
async fn an_ended_standby_keeps_its_origin_under_any_name() {
    for (name, diverged, kept_as, state) in [
        ("db", false, "db.superseded-3", CopyState::Standby),
        ("logs", false, "logs", CopyState::Standby),
        ("logs", true, "logs", CopyState::Diverged),
    ] {
        let (_root, volumes, _) = with_db().await;
        let original = remote(name, 7);
        let standby = round(&volumes, &original, diverged).await;
        volumes.leave_swarm().await.unwrap();
        let kept = volumes.get(kept_as).unwrap();
        assert_eq!(kept.origin, origin(&original, state));
        assert_eq!((kept.serial, kept.last_used_at), (7, standby.time));
        let refused = volumes.acquire(kept_as, &"task".into()).await.unwrap_err();
        assert!(!refused.message.contains("has moved"), "{refused}");
        assert!(
            refused
                .message
                .contains(&format!("swarm volume adopt {kept_as} NODE"))
        );

        volumes.set_aside(kept_as).await.unwrap();
        let mut renamed = volumes.all();
        renamed.retain(|it| it.role() == VolumeRole::Superseded);
        assert!(renamed[0].name != kept_as && renamed[0].origin == kept.origin);
    }
}

#[tokio::test]
async fn the_arrival_of_a_volume_does_not_outdate_its_diverged_standby() {
    for diverged in [false, true] {
        let (_root, volumes, _) = with_db().await;
        let logs = remote("logs", 7);
        round(&volumes, &logs, diverged).await;
        end(&volumes, &logs).await;
        volumes.stage(logs).await.unwrap();
        volumes.promote("logs").await.unwrap();
        let kept = volumes.get("logs.superseded-3").unwrap();
        assert_eq!((kept.outdated, is_prunable(&kept)), (!diverged, !diverged));
    }
}

#[tokio::test]
async fn no_new_volume_has_an_origin() {
    let (root, volumes, db) = with_db().await;
    let received = Volume {
        origin: origin(&db, CopyState::Standby),
        ..remote("logs", 1)
    };
    assert_eq!(volumes.stage(received).await.unwrap().volume.origin, None);
    assign(&volumes, VolumeRole::Superseded).await.unwrap();
    volumes.set_aside("db").await.unwrap();
    fs::rename(volumes.path(KEPT), root.path().join("lost")).unwrap();
    assert_eq!(volumes.ensure(named(KEPT)).await.unwrap().0.origin, None);
}

#[tokio::test]
async fn a_complete_standby_is_reported_and_a_round_does_not_change_that() {
    let (root, volumes, _) = with_db().await;
    let logs = remote("logs", 7);
    drop(volumes.lease_standby(&logs.id()).await.unwrap());
    assert_eq!(volumes.report().standbys, []);
    round(&volumes, &logs, false).await;
    let report = volumes.report();
    let copy = &report.standbys[0];
    assert_eq!(
        (&copy.identity, &copy.claim, &copy.origin),
        (&logs.identity, &slot(), &None)
    );
    assert_eq!(copy.details.as_ref().unwrap().created_at, logs.created_at);
    round(&volumes, &remote("logs", 8), false).await;
    assert!(volumes.report() == report && !report.truncated);

    round(&volumes, &logs, true).await;
    let diverged = origin(&logs, CopyState::Diverged);
    assert_eq!(volumes.report().standbys[0].origin, diverged);
    fs::write(root.path().join("volumes/.standby/index"), [0xff]).unwrap();
    assert!(volumes.report().truncated);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_report_misses_a_copy_that_is_ended_or_renamed() {
    let (_root, volumes, _) = with_db().await;
    let logs = remote("logs", 7);
    round(&volumes, &logs, false).await;
    let changing = tokio::spawn({
        let (volumes, logs) = (volumes.clone(), logs.clone());
        async move {
            end(&volumes, &logs).await;
            for _ in 0..10 {
                volumes.set_aside(&volumes.all()[1].name).await.unwrap();
            }
        }
    });
    while !changing.is_finished() {
        let report = volumes.report();
        let mut origins = report.copies.iter().flat_map(|it| &it.origin);
        let is_listed =
            report.standbys.len() == 1 || origins.any(|it| it.identity == logs.identity);
        assert!(is_listed || report.truncated);
    }
    changing.await.unwrap();
}

#[tokio::test]
async fn a_standby_is_promoted_even_if_it_has_just_ended() {
    for has_ended in [false, true] {
        let (_root, volumes, _) = with_db().await;
        round(&volumes, &remote("db", 5), false).await;
        let original = remote("db", 7);
        end(&volumes, &original).await;
        round(&volumes, &original, false).await;
        if has_ended {
            end(&volumes, &original).await;
        }
        assert_promotes(
            &volumes,
            standby_of(&original),
            (&original.id(), 7),
            "round 7",
        )
        .await;
        assert_eq!(row(&volumes, KEPT), "old");
        assert_eq!(row(&volumes, "db.superseded-3"), "round 5");
    }
}

#[tokio::test]
async fn a_superseded_copy_is_promoted_under_any_name() {
    for case in ["own name", "set aside", "without origin", "revived"] {
        let (_root, volumes, db) = with_db().await;
        use_once(&volumes, "db").await;
        assign(&volumes, VolumeRole::Superseded).await.unwrap();
        let mut copy = db.clone();
        if case != "own name" {
            volumes.set_aside("db").await.unwrap();
            volumes.ensure(named("db")).await.unwrap();
            copy = volumes.get(KEPT).unwrap();
        }
        let (mut given, mut first) = (db.id(), db.id());
        if case == "without origin" {
            copy.origin = None;
            volumes.record(&copy).unwrap();
            (given, first) = (String::new(), copy.id());
        } else if case == "revived" {
            volumes.revive(KEPT).await.unwrap();
            copy = volumes.get(KEPT).unwrap();
            assert!(copy.ancestry.as_ref().unwrap().includes(&db.id(), 0));
            (given, first) = (copy.id(), copy.id());
        }
        assert_promotes(&volumes, as_db(&copy, &given), (&first, copy.serial), "old").await;
        let removed = Vec::from_iter((case == "revived").then(|| copy.id()));
        assert_eq!(volumes.report().removed, removed, "{case}");
    }
}

#[tokio::test]
async fn a_volume_with_slots_gives_way_only_if_it_is_displaced_and_unused() {
    let (_root, volumes, _) = with_db().await;
    let (logs, original) = (remote("logs", 7), remote("db", 7));
    round(&volumes, &logs, false).await;
    round(&volumes, &original, false).await;
    volumes.acquire("db", &"task".into()).await.unwrap();
    let db = give_slot(&volumes).await;
    let (before, mut copies) = (volumes.report(), [standby_of(&logs), standby_of(&original)]);
    for (displaces, advice) in [
        (logs.id(), "move or remove"),
        (db.id(), "scale its services to 0"),
    ] {
        copies[1].displaces = displaces;
        let refused = volumes.promote_copies(&copies).await.unwrap_err();
        assert!(refused.message.contains(advice), "{refused}");
        assert_eq!(volumes.report(), before);
    }
    volumes.release(&"task".into()).await;
    volumes.promote_copies(&copies).await.unwrap();
    assert_eq!(
        volumes.get(KEPT).unwrap().origin,
        origin(&db, CopyState::Diverged)
    );
    let rows = ["db", "logs", KEPT].map(|name| row(&volumes, name));
    assert_eq!(rows, ["round 7", "round 7", "old"]);
}

#[tokio::test]
async fn a_promotion_that_cannot_complete_changes_nothing() {
    let (_root, volumes, db) = with_db().await;
    let (logs, lost) = (remote("logs", 7), remote("files", 7));
    round(&volumes, &logs, false).await;
    let first = VolumeAncestor {
        volume_id: lost.id(),
        serial: 1,
    };
    let from_backup = Volume {
        restored_from: lost.id(),
        ancestry: Some(VolumeAncestry::default().through(first)),
        ..named("files")
    };
    volumes.ensure(from_backup).await.unwrap();
    fs::create_dir_all(volumes.path("unrecorded").join("data")).unwrap();
    let before = volumes.report();
    let to = |name: &str| PromotedCopy {
        name: name.to_owned(),
        ..as_db(&db, "")
    };
    let refused = [
        standby_of(&lost),
        standby_of(&logs),
        to("logs"),
        to("../db"),
        to("unrecorded"),
    ];
    for copy in refused {
        let copies = [standby_of(&logs), copy];
        assert!(volumes.promote_copies(&copies).await.is_err(), "{copies:?}");
        assert_eq!(volumes.report(), before);
    }
}

#[tokio::test]
async fn a_promotion_completes_after_a_crash_at_any_step() {
    for steps in 1..=6 {
        let (root, volumes, db) = with_db().await;
        volumes.ensure(named("spare")).await.unwrap();
        fs::write(volumes.path("spare").join("row"), "spare").unwrap();
        use_once(&volumes, "spare").await;
        let spare = volumes.get("spare").unwrap();
        let dir = |name: &str| root.path().join("volumes").join(name);
        let superseded = |volume: &Volume| Volume {
            role: VolumeRole::Superseded.into(),
            ..volume.clone()
        };
        let aside = Volume {
            identity: "another".to_owned(),
            origin: origin(&db, CopyState::Superseded),
            ..superseded(&db)
        };
        let promoted =
            crate::copies::records::descendant(spare.clone(), spare.id(), "new".to_owned());
        let all: [&dyn Fn(); 6] = [
            &|| volumes.record(&aside).unwrap(),
            &|| fs::rename(dir("db"), dir(KEPT)).unwrap(),
            &|| volumes.record(&superseded(&spare)).unwrap(),
            &|| fs::rename(dir("spare"), dir("db")).unwrap(),
            &|| volumes.directory("db").forget_use().unwrap(),
            &|| volumes.directory("db").write(&promoted).unwrap(),
        ];
        all[..steps].iter().for_each(|step| step());
        let volumes = open(&root).await;
        assert_promotes(&volumes, as_db(&spare, ""), (&spare.id(), 0), "spare").await;
        assert_eq!(row(&volumes, KEPT), "old");
        assert_eq!(volumes.get(KEPT).unwrap().origin, aside.origin);
    }
}

#[tokio::test]
async fn leaving_the_swarm_keeps_a_diverged_original_from_being_pruned() {
    let released = Some(SlotClaim::default());
    for (reserved_for, claim, is_kept) in [
        ("recovery", None, true),
        ("shop", released.clone(), true),
        ("shop", slot(), false),
        ("", released, false),
    ] {
        for is_copy_of_host in [false, true] {
            let (_root, volumes, _) = with_db().await;
            let assignment = Assignment {
                reserved_for: reserved_for.to_owned(),
                claim: claim.clone(),
                ..Assignment::default()
            };
            let assigned = volumes.assign("db", assignment, BTreeSet::new());
            assigned.await.unwrap();
            if is_copy_of_host {
                volumes.renew_identity("db").await.unwrap();
            }
            volumes.leave_swarm().await.unwrap();
            let db = volumes.get("db").unwrap();
            assert_eq!(
                !is_prunable(&db),
                is_kept,
                "{reserved_for:?} with {claim:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_diverged_standby_keeps_its_time_as_a_volume() {
    for diverged in [false, true] {
        let (_root, volumes, _) = with_db().await;
        let logs = remote("logs", 7);
        let standby = round(&volumes, &logs, diverged).await;
        volumes
            .promote_standbys("logs", &[logs.id()])
            .await
            .unwrap();
        let last_used_at = volumes.get("logs").unwrap().last_used_at;
        assert_eq!(last_used_at, standby.time.filter(|_| diverged));
    }
}
