//! Checks that the advice is safe and can be followed, and that explanations say each thing once.

use swarm_proto::v1::{
    ClusterVolume, ExplainRequest, Hop, HopKind, MovedVolume, Node, NodeAvailability, NodeCopy,
    NodeRole, NodeState, ObjectKind, Severity, SupersededCopy, VolumeMove,
};
use swarm_store::testing::{create, observe, update};

use super::combinations::set_global;
use super::world::{World, constrain};
use super::{explain, report_of};
use crate::report::findings::Findings;
use crate::report::{affects, copies, nodes};
use crate::{forecast, metrics, why};

fn change_volume(world: &mut World, edit: impl FnOnce(&mut ClusterVolume)) {
    let mut volume = ClusterVolume::clone(world.state().volume("data-h4").unwrap());
    edit(&mut volume);
    world.write(update(volume));
}

fn with_superseded_copy() -> World {
    let mut world = World::new();
    change_volume(&mut world, |volume| {
        volume.superseded.push(SupersededCopy {
            node_id: "h2".to_owned(),
            hostname: "h2".to_owned(),
            ..SupersededCopy::default()
        });
    });
    world
}

/// Checks that `why db` has each of the remedies once, in this order.
fn assert_remedies(world: &World, remedies: &[&str]) {
    let mut db = explain(world, "db");
    db.findings.clear();
    let text = format!("{db:?}");
    for remedy in remedies {
        assert_eq!(text.matches(remedy).count(), 1, "{remedy}: {text}");
    }
    assert!(remedies.is_sorted_by_key(|one| text.find(one)), "{text}");
}

#[test]
fn giving_up_a_volume_is_the_last_remedy_and_says_so() {
    let (restore, revive) = ("volume restore", "volume revive data --node h2`");
    let mut world = with_superseded_copy();
    world.lose("h4");
    assert_remedies(&world, &[restore, revive, "node rm h4", "keep waiting"]);
    assert!(!format!("{:?}", report_of(&world)).contains("forget"));

    let mut world = with_superseded_copy();
    change_volume(&mut world, |volume| volume.missing = true);
    world.exit("db", "non-zero-exit", 1);
    world.wait(60);
    assert_remedies(&world, &[restore, revive, "volume forget", "gives up"]);
}

#[test]
fn a_node_that_has_yet_to_reconnect_is_no_reason_to_give_up_a_volume() {
    let mut world = World::new();
    world.lose("h4");
    world.write(observe("h4", NodeState::Unknown));
    world.wait(10);
    let output = format!("{:?} {:?}", report_of(&world), explain(&world, "db"));
    assert!(
        output.contains("its volumes are on h4") && !output.contains("forget"),
        "{output}"
    );
}

#[test]
fn a_lost_manager_is_demoted_before_it_is_removed() {
    let world = World::new();
    let mut node = Node::clone(world.state().node("h3").unwrap());
    node.spec
        .get_or_insert_default()
        .set_desired_role(NodeRole::Manager);
    let mut found = Findings::default();
    nodes::down(world.state(), &node, &mut found);
    let advice = found.finish().remove(0).advice;
    assert!(
        advice.ends_with("`swarm node demote h3` and `swarm node rm h3`"),
        "{advice}"
    );
}

#[test]
fn a_cluster_that_has_not_survived_a_loss_is_not_said_to_survive_one() {
    let (mut lost, mut drained) = (World::new(), World::new());
    lost.lose("h4");
    drained.set_availability("h4", NodeAvailability::Drain);
    drained.wait(60);
    for world in [lost, drained] {
        let weakness = forecast::survives_any_node(world.state(), world.now).unwrap_err();
        assert_eq!(weakness.because, "there is already no node for db.1");
    }
}

#[test]
fn a_drain_whose_volumes_are_moving_needs_no_further_command() {
    let mut world = World::new();
    world.drain("h4");
    world.write(create(VolumeMove {
        id: "move".to_owned(),
        volumes: vec![MovedVolume {
            id: "data-h4".to_owned(),
            name: "data".to_owned(),
        }],
        source: "h4".to_owned(),
        target: "h1".to_owned(),
        ..VolumeMove::default()
    }));
    let advice = report_of(&world).findings.remove(0).advice;
    assert!(advice.starts_with("wait"), "{advice}");
}

#[test]
fn one_cut_link_affects_only_its_ends() {
    let mut world = World::new();
    world.host("h1").network_faults.push(Hop {
        peer_id: "h2".to_owned(),
        ..HopKind::Path.broken("no response", "").on("back")
    });
    let path = report_of(&world).findings.remove(0);
    assert!(affects(&path, "web") && !affects(&path, "db"), "{path:?}");

    let silent = Err("no response".to_owned());
    world.facts.hosts.insert("h2".to_owned(), silent);
    let node = report_of(&world).findings.remove(0);
    assert_eq!(node.severity(), Severity::Warning, "{node:?}");
}

#[test]
fn the_advice_names_the_constraint() {
    let mut world = World::new();
    world.deploy("a", &[], |spec| constrain(spec, "node.labels.zone == mars"));
    world.deploy("b", &[], |spec| constrain(spec, "node.hostname==h9"));
    let [a, b] = ["a", "b"].map(|name| explain(&world, name).advice.remove(0));
    assert!(a.contains("--label-add 'zone=mars' NODE"), "{a}");
    assert!(b.ends_with("--constraint-rm 'node.hostname==h9' b`"), "{b}");
    assert!(!b.contains("label"), "{b}");
}

#[test]
fn a_finished_job_lacks_no_task() {
    let mut world = World::new();
    world.scheduled_job("nightly");
    let counts = |world: &World| {
        metrics::cluster(world.state(), world.now, &world.facts).services["nightly"]
    };
    assert_eq!(counts(&world), [1, 1]);
    world.exit("nightly", "", 0);
    assert_eq!(counts(&world), [0, 0]);
    assert_eq!(
        explain(&world, "nightly.1").summary,
        "nightly.1 completed successfully"
    );
}

#[test]
fn a_global_task_is_found_by_its_hostname() {
    let mut world = World::new();
    let mut node = Node::clone(world.state().node("h2").unwrap());
    node.id = "new".to_owned();
    node.description.get_or_insert_default().hostname = "h5".to_owned();
    world.write(create(node));
    world.deploy("agent", &[], set_global);
    assert_eq!(explain(&world, "agent.h5").name, "agent.h5");
}

#[test]
fn a_stack_lists_a_failing_service_once() {
    let mut world = World::new();
    world.exit("db", "non-zero-exit", 1);
    let parts = explain(&world, "shop").parts;
    let subjects: Vec<&str> = parts.iter().map(|part| part.subject.as_str()).collect();
    assert_eq!(subjects, ["db", "web"]);
    assert!(parts[0].lines.contains(&"| oops".to_owned()), "{parts:?}");
}

#[test]
fn only_names_of_the_requested_kind_are_suggested() {
    let world = World::new();
    let suggest = |kind: ObjectKind| {
        let request = ExplainRequest {
            kind: kind.into(),
            r#ref: "bakc".to_owned(),
            stack: false,
        };
        why::suggestion(world.state(), &request)
    };
    assert_eq!(suggest(ObjectKind::Network), "; did you mean back?");
    assert_eq!(suggest(ObjectKind::Node), "");
}

#[test]
fn the_commands_for_a_cloned_machine_name_it() {
    let world = World::new();
    let node = world.state().node("h2").unwrap();
    for is_running in [false, true] {
        let copy = NodeCopy {
            addr: "192.0.2.7".to_owned(),
            is_running,
            ..NodeCopy::default()
        };
        let mut found = Findings::default();
        copies::cloned(world.state(), node, &copy, &mut found);
        let advice = found.finish().remove(0).advice;
        assert!(
            advice.contains("`ssh root@192.0.2.7 swarm leave --force`"),
            "{advice}"
        );
        assert!(!advice.contains("`swarm "), "{advice}");
    }
}
