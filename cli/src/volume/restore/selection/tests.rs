use swarm_backup::destination::Destination;
use swarm_backup::layout::VolumeFile;
use swarm_proto::v1::{Meta, SlotClaim, SupersededCopy, Version, VolumeAncestor, VolumeAncestry};

use super::*;
use crate::volume::restore::explain;
use crate::volume::restore::plan::tests::cluster as locations;

/// A cluster that was restored from the state at index 10.
fn restored() -> Cluster {
    Cluster {
        epoch: 100,
        earlier_epochs: Cluster::default().epochs_until(10),
        ..Cluster::default()
    }
}

/// The backup of "db" on `host`, as an earlier release wrote it.
fn legacy(host: &str) -> Backup {
    Backup {
        file: VolumeFile {
            name: "db".to_owned(),
            id: format!("db-{host}"),
            hostname: host.to_owned(),
            ..VolumeFile::default()
        },
        path: host.to_owned(),
        ..Backup::default()
    }
}

/// The backup of the volume that `slot` of "db" used at `index`, before the restore.
fn claiming(host: &str, slot: u64, index: u64) -> Backup {
    let service_name = "db".to_owned();
    Backup {
        path: format!("{host}@{index}"),
        serial: index,
        claim: SlotClaim {
            slots: vec![ClaimedSlot { service_name, slot }],
            as_of: Some(Cluster::default().point(index)),
            ..SlotClaim::default()
        },
        ..legacy(host)
    }
}

/// Gives slots 1, 2, … to the volumes on these hosts.
fn replicas(hosts: &[&str]) -> Locations {
    let mut known = locations(hosts);
    for (slot, volume) in (1..).zip(&mut known.volumes) {
        volume.bindings[0].slot = slot;
    }
    known
}

/// The only volume is on `host`, was created since the restore, and has no backup.
fn with_new_volume(host: &str, origin: &str) -> Locations {
    let mut known = locations(&[host]);
    let volume = &mut known.volumes[0];
    (volume.id, volume.epoch) = ("new".to_owned(), 100);
    volume.meta = Some(Meta {
        version: Some(Version { index: 101 }),
        ..Meta::default()
    });
    volume.details.as_mut().unwrap().restored_from = origin.to_owned();
    known
}

fn shown(known: &Locations, backups: &[Backup], scope: Scope<'_>) -> Vec<String> {
    let cluster = restored();
    let steps = plan(known, &cluster, backups, scope).into_iter();
    let shown = steps.map(|step| match step {
        Step::Restore(it) => {
            let slots = Vec::from_iter(it.slots.iter().map(|slot| slot.slot));
            let former = it.instead_of.map_or("-", |it| &it.hostname);
            format!("{} for {slots:?} of {former}", it.backup.path)
        }
        Step::Adopt(volume, _) => format!("adopt {}", volume.hostname),
        Step::Skip(backup, why) => format!("skip {}: {why:?}", backup.path),
        Step::Lost(volume, ..) => format!("lost {}", volume.hostname),
        Step::Unreadable(backup) => format!("unreadable {}", backup.path),
        Step::Revive(it) => format!("revive {}", it.copy.hostname),
        Step::Kept(_) => "kept".to_owned(),
        Step::Diverged(_, choices, _) => format!("{} choices", choices.len()),
        Step::NoHost(.., host) => format!("no host {host}"),
    });
    shown.collect()
}

#[test]
fn the_highest_serial_number_wins_whatever_the_dates_are() {
    let backups = [claiming("h3", 1, 7), claiming("h3", 1, 9)];
    assert_eq!(
        shown(&replicas(&["h3"]), &backups, Scope::Missing),
        ["h3@9 for [1] of h3"]
    );
}

#[test]
fn a_slot_follows_a_restore_that_the_state_does_not_show() {
    let mut newer = claiming("h5", 1, 20);
    newer.ancestry = VolumeAncestry::default().through(VolumeAncestor {
        volume_id: "db-h4".to_owned(),
        serial: 9,
    });
    let steps = shown(
        &replicas(&["h4"]),
        &[newer, claiming("h4", 1, 9)],
        Scope::Cluster,
    );
    assert_eq!(steps, ["h5@20 for [1] of h4"]);
}

#[test]
fn an_empty_volume_never_displaces_a_backup() {
    let known = with_new_volume("h1", "");
    for backup in [claiming("h4", 1, 20), claiming("h4", 1, 5), legacy("h1")] {
        let (path, backups) = (backup.path.clone(), [backup]);
        assert_eq!(shown(&known, &backups, Scope::Missing), ["2 choices"]);
        assert_eq!(
            shown(&known, &backups, Scope::Replacing),
            [format!("{path} for [1] of h1")]
        );
    }
}

#[test]
fn a_volume_that_is_newer_than_the_state_gets_its_slot_and_a_removed_one_stays_away() {
    let mut known = locations(&[]);
    known.removed_services.insert("db".to_owned());
    assert_eq!(
        shown(&known, &[claiming("h4", 1, 20)], Scope::Cluster),
        ["h4@20 for [1] of -"]
    );
    let earlier = [claiming("h4", 1, 5)];
    assert_eq!(
        shown(&known, &earlier, Scope::Cluster),
        ["skip h4@5: Removed"]
    );
    assert_eq!(
        shown(&known, &earlier, Scope::Missing),
        ["h4@5 for [1] of -"]
    );
}

#[test]
fn a_global_slot_returns_to_its_host_only() {
    let mut known = locations(&["h2", "h4"]);
    for volume in &mut known.volumes {
        (volume.bindings[0].slot, volume.node_id) = (0, format!("former-{}", volume.hostname));
    }
    let backups = [claiming("h2", 0, 9), claiming("h4", 0, 9)];
    assert_eq!(
        shown(&known, &backups, Scope::Cluster),
        ["h2@9 for [0] of h2", "no host h4"]
    );
}

#[test]
fn a_lost_node_concerns_its_own_volumes_only() {
    let (known, backups) = (replicas(&["h3", "h4"]), [claiming("h4", 2, 9)]);
    assert_eq!(shown(&known, &backups, Scope::Node("id-h3")), ["lost h3"]);
    assert_eq!(
        shown(&known, &backups, Scope::Node("id-h4")),
        ["h4@9 for [2] of h4"]
    );
}

#[test]
fn a_restored_volume_that_is_lost_before_its_first_backup_is_restored_again() {
    let backups = [legacy("h4")];
    let known = with_new_volume("h3", "db-h4");
    assert_eq!(
        shown(&known, &backups, Scope::Missing),
        ["h4 for [1] of h3"]
    );
    // A volume that was not restored from the backup holds other data.
    let other = with_new_volume("h3", "");
    assert_eq!(
        shown(&other, &backups, Scope::Missing),
        ["lost h3", "h4 for [] of -"]
    );
}

#[test]
fn an_available_volume_stands_for_one_backup_only() {
    let known = with_new_volume("h1", "db-h4");
    let steps = shown(&known, &[legacy("h4"), legacy("h5")], Scope::Missing);
    assert_eq!(steps, [r#"skip h4: Succeeded("h1")"#, "h5 for [] of -"]);
    assert_eq!(
        shown(&known, &[legacy("h4")], Scope::Replacing),
        ["h4 for [1] of h1"]
    );
}

#[test]
fn the_volume_of_a_removed_service_is_neither_restored_nor_missed() {
    let mut known = locations(&["h3"]);
    known.removed_services.insert("db".to_owned());
    assert_eq!(
        shown(&known, &[legacy("h3")], Scope::Missing),
        ["skip h3: ServicesRemoved"]
    );
    assert!(shown(&known, &[], Scope::Missing).is_empty());
}

/// The backup that the restored cluster has taken of its new volume.
fn of_new_volume(host: &str) -> Backup {
    let mut backup = claiming(host, 1, 102);
    (backup.file.id, backup.claim.as_of) = ("new".to_owned(), Some(restored().point(102)));
    backup
}

#[test]
fn a_backup_of_the_empty_volume_does_not_displace_the_earlier_one() {
    for earlier in [
        claiming("h4", 1, 5),
        claiming("h4", 1, 20),
        legacy("h1"),
        legacy("h4"),
    ] {
        let expected = format!("{} for [1] of h1", earlier.path);
        let (known, backups) = (with_new_volume("h1", ""), [of_new_volume("h1"), earlier]);
        assert_eq!(shown(&known, &backups, Scope::Missing), ["2 choices"]);
        assert_eq!(shown(&known, &backups, Scope::Replacing), [expected]);
    }
}

#[test]
fn the_backup_of_a_test_restore_does_not_displace_the_live_volume() {
    let test_cluster = Cluster {
        epoch: 200,
        earlier_epochs: restored().epochs_until(150),
        ..Cluster::default()
    };
    let mut copy = claiming("h5", 1, 201);
    copy.claim.as_of = Some(test_cluster.point(201));
    let backups = [copy, of_new_volume("h3")];
    let known = with_new_volume("h3", "");
    assert_eq!(shown(&known, &backups, Scope::Node("id-h3")), ["2 choices"]);
}

#[test]
fn an_unreadable_newest_backup_is_not_passed_over() {
    let mut unreadable = legacy("h4");
    (unreadable.file.id, unreadable.problem) = ("successor".to_owned(), Some(String::new()));
    let steps = shown(
        &replicas(&["h4"]),
        &[unreadable, claiming("h4", 1, 9)],
        Scope::Cluster,
    );
    assert_eq!(steps, ["h4@9 for [1] of h4", "unreadable h4"]);
}

#[test]
fn an_unreadable_backup_that_nothing_needs_is_skipped() {
    let archived = |id: &str| {
        let mut backup = legacy("h4");
        (backup.file.id, backup.rank) = (id.to_owned(), -1);
        backup.problem = Some("archived".to_owned());
        backup
    };
    for id in ["db-h4", "predecessor"] {
        let backups = [claiming("h4", 1, 9), archived(id)];
        assert_eq!(
            shown(&replicas(&["h4"]), &backups, Scope::Missing),
            ["skip h4: Unreadable", "h4@9 for [1] of h4"]
        );
    }
    let steps = shown(&locations(&[]), &[archived("removed")], Scope::Cluster);
    assert_eq!(steps, ["skip h4: Unreadable"]);
}

#[test]
fn a_superseded_copy_is_used_unless_a_later_backup_exists_or_its_node_is_down() {
    let plan = |host: &str, serial, backups: &[Backup]| {
        let mut known = replicas(&["h4"]);
        known.volumes[0].superseded.push(SupersededCopy {
            node_id: format!("id-{host}"),
            hostname: host.to_owned(),
            serial,
            ..SupersededCopy::default()
        });
        shown(&known, backups, Scope::Node("id-h4"))
    };
    let backups = [claiming("h4", 1, 9)];
    assert_eq!(plan("h2", Some(0), &[]), ["revive h2"]);
    assert_eq!(plan("h2", Some(9), &backups), ["revive h2"]);
    for (host, serial) in [("h2", Some(8)), ("h2", None), ("h3", Some(9))] {
        assert_eq!(plan(host, serial, &backups), ["h4@9 for [1] of h4", "kept"]);
    }
    // An earlier release reports no number, but the backup is from the copy's host.
    let mut earlier = claiming("h4", 1, 9);
    earlier.file.hostname = "h2".to_owned();
    assert_eq!(plan("h2", None, &[earlier]), ["revive h2"]);
}

#[test]
fn a_diverged_copy_is_a_choice_if_its_successor_is_lost_without_a_backup() {
    let mut known = with_new_volume("h3", "db-h2");
    let mut returned = locations(&["h2"]).volumes.remove(0);
    returned.bindings.clear();
    known.volumes.push(returned);
    let plan = |backups: &[Backup]| shown(&known, backups, Scope::Node("id-h3"));
    assert_eq!(plan(&[]), ["1 choices"]);
    assert_eq!(plan(&[claiming("h2", 1, 9)]), ["2 choices"]);
    let mut own = of_new_volume("h3");
    own.ancestry = known.volumes[0].ancestry();
    assert_eq!(plan(&[own]), ["h3@102 for [1] of h3", "kept"]);
}

#[test]
fn the_backup_of_another_cluster_is_no_evidence() {
    let mut other = claiming("h5", 1, 50);
    other.claim.as_of.as_mut().unwrap().cluster_id = "other".to_owned();
    let backups = [other, claiming("h4", 1, 9)];
    for scope in [Scope::Cluster, Scope::Missing] {
        assert_eq!(
            shown(&replicas(&["h4"]), &backups, scope),
            ["skip h5@50: Foreign", "h4@9 for [1] of h4"]
        );
    }
}

#[test]
fn the_copy_of_the_last_move_wins_whatever_the_clocks_say() {
    let mut known = replicas(&["h4"]);
    let copy = |host: &str, generation, seconds| SupersededCopy {
        node_id: format!("id-{host}"),
        hostname: host.to_owned(),
        generation,
        serial: Some(9),
        last_used_at: Some(prost_types::Timestamp { seconds, nanos: 0 }),
        size_bytes: None,
    };
    known.volumes[0].superseded = vec![copy("h2", 1, 100), copy("h1", 0, 200)];
    let steps = shown(&known, &[claiming("h4", 1, 9)], Scope::Node("id-h4"));
    assert_eq!(steps, ["revive h2", "kept"]);
}

/// The lost volumes "db" and "wal" of one slot, with standbys of this serial number on h2.
fn with_standbys(serial: u64) -> Locations {
    let mut known = replicas(&["h3"]);
    known.volumes[0].standby_copies.push(StandbyCopy {
        node_id: "id-h2".to_owned(),
        hostname: "h2".to_owned(),
        serial,
        ..StandbyCopy::default()
    });
    let mut wal = known.volumes[0].clone();
    wal.id = "wal-h3".to_owned();
    wal.details.as_mut().unwrap().name = "wal".to_owned();
    known.volumes.push(wal);
    known
}

#[test]
fn standbys_are_promoted_together_unless_each_volume_has_a_newer_backup() {
    let steps = |db, wal| {
        let mut of_wal = claiming("h3", 1, wal);
        (of_wal.file.name, of_wal.file.id) = ("wal".to_owned(), "wal-h3".to_owned());
        let backups = [claiming("h3", 1, db), of_wal];
        shown(&with_standbys(7), &backups, Scope::Node("id-h3")).join(", ")
    };
    assert_eq!(steps(5, 6), "revive h2, revive h2");
    assert_eq!(steps(8, 6), "revive h2, revive h2");
    assert_eq!(
        steps(8, 9),
        "h3@8 for [1] of h3, kept, h3@9 for [1] of h3, kept"
    );
}

#[test]
fn the_advice_for_a_standby_that_cannot_be_promoted_fits_the_cause() {
    let advice = |change: fn(&mut Locations)| {
        let (mut known, cluster) = (with_standbys(7), restored());
        change(&mut known);
        let steps = plan(&known, &cluster, &[], Scope::Node("id-h3"));
        let lost = steps.iter().find(|it| matches!(it, Step::Lost(..)));
        explain(lost.unwrap(), &Destination::Directory("backups".into()))
    };
    let down = advice(|known| known.nodes.get_mut("id-h2").unwrap().status = None);
    assert!(down.contains("start h2, which has its standby"), "{down}");
    let taken = advice(|known| {
        known
            .volumes
            .push(replicas(&["h1", "h2"]).volumes.remove(1))
    });
    assert!(
        taken.contains("`swarm volume move db NODE --from h2`"),
        "{taken}"
    );
    let outdated = advice(|known| {
        let details = known.volumes[0].details.as_mut().unwrap();
        details.ancestry.get_or_insert_default().first_serial = 8;
    });
    assert!(!outdated.contains("standby"), "{outdated}");
}

#[test]
fn an_interrupted_promotion_is_completed_unless_newer_data_has_appeared() {
    let mut known = replicas(&["h3", "h2"]);
    for volume in &mut known.volumes {
        let details = volume.details.as_mut().unwrap();
        (details.created_at, details.last_used_at) = (Some(Default::default()), None);
    }
    known.volumes[1].bindings.clear();
    let origin = VolumeAncestor {
        volume_id: "db-h3".to_owned(),
        serial: 7,
    };
    known.volumes[1].details.as_mut().unwrap().ancestry =
        Some(VolumeAncestry::default().through(origin));
    let first =
        |serial| shown(&known, &[claiming("h3", 1, serial)], Scope::Node("id-h3")).remove(0);
    assert_eq!((&*first(6), &*first(8)), ("adopt h2", "h3@8 for [1] of h3"));
}

#[test]
fn a_standby_that_has_fallen_behind_does_not_displace_a_backup() {
    let mut known = with_standbys(7);
    known.volumes[0].standby = Some(Default::default());
    known.volumes[0].standby_copies[0].time = Some(Default::default());
    let steps = |seconds| {
        let mut backup = claiming("h3", 1, 8);
        backup.file.time = jiff::Timestamp::from_second(seconds).unwrap();
        shown(&known, &[backup], Scope::Node("id-h3")).join(", ")
    };
    assert_eq!(steps(5), "revive h2, revive h2");
    assert_eq!(steps(3600), "h3@8 for [1] of h3, kept, revive h2");
}

#[test]
fn newer_backups_that_cannot_be_read_are_not_passed_over_for_standbys() {
    let mut known = with_standbys(7);
    let backups = Vec::from_iter(known.volumes.iter_mut().map(|volume| {
        volume.standby_copies[0].time = Some(Default::default());
        let mut backup = legacy("h3");
        (backup.file.name, backup.file.id) = (volume.name().to_owned(), volume.id.clone());
        (backup.rank, backup.problem) = (5, Some("another passphrase".to_owned()));
        backup
    }));
    let steps = shown(&known, &backups, Scope::Node("id-h3")).join(", ");
    assert_eq!(steps, "h3 for [1] of h3, kept, h3 for [1] of h3, kept");
}
