use std::time::Duration;

use swarm_proto::v1::{
    BackupRecord, Cluster, Meta, PlanRestoreRequest, RestoreScope, RestoreStep, RestoreStepKind,
    StandbyCopy, SupersededCopy, Version, VolumeAncestor, VolumeAncestry,
};

use super::*;
use crate::testing::{Known, at, claiming, legacy, restored, set_aside};
use crate::{Wording, advice};

const CLUSTER: Scope<'_> = Scope::Cluster { keeps_nodes: false };

/// Gives slots 1, 2, … to the volumes on these hosts.
fn replicas(hosts: &[&str]) -> Known {
    let mut known = Known::on(hosts);
    for (slot, volume) in (1..).zip(&mut known.volumes) {
        volume.bindings[0].slot = slot;
    }
    known
}

/// The only volume is on `host`, was created since the restore, and has no backup.
fn with_new_volume(host: &str, origin: &str) -> Known {
    let mut known = Known::on(&[host]);
    let volume = &mut known.volumes[0];
    (volume.id, volume.epoch) = ("new".to_owned(), 100);
    volume.meta = Some(Meta {
        version: Some(Version { index: 101 }),
        ..Meta::default()
    });
    volume.details.as_mut().unwrap().restored_from = origin.to_owned();
    known
}

fn shown(known: &Known, backups: &[DataCopy], scope: Scope<'_>) -> Vec<String> {
    let inventory = known.inventory();
    let shown = select(&inventory, backups, scope)
        .into_iter()
        .map(|step| match step {
            Step::Give(it) if it.needs_choice => format!("ask about {}", it.newer[0].hostname),
            Step::Give(it) if it.source.is_backup() => {
                let slots = Vec::from_iter(it.slots.iter().map(|slot| slot.slot));
                let former = it.instead_of.map_or("-", |it| &it.hostname);
                format!("{} for {slots:?} of {former}", it.source.name)
            }
            Step::Give(it) if it.source.is_volume() => format!("adopt {}", it.source.hostname),
            Step::Give(it) => format!("revive {}", it.source.hostname),
            Step::Skip(backup, why) => format!("skip {}: {why:?}", backup.name),
            Step::Lost(volume, ..) | Step::OnlyPredecessor(volume, ..) => {
                format!("lost {}", volume.hostname)
            }
            Step::Unreadable(backup) => format!("unreadable {}", backup.name),
            Step::Kept(_) => "kept".to_owned(),
            Step::Diverged(_, choices, _) => format!("{} choices", choices.len()),
            Step::NoHost(.., host) => format!("no host {host}"),
        });
    shown.collect()
}

/// Returns the first step for the loss of `host`.
fn first_step(known: &Known, backups: &[DataCopy], host: &str) -> RestoreStep {
    let request = PlanRestoreRequest {
        scope: RestoreScope::Node.into(),
        node: format!("id-{host}"),
        backups: backups.to_vec(),
        ..PlanRestoreRequest::default()
    };
    crate::plan(&known.inventory(), &request, Duration::from_secs(1060)).remove(0)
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
    newer.ancestry = Some(VolumeAncestry::default().through(VolumeAncestor {
        volume_id: "db-h4".to_owned(),
        serial: 9,
    }));
    let steps = shown(&replicas(&["h4"]), &[newer, claiming("h4", 1, 9)], CLUSTER);
    assert_eq!(steps, ["h5@20 for [1] of h4"]);
}

#[test]
fn an_empty_volume_never_displaces_a_backup() {
    let known = with_new_volume("h1", "");
    for backup in [claiming("h4", 1, 20), claiming("h4", 1, 5), legacy("h1")] {
        let (path, backups) = (backup.name.clone(), [backup]);
        assert_eq!(shown(&known, &backups, Scope::Missing), ["2 choices"]);
        assert_eq!(
            shown(&known, &backups, Scope::Replacing),
            [format!("{path} for [1] of h1")]
        );
    }
}

#[test]
fn a_volume_that_is_newer_than_the_state_gets_its_slot_and_a_removed_one_stays_away() {
    let mut known = Known::on(&[]);
    known.removed_services.insert("db".to_owned());
    assert_eq!(
        shown(&known, &[claiming("h4", 1, 20)], CLUSTER),
        ["h4@20 for [1] of -"]
    );
    let earlier = [claiming("h4", 1, 5)];
    assert_eq!(shown(&known, &earlier, CLUSTER), ["skip h4@5: Removed"]);
    assert_eq!(
        shown(&known, &earlier, Scope::Missing),
        ["h4@5 for [1] of -"]
    );
}

#[test]
fn a_global_slot_returns_to_its_host_only() {
    let mut known = Known::on(&["h2", "h4"]);
    for volume in &mut known.volumes {
        (volume.bindings[0].slot, volume.node_id) = (0, format!("former-{}", volume.hostname));
    }
    let backups = [claiming("h2", 0, 9), claiming("h4", 0, 9)];
    assert_eq!(
        shown(&known, &backups, CLUSTER),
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
fn a_lost_volume_without_a_backup_is_offered_that_of_the_kept_volume_before_it() {
    let mut known = replicas(&["h3"]);
    "/data".clone_into(&mut known.volumes[0].bindings[0].kept_at);
    let name = known.volumes[0].name().to_owned();
    for (kept_name, is_offered) in [("k.1.data-0123abcd", true), ("k.1.logs-0123abcd", false)] {
        let backup = DataCopy {
            volume_id: "kept".to_owned(),
            volume_name: kept_name.to_owned(),
            ..claiming("h3", 1, 9)
        };
        let message = first_step(&known, &[backup], "h3").message;
        assert_eq!(
            message.contains(&format!("`swarm volume restore {name} h3@9`")),
            is_offered,
            "{message}"
        );
        assert_eq!(message.contains("start empty"), !is_offered, "{message}");
    }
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
    let mut known = Known::on(&["h3"]);
    known.removed_services.insert("db".to_owned());
    assert_eq!(
        shown(&known, &[legacy("h3")], Scope::Missing),
        ["skip h3: ServicesRemoved"]
    );
    assert!(shown(&known, &[], Scope::Missing).is_empty());
}

/// The backup that the restored cluster has taken of its new volume.
fn of_new_volume(host: &str) -> DataCopy {
    let mut backup = claiming(host, 1, 102);
    backup.volume_id = "new".to_owned();
    backup.claim.as_mut().unwrap().as_of = Some(restored().point(102));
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
        let expected = format!("{} for [1] of h1", earlier.name);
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
    copy.claim.as_mut().unwrap().as_of = Some(test_cluster.point(201));
    let backups = [copy, of_new_volume("h3")];
    let known = with_new_volume("h3", "");
    assert_eq!(shown(&known, &backups, Scope::Node("id-h3")), ["2 choices"]);
}

#[test]
fn an_unreadable_newest_backup_is_not_passed_over() {
    let mut unreadable = legacy("h4");
    (unreadable.volume_id, unreadable.problem) = ("successor".to_owned(), "damaged".to_owned());
    let steps = shown(
        &replicas(&["h4"]),
        &[unreadable, claiming("h4", 1, 9)],
        CLUSTER,
    );
    assert_eq!(steps, ["h4@9 for [1] of h4", "unreadable h4"]);
}

#[test]
fn an_unreadable_backup_that_nothing_needs_is_skipped() {
    let archived = |id: &str| {
        let mut backup = legacy("h4");
        (backup.volume_id, backup.time) = (id.to_owned(), at(0));
        backup.problem = "archived".to_owned();
        backup
    };
    for id in ["db-h4", "predecessor"] {
        let backups = [claiming("h4", 1, 9), archived(id)];
        assert_eq!(
            shown(&replicas(&["h4"]), &backups, Scope::Missing),
            ["skip h4: Unreadable", "h4@9 for [1] of h4"]
        );
    }
    let steps = shown(&Known::on(&[]), &[archived("removed")], CLUSTER);
    assert_eq!(steps, ["skip h4: Unreadable"]);
}

#[test]
fn a_superseded_copy_is_used_unless_a_later_backup_exists_and_awaited_if_its_node_is_down() {
    let plan = |host: &str, serial, backups: &[DataCopy]| {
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
    for (host, serial) in [("h2", Some(8)), ("h2", None), ("h3", Some(8))] {
        assert_eq!(plan(host, serial, &backups), ["h4@9 for [1] of h4", "kept"]);
    }
    assert_eq!(plan("h3", Some(9), &backups), ["ask about h3"]);
    // An earlier release reports no number, but the backup is from the copy's host.
    let mut earlier = claiming("h4", 1, 9);
    earlier.hostname = "h2".to_owned();
    assert_eq!(plan("h2", None, &[earlier]), ["revive h2"]);
}

#[test]
fn a_diverged_copy_is_a_choice_if_its_successor_is_lost_without_a_backup() {
    let mut known = with_new_volume("h3", "db-h2");
    let mut returned = Known::on(&["h2"]).volumes.remove(0);
    returned.bindings.clear();
    known.volumes.push(returned);
    let plan = |backups: &[DataCopy]| shown(&known, backups, Scope::Node("id-h3"));
    assert_eq!(plan(&[]), ["1 choices"]);
    assert_eq!(plan(&[claiming("h2", 1, 9)]), ["2 choices"]);
    let mut own = of_new_volume("h3");
    own.ancestry = Some(known.volumes[0].ancestry());
    assert_eq!(plan(&[own]), ["h3@102 for [1] of h3", "kept"]);
}

#[test]
fn the_backup_of_another_cluster_is_no_evidence() {
    let mut other = claiming("h5", 1, 50);
    other
        .claim
        .as_mut()
        .unwrap()
        .as_of
        .as_mut()
        .unwrap()
        .cluster_id = "other".to_owned();
    let backups = [other, claiming("h4", 1, 9)];
    for scope in [CLUSTER, Scope::Missing] {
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
fn with_standbys(serial: u64) -> Known {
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
        (of_wal.volume_name, of_wal.volume_id) = ("wal".to_owned(), "wal-h3".to_owned());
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
fn a_promotion_names_the_newer_backup_that_it_passes_over_whatever_the_clocks_say() {
    let message = |serial, seconds| {
        let backup = DataCopy {
            time: at(seconds),
            ..claiming("h3", 1, serial)
        };
        first_step(&with_standbys(7), &[backup], "h3").message
    };
    assert!(
        message(8, 1007).contains("is newer"),
        "{}",
        message(8, 1007)
    );
    assert!(
        !message(6, 1050).contains("is newer"),
        "{}",
        message(6, 1050)
    );
}

#[test]
fn a_later_copy_that_a_rollback_has_left_is_given_up_only_by_choice() {
    let first = |seconds| {
        let mut known = replicas(&["h3"]);
        known.stored.push(DataCopy {
            state: CopyState::Diverged.into(),
            ..set_aside("h2", "h3", 12)
        });
        let backup = DataCopy {
            time: at(seconds),
            ..claiming("h3", 1, 9)
        };
        shown(&known, &[backup], Scope::Node("id-h3")).remove(0)
    };
    assert_eq!(first(1009), "ask about h2");
    assert_eq!(first(1050), "h3@9 for [1] of h3");
}

#[test]
fn the_advice_for_a_standby_that_cannot_be_promoted_fits_the_cause() {
    let advice = |change: fn(&mut Known)| {
        let mut known = with_standbys(7);
        known.volumes.truncate(1);
        change(&mut known);
        first_step(&known, &[], "h3").message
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
        backup.time = at(seconds);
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
        (backup.volume_name, backup.volume_id) = (volume.name().to_owned(), volume.id.clone());
        (backup.time, backup.problem) = (at(5), "another passphrase".to_owned());
        backup
    }));
    let steps = shown(&known, &backups, Scope::Node("id-h3")).join(", ");
    assert_eq!(steps, "h3 for [1] of h3, kept, h3 for [1] of h3, kept");
}

#[test]
fn a_choice_gives_exact_times_and_begins_with_the_latest() {
    let mut known = with_new_volume("h3", "db-h2");
    let mut returned = Known::on(&["h2"]).volumes.remove(0);
    returned.bindings.clear();
    returned.details.as_mut().unwrap().last_used_at = at(20);
    known.volumes.push(returned);
    let text = first_step(&known, &[claiming("h2", 1, 9)], "h3").message;
    let positions = ["(1970-01-01T00:00:20Z)", "(1970-01-01T00:00:01Z)"].map(|it| text.find(it));
    assert!(positions[0].is_some() && positions.is_sorted(), "{text}");
}

#[test]
fn a_renamed_standby_outranks_the_copy_that_has_its_name() {
    let mut known = replicas(&["h4"]);
    known.volumes[0].superseded.push(SupersededCopy {
        node_id: "id-h2".to_owned(),
        hostname: "h2".to_owned(),
        serial: Some(3),
        ..SupersededCopy::default()
    });
    known.stored.push(set_aside("h2", "h4", 12));
    for backups in [vec![], vec![claiming("h4", 1, 9)]] {
        let source = first_step(&known, &backups, "h4").data.unwrap().source();
        assert_eq!(source.name, "db.superseded-0");
    }
}

#[test]
fn a_newer_standby_on_a_node_that_is_down_is_given_up_only_by_choice() {
    let (known, backups) = (
        replicas(&["h4"]).with_standby("h3", 12),
        [claiming("h4", 1, 9)],
    );
    let kept = Scope::Cluster { keeps_nodes: true };
    for scope in [Scope::Node("id-h4"), Scope::Missing, kept] {
        assert_eq!(shown(&known, &backups, scope), ["ask about h3"]);
    }
    // `swarm restore` has been told how many nodes there are, and removes the others.
    assert_eq!(shown(&known, &backups, CLUSTER), ["h4@9 for [1] of h4"]);
    let step = first_step(&known, &backups, "h4");
    assert_eq!(step.kind(), RestoreStepKind::Choice);
    for part in [
        "the backup db of h4 from 17 minutes ago",
        "the standby of db on h3 from 48 seconds ago",
        "start h3",
        "`swarm volume restore --replace --from h4 db h4@9`",
    ] {
        assert!(step.message.contains(part), "{}", step.message);
    }
    let later = [claiming("h4", 1, 13)];
    assert_eq!(
        shown(&known, &later, Scope::Missing),
        ["h4@13 for [1] of h4", "kept"]
    );
}

#[test]
fn a_copy_of_unknown_origin_is_a_choice_if_it_may_be_newer() {
    let mut known = replicas(&["h4"]);
    known.volumes[0].details.as_mut().unwrap().created_at = at(0);
    known.stored.push(DataCopy {
        volume_id: String::new(),
        state: CopyState::Superseded.into(),
        created_at: at(0),
        ..set_aside("h2", "h4", 12)
    });
    let step = first_step(&known, &[claiming("h4", 1, 9)], "h4");
    let adopt = "`swarm volume adopt db.superseded-0 h2 --from h4`";
    assert!(
        step.kind() == RestoreStepKind::Choice && step.message.contains(adopt),
        "{step:?}"
    );
}

#[test]
fn the_standby_of_a_removed_service_is_promoted() {
    let mut known = replicas(&["h3"]).with_standby("h2", 12);
    known.removed_services.insert("db".to_owned());
    for backups in [vec![], vec![claiming("h3", 1, 9)]] {
        assert_eq!(shown(&known, &backups, Scope::Node("id-h3")), ["revive h2"]);
    }
}

#[test]
fn a_volume_that_is_restored_for_a_renamed_service_is_not_called_skipped() {
    for former in ["a", "z"] {
        let mut known = replicas(&["h3"]);
        let service_name = former.to_owned();
        known.removed_services.insert(service_name.clone());
        known.volumes[0].bindings.push(
            ClaimedSlot {
                service_name,
                slot: 1,
            }
            .into(),
        );
        let steps = shown(&known, &[claiming("h3", 1, 9)], Scope::Missing);
        assert_eq!(steps, ["h3@9 for [1] of h3"]);
    }
}

#[test]
fn the_advice_recommends_what_the_plan_would_do() {
    let advise = |host, backed_up| {
        let mut known = replicas(&["h4"]).with_standby(host, 12);
        known.volumes[0].last_backup = Some(BackupRecord {
            time: at(backed_up),
            location: "/secret/path".to_owned(),
            ..BackupRecord::default()
        });
        let inventory = &known.inventory();
        let text = advice(
            &Wording {
                inventory,
                now: None,
            },
            &known.volumes[0],
        );
        assert!(!text.contains("secret"), "{text}");
        text
    };
    assert_eq!(
        advise("h2", 5),
        "promote the standby of db on h2 from 1970-01-01T00:16:52Z with `swarm node restore h4`"
    );
    assert!(advise("h2", 2000).starts_with("restore the backup of db from 1970-01-01T00:33:20Z"));
    assert!(advise("h3", 5).starts_with("start h3, which has its standby"));
}

#[test]
fn a_lost_node_includes_the_volumes_that_were_presumed_on_its_host() {
    let mut known = with_standbys(7);
    (known.volumes[1].presumed, known.volumes[1].node_id) = (true, "derived".to_owned());
    for id in ["id-h3", "derived"] {
        assert_eq!(
            shown(&known, &[], Scope::Node(id)),
            ["revive h2", "revive h2"]
        );
    }
}

#[test]
fn the_standby_of_a_promotion_that_the_state_lacks_outranks_the_stale_original() {
    let mut known = Known::on(&["h4", "h2"]);
    let origin = VolumeAncestor {
        volume_id: "db-h2".to_owned(),
        serial: 15,
    };
    known.volumes[0].presumed = true;
    known.volumes[0].details.as_mut().unwrap().ancestry =
        Some(VolumeAncestry::default().through(origin));
    known.volumes[1].bindings.clear();
    known.stored.push(set_aside("h2", "h4", 30));
    let steps = shown(&known, &[claiming("h2", 1, 12)], CLUSTER);
    assert_eq!(steps[..2], ["revive h2", "kept"]);
}

#[test]
fn without_other_data_the_advice_names_an_unused_volume_of_that_name() {
    let mut known = Known::on(&["h4", "h2"]);
    known.volumes[1].bindings.clear();
    let inventory = &known.inventory();
    let text = advice(
        &Wording {
            inventory,
            now: None,
        },
        &known.volumes[0],
    );
    assert!(
        text.ends_with("`swarm volume adopt db h2 --from h4`"),
        "{text}"
    );
}

#[test]
fn a_restored_state_does_not_say_how_new_a_standby_is_although_its_node_is_ready() {
    let mut known = replicas(&["h3"]).with_standby("h2", 7);
    let backups = [claiming("h3", 1, 8)];
    let step = first_step(&known, &backups, "h3");
    assert_eq!(step.kind(), RestoreStepKind::Change);
    assert!(!known.inventory().awaits_report());

    known.volumes[0].standby_copies[0].unconfirmed = true;
    let step = first_step(&known, &backups, "h3");
    assert_eq!(step.kind(), RestoreStepKind::Choice, "{}", step.message);
    assert!(known.inventory().awaits_report());
}

#[test]
fn a_volume_that_a_rollback_has_left_is_passed_over_only_by_choice() {
    for (serial, expected) in [(7, RestoreStepKind::Choice), (9, RestoreStepKind::Change)] {
        let mut known = Known::on(&["h3", "h2"]);
        let origin = VolumeAncestor {
            volume_id: "db-h3".to_owned(),
            serial: 8,
        };
        known.volumes[1].bindings.clear();
        let details = known.volumes[1].details.as_mut().unwrap();
        details.ancestry = Some(VolumeAncestry::default().through(origin));
        let step = first_step(&known, &[claiming("h3", 1, serial)], "h3");
        assert_eq!(step.kind(), expected, "{}", step.message);
    }
}

#[test]
fn a_lost_volume_that_its_slot_no_longer_mounts_is_no_problem() {
    let inventory = replicas(&["h3"]).inventory();
    assert_eq!(select(&inventory, &[], Scope::Node("id-h3")).len(), 1);
    let inventory = inventory.with_unmounted(["db-h3".to_owned()].into());
    assert!(select(&inventory, &[], Scope::Node("id-h3")).is_empty());
}

#[test]
fn a_copy_that_a_move_has_left_may_be_newer_than_the_result_of_an_interrupted_promotion() {
    let mut known = Known::on(&["h3", "h1"]);
    let origin = VolumeAncestor {
        volume_id: "db-h3".to_owned(),
        serial: 8,
    };
    known.volumes[1].bindings.clear();
    let promoted = known.volumes[1].details.as_mut().unwrap();
    promoted.ancestry = Some(VolumeAncestry::default().through(origin));
    promoted.last_used_at = None;
    assert_eq!(
        first_step(&known, &[], "h3").kind(),
        RestoreStepKind::Change
    );
    known.stored.push(DataCopy {
        state: CopyState::Superseded.into(),
        ..set_aside("h2", "h3", 8)
    });
    assert_eq!(
        first_step(&known, &[], "h3").kind(),
        RestoreStepKind::Choice
    );
}

#[test]
fn after_a_recovery_from_agents_the_lost_hosts_backups_are_not_another_clusters() {
    let mut known = Known::on(&["h4"]);
    (known.volumes[0].id, known.volumes[0].presumed) = ("presumed".to_owned(), true);
    let former = |host: &str, name: &str| {
        let mut backup = claiming(host, 1, 5);
        (backup.volume_name, backup.volume_id) = (name.to_owned(), format!("{name}-{host}"));
        let point = backup.claim.as_mut().unwrap().as_of.as_mut().unwrap();
        point.cluster_id = "former".to_owned();
        backup
    };
    let restored = |backups: &[DataCopy]| {
        let request = PlanRestoreRequest {
            scope: RestoreScope::Node.into(),
            node: "id-h4".to_owned(),
            backups: backups.to_vec(),
            ..PlanRestoreRequest::default()
        };
        let steps = crate::plan(&known.inventory(), &request, Duration::ZERO).into_iter();
        let changes = steps.filter(|it| it.kind() == RestoreStepKind::Change);
        Vec::from_iter(changes.map(|it| it.data.unwrap().name))
    };
    let backups = [former("h4", "db"), former("h4", "db.1.log-0123abcd")];
    assert_eq!(restored(&backups), ["db.1.log-0123abcd", "db"]);
    assert_eq!(restored(&[former("h5", "db")]), [""; 0]);
}

#[test]
fn a_volume_that_was_in_use_when_its_node_was_lost_has_no_age() {
    let mut known = Known::on(&["h3"]);
    known.volumes[0].details.as_mut().unwrap().in_use = true;
    let inventory = &known.inventory();
    let words = Wording {
        inventory,
        now: Some(Duration::from_secs(100)),
    };
    let shown = words.dated(inventory.copy_of(&known.volumes[0]).unwrap());
    assert!(
        shown.ends_with("in use when that node last reported"),
        "{shown}"
    );
}

/// Gives the first volume a last backup from this time, on another host.
fn backed_up(mut known: Known, seconds: u64) -> Known {
    known.volumes[0].last_backup = Some(BackupRecord {
        time: at(seconds),
        location: "h1:/mnt/file".to_owned(),
        ..BackupRecord::default()
    });
    known
}

/// The volume on h3 has moved there from h2 at the time 1000.
fn moved() -> Known {
    let mut known = replicas(&["h3"]);
    known.volumes[0].superseded.push(SupersededCopy {
        node_id: "id-h2".to_owned(),
        hostname: "h2".to_owned(),
        serial: Some(3),
        last_used_at: at(1000),
        ..SupersededCopy::default()
    });
    known
}

#[test]
fn a_recorded_backup_that_the_location_lacks_is_passed_over_only_by_choice() {
    let older = [claiming("h3", 1, 2)];
    for (known, backups) in [
        (backed_up(moved(), 1001), &[][..]),
        (backed_up(moved(), 1001), &older),
        (backed_up(replicas(&["h3"]), 1001), &older),
        (
            backed_up(replicas(&["h3"]).with_standby("h2", 7), 1008),
            &[],
        ),
    ] {
        let step = first_step(&known, backups, "h3");
        assert_eq!(step.kind(), RestoreStepKind::Choice, "{}", step.message);
        let newer = "run `swarm volume restore db /mnt/file` on h1; to use the older data";
        assert!(step.message.contains(newer), "{}", step.message);
    }
}

#[test]
fn no_step_denies_a_recorded_backup() {
    for (known, kind) in [
        (moved(), RestoreStepKind::Change),
        (replicas(&["h3"]), RestoreStepKind::Problem),
    ] {
        assert!(first_step(&known, &[], "h3").message.contains("no backup"));
        let step = first_step(&backed_up(known, 999), &[], "h3");
        let text = &step.message;
        assert_eq!(step.kind(), kind, "{text}");
        assert!(
            text.contains("h1:/mnt/file") && !text.contains("no backup"),
            "{text}"
        );
    }
}

#[test]
fn a_recorded_backup_that_the_location_has_needs_no_choice_whatever_the_clocks_say() {
    let recorded = DataCopy {
        time: at(1000),
        ..claiming("h3", 1, 2)
    };
    let known = backed_up(replicas(&["h3"]), 1001);
    let step = first_step(&known, &[recorded, claiming("h3", 1, 3)], "h3");
    assert_eq!(
        (step.kind(), &*step.newer_backup),
        (RestoreStepKind::Change, "")
    );
}
