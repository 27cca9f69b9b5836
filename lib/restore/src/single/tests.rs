use super::*;
use crate::testing::{Known, claiming, legacy, set_aside};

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
            |refusal| refusal,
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
fn a_copy_cannot_take_the_name_of_a_mounted_volume() {
    let mut known = Known::on(&["h2"]);
    known.volumes[0].details.as_mut().unwrap().in_use = true;
    known.stored.push(set_aside("h2", "h4", 12));
    let (inventory, request) = (known.inventory(), request("db.superseded-0", "h2", "h2"));
    assert!(
        copy(&inventory, &request)
            .unwrap_err()
            .contains("scale its service to 0")
    );
}
