use swarm_proto::v1::{VolumeAncestor, VolumeAncestry};

use super::*;
use crate::testing::{Known, at, claiming, legacy, set_aside};

fn request(name: &str, node: &str, from: &str) -> PlanRestoreRequest {
    PlanRestoreRequest {
        name: name.to_owned(),
        node: node.to_owned(),
        from: from.to_owned(),
        ..PlanRestoreRequest::default()
    }
}

#[test]
fn a_restored_volume_takes_the_slots_of_a_lost_one_only() {
    let plan = |hosts: &[&str], node, from| {
        let (inventory, request, file) = (
            Known::on(hosts).inventory(),
            request("db", node, from),
            legacy("h9"),
        );
        backup(&inventory, &file, &request).map_or_else(
            |refusal| refusal.to_string(),
            |it| {
                format!(
                    "{} {}",
                    it.node_id.unwrap_or("any"),
                    it.instead_of.map_or("-", |it| &it.hostname)
                )
            },
        )
    };
    assert_eq!(plan(&[], "", ""), "any -");
    assert_eq!(plan(&["h2"], "", ""), "id-h2 -");
    assert_eq!(plan(&["h2"], "id-h1", ""), "id-h1 -");
    assert_eq!(plan(&["h3"], "", ""), "any h3");
    assert_eq!(plan(&["h2", "h3"], "id-h2", ""), "id-h2 -");
    assert_eq!(plan(&["h3", "h4"], "", "h4"), "any h4");
    assert_eq!(plan(&["h2", "h9"], "", ""), "any h9");
    assert!(plan(&["h3", "h4"], "", "").contains("--from (h3, h4)"));
    assert!(plan(&["h2", "h3"], "", "").contains("--node (h2, h3)"));
}

#[test]
fn a_backup_that_is_older_than_a_standby_needs_a_choice() {
    let needs_choice = |host, serial, replace| {
        let inventory = Known::on(&["h4"]).with_standby(host, 12).inventory();
        let request = PlanRestoreRequest {
            replace,
            ..request("db", "", "")
        };
        backup(&inventory, &claiming("h4", 1, serial), &request)
            .unwrap()
            .needs_choice
    };
    assert!(needs_choice("h2", 9, false) && needs_choice("h3", 9, false));
    assert!(!needs_choice("h2", 13, false) && !needs_choice("h2", 9, true));
    // A node that has been removed has no say.
    assert!(!needs_choice("h5", 9, false));
}

#[test]
fn a_copy_without_a_record_is_protected_unless_its_volume_was_removed() {
    for obsolete in [false, true] {
        let mut known = Known::on(&[]);
        known.stored.push(DataCopy {
            obsolete,
            ..set_aside("h2", "h4", 12)
        });
        let (inventory, request, file) = (
            known.inventory(),
            request("db", "", ""),
            claiming("h4", 1, 9),
        );
        assert_eq!(
            backup(&inventory, &file, &request).unwrap().needs_choice,
            !obsolete
        );
    }
}

#[test]
fn a_renamed_copy_returns_to_its_slot_under_the_name_of_its_volume() {
    let plan = |hosts: &[&str], from| {
        let mut known = Known::on(hosts);
        known.stored.push(set_aside("h2", "h4", 12));
        let (inventory, request) = (known.inventory(), request("db.superseded-0", "h2", from));
        let given = copy(&inventory, &request).unwrap().unwrap();
        assert_eq!(
            (given.name, slot_names(&given.slots)),
            ("db", "db.1".to_owned())
        );
        given.needs_choice
    };
    assert!(!plan(&[], "") && !plan(&["h4"], ""));
    // The slot has gone on with another volume.
    assert!(plan(&["h1"], "") && !plan(&["h1"], "h1"));
}

#[test]
fn a_copy_cannot_take_the_name_of_another_slots_volume() {
    let mut known = Known::on(&["h4", "h2"]);
    known.volumes[1].bindings[0].slot = 2;
    known.stored.push(set_aside("h2", "h4", 12));
    let (inventory, request) = (known.inventory(), request("db.superseded-0", "h2", ""));
    let refusal = copy(&inventory, &request).unwrap_err().to_string();
    assert!(refusal.contains("db.2 uses another volume"), "{refusal}");
}

/// The slot has gone on with a volume on h4, which stems from the one on h2 at serial number 5.
fn after_promotion() -> Known {
    let mut known = Known::on(&["h4", "h2"]);
    let origin = VolumeAncestor {
        volume_id: "db-h2".to_owned(),
        serial: 5,
    };
    known.volumes[0].details.as_mut().unwrap().ancestry =
        Some(VolumeAncestry::default().through(origin));
    known.volumes[1].bindings.clear();
    known
}

#[test]
fn a_diverged_original_is_newer_than_its_backups_also_while_its_node_is_down() {
    for node_id in ["id-h2", "id-h3"] {
        let mut known = after_promotion();
        known.volumes[1].node_id = node_id.to_owned();
        let (inventory, request, file) = (
            known.inventory(),
            request("db", "", ""),
            claiming("h2", 1, 3),
        );
        assert!(backup(&inventory, &file, &request).unwrap().needs_choice);
    }
}

#[test]
fn a_diverged_original_replaces_the_volume_in_use_only_if_that_is_named() {
    let mut known = after_promotion();
    known.volumes[0].node_id = "id-h1".to_owned();
    for (from, expected) in [("", true), ("h4", false)] {
        let (inventory, request) = (known.inventory(), request("db", "h2", from));
        assert_eq!(
            copy(&inventory, &request).unwrap().unwrap().needs_choice,
            expected
        );
    }
}

#[test]
fn a_revived_copy_replaces_its_intact_volume_only_if_that_is_named() {
    let mut known = Known::on(&["h1", "h2"]);
    let origin = VolumeAncestor {
        volume_id: "db-h1".to_owned(),
        serial: 9,
    };
    known.volumes[1].bindings.clear();
    let revived = known.volumes[1].details.as_mut().unwrap();
    revived.ancestry = Some(VolumeAncestry::default().through(origin));
    revived.last_used_at = None;
    for (from, expected) in [("", true), ("h1", false)] {
        let (inventory, request) = (known.inventory(), request("db", "h2", from));
        let given = copy(&inventory, &request).unwrap().unwrap();
        assert_eq!(given.needs_choice, expected);
    }
}

#[test]
fn looking_at_a_restored_backup_does_not_make_it_newer_than_the_standby() {
    let mut known = Known::on(&["h4", "h1"]).with_standby("h2", 12);
    let origin = VolumeAncestor {
        volume_id: "db-h4".to_owned(),
        serial: 9,
    };
    let restored = known.volumes[1].details.as_mut().unwrap();
    restored.ancestry = Some(VolumeAncestry::default().through(origin));
    restored.last_used_at = at(9999);
    known.volumes[1].bindings.clear();
    let (inventory, request) = (known.inventory(), request("db", "h1", ""));
    assert!(copy(&inventory, &request).unwrap().unwrap().needs_choice);
}

#[test]
fn standbys_of_two_volumes_on_one_node_are_told_apart_by_their_ids() {
    let mut known = Known::on(&["h1"]).with_standby("h2", 20);
    known.stored.push(DataCopy {
        name: String::new(),
        local_id: String::new(),
        ..set_aside("h2", "h4", 12)
    });
    let inventory = &known.inventory();
    let command = Wording {
        inventory,
        now: None,
    }
    .command(&known.stored[0], known.volumes.first());
    assert_eq!(command, "`swarm volume adopt aside-h2 h2 --from h1`");
    let (by_id, by_name) = (request("aside-h2", "h2", "h1"), request("db", "h2", "h1"));
    assert_eq!(
        copy(inventory, &by_id).unwrap().unwrap().source.volume_id,
        "db-h4"
    );
    assert_eq!(
        copy(inventory, &by_name).unwrap().unwrap().source.volume_id,
        "db-h4"
    );

    known.volumes[0].missing = true;
    let inventory = known.inventory();
    assert!(
        copy(&inventory, &by_name)
            .unwrap_err()
            .to_string()
            .contains("adopt aside-h2 h2")
    );
}

#[test]
fn adopting_the_volume_that_has_displaced_a_copy_names_that_copy() {
    let mut known = Known::on(&["h2"]);
    known.stored.push(set_aside("h2", "h4", 12));
    let (inventory, request) = (known.inventory(), request("db", "h2", ""));
    assert!(
        copy(&inventory, &request)
            .unwrap_err()
            .to_string()
            .contains("adopt db.superseded-0 h2 --from h2")
    );
}
