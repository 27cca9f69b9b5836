//! Plans for the way back to Docker.

use super::*;

#[test]
fn the_way_back_does_not_start_a_slot_empty_without_notice() {
    let check = |edit: fn(&mut Snapshot), fragment: &str, is_allowed: bool| {
        let mut swarm = swarm([&["data"]; 3]);
        add(&mut swarm, "shop_db", "data", &[(1, "d2")], |_| {});
        stop_all(&mut swarm, 0);
        edit(&mut swarm);
        let (text, found) = way_back(&swarm);
        assert!(text.contains(fragment) && found == is_allowed, "{text}");
    };
    check(|_| {}, "shop_db", true);
    check(|it| it.hosts[1].volumes.clear(), "no longer has it", false);
    check(
        |it| it.hosts[1].docker.spec.availability = "drain".into(),
        "--availability active h2",
        false,
    );
    check(
        |it| it.hosts[1].docker.status.state = "down".into(),
        "is down",
        false,
    );
    check(|it| drop(it.hosts.remove(1)), "without its data", true);
    let without_swarmd = |it: &mut Snapshot| {
        it.hosts[1].volumes.clear();
        it.hosts[1].unavailable = Some("swarmd does not answer".into());
    };
    check(without_swarmd, "shop_db", true);
}

#[test]
fn the_way_back_pauses_nodes_if_docker_could_choose_another_one_for_a_slot() {
    for (third, fourth, is_certain) in
        [("d3", "d1", false), ("d2", "d3", false), ("d3", "d4", true)]
    {
        let mut swarm = swarm([&[]; 3]);
        let slots = [(1, "d1"), (2, "d2"), (3, third), (4, fourth)];
        add(&mut swarm, "shop_db", "v{{.Task.Slot}}", &slots, |_| {});
        stop_all(&mut swarm, 0);
        let text = way_back(&swarm).0;
        assert_eq!(text.contains("paused in turn"), !is_certain, "{text}");
    }
}

#[test]
fn both_plans_warn_if_docker_will_renumber_a_slot() {
    let mut swarm = swarm([&[]; 3]);
    add(
        &mut swarm,
        "shop_db",
        "v{{.Task.Slot}}",
        &[(1, "d1"), (3, "d2")],
        |_| {},
    );
    let before = Vec::from_iter(plan(&swarm).warnings).join("\n");
    stop_all(&mut swarm, 0);
    for text in [before, way_back(&swarm).0] {
        assert!(
            text.contains("gives slot 3 and later ones other numbers"),
            "{text}"
        );
    }
}

#[test]
fn a_pause_that_the_way_back_has_left_is_not_the_users() {
    let mut node = docker_node("d1", "h1", "", "ready");
    node["Spec"] = json!({"Availability": "pause", "Labels": {"swarm.import.paused": "true"}});
    let hosts = hosts::pair(
        parse(json!([node])),
        &[our_node(1)],
        "n1",
        &Import::default(),
    )
    .unwrap();
    assert!(hosts[0].docker.takes_tasks() && hosts[0].docker.spec.labels.is_empty());
}

#[test]
fn the_way_back_starts_no_second_writer_beside_a_node_that_is_down() {
    for (kind, from, is_allowed) in [("volume", "data", true), ("bind", "/nfs", false)] {
        let mut swarm = swarm([&["data"]; 3]);
        add(&mut swarm, "shop_db", from, &[(1, "d2")], |service| {
            service["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Type"] = json!(kind);
        });
        stop_all(&mut swarm, 0);
        let mut imported = v1::Service::default();
        let spec = imported.spec.get_or_insert_default();
        spec.annotations.get_or_insert_default().name = "shop_db".into();
        swarm.here.services.push(imported);
        swarm.here.nodes.push(our_node(2));
        assert!(way_back(&swarm).1);
        let status = swarm.here.nodes[0].status.get_or_insert_default();
        status.set_state(v1::NodeState::Down);
        assert_eq!(way_back(&swarm).1, is_allowed);
    }
}
