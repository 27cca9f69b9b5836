//! Tests of `warnings.rs`.

use super::*;
use crate::volumes::testing::{World, constrained, copy, mounts, pairs, service, with};

fn warnings(world: &World, service: &Service) -> String {
    of_service(&world.state, service).join("\n")
}

#[test]
fn a_standby_label_has_an_effect_only_on_a_mount() {
    let world = World::with_database();
    let label = pairs(&[(standby::LABEL, "1m")]);
    let [mut on_mount, mut on_service, mut on_container] = ["db"; 3].map(|it| service(it, "data"));
    mounts(&mut on_mount)[0].volume_labels = label.clone();
    assert_eq!(warnings(&world, &on_mount), "");
    let spec = on_service.spec.as_mut().unwrap();
    spec.annotations.as_mut().unwrap().labels = label.clone();
    let task = on_container.spec.as_mut().unwrap().task.as_mut().unwrap();
    task.container.as_mut().unwrap().labels = label;
    for misplaced in [on_service, on_container] {
        assert!(warnings(&world, &misplaced).contains("volume-label=swarm.standby="));
    }
}

#[test]
fn conflicting_options_are_refused_only_if_new_and_on_an_eligible_node() {
    let mut world = World::new();
    let existing = with(copy("a", "data-1"), |all| {
        all.options = pairs(&[("device", "/one")])
    });
    world.report("n1", [existing]);
    let mut db = service("db", "data-{{.Task.Slot}}");
    mounts(&mut db)[0].volume_options = pairs(&[("device", "/two")]);
    let refusal = check_options(&world.state, None, &db).unwrap_err();
    assert!(refusal.contains("on n1 with other settings (option device has another value)"));
    check_options(&world.state, Some(&db), &db).unwrap();
    assert!(warnings(&world, &db).contains("settings are not used"));
    check_options(&world.state, None, &constrained(db, "node.hostname!=n1")).unwrap();
}

#[test]
fn a_restored_volume_without_its_options_causes_only_a_warning() {
    let mut world = World::new();
    let origin = swarm_proto::volume_record::volume_id("origin");
    let restored = with(copy("a", "data"), |all| all.restored_from = origin);
    world.report("n1", [restored]);
    let mut db = service("db", "data");
    mounts(&mut db)[0].volume_options = pairs(&[("device", "/srv"), ("o", "bind")]);
    check_options(&world.state, None, &db).unwrap();
    assert!(warnings(&world, &db).contains("settings are not used"));
}

#[test]
fn a_restore_without_nodes_keeps_the_bindings_and_names_the_volumes() {
    let mut world = World::with_database();
    assert!(awaited(&world.state).is_empty());
    world.restore(true);
    assert!(world.volume("a").is_bound_to("db", 1));
    assert_eq!(awaited(&world.state)[1], "    data on n1 (service db)");
}
