use swarm_proto::level::LEVEL;
use swarm_proto::standby::LABEL;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    ClusterVolume, HeldStandby, Mount, MountType, MovePhase, Node, NodeAvailability,
    NodeObservation, NodeState, NodeStatus, ObjectKind, Rights, Service, StandbyCopy,
    StandbyReport, StandbyReportResponse, VolumeDetails,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::testing::{create, remove, update};

use super::{plan, report};
use crate::images;
use crate::volumes::assignments;
use crate::volumes::testing::{World, advertise, constrained, copy, mounts, pairs, service, task};

/// The service "db" on n1, which mounts the volumes "a", "b", … with these labels.
fn database(labels: &[&str]) -> World {
    let (mut world, mut db) = (World::new(), service("db", "data"));
    world.write(["n1", "n2", "n3"].map(|id| advertise(id, LEVEL)));
    let template = mounts(&mut db).remove(0);
    let names = ["a", "b", "c"].into_iter().zip(labels);
    mounts(&mut db).extend(names.clone().map(|(name, label)| Mount {
        source: format!("vol-{name}"),
        target: format!("/{name}"),
        volume_labels: pairs(&[(LABEL, *label)][..usize::from(!label.is_empty())]),
        ..template.clone()
    }));
    world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
    for (name, _) in names {
        let copy = copy(name, &format!("vol-{name}"));
        world.bind("t1", Some(copy), true).unwrap();
    }
    settle(&mut world);
    world
}

fn settle(world: &mut World) {
    for actions in plan::decide(&world.state) {
        world.write(actions);
    }
    assert_eq!(plan::decide(&world.state), Vec::<Vec<_>>::new());
}

fn edit(world: &mut World, change: impl FnOnce(Service) -> Service) {
    let db = Service::clone(world.state.service("db-id").unwrap());
    world.write([update(change(db))]);
    settle(world);
}

fn set_state(world: &mut World, node: &str, state: NodeState) {
    let observed = NodeObservation {
        node_id: node.to_owned(),
        status: Some(NodeStatus {
            state: state.into(),
            ..NodeStatus::default()
        }),
        description: None,
    };
    world.write([Action::NodeObservation(observed).into()]);
    settle(world);
}

/// The node reports a copy of the volume with this identity.
fn holds(world: &mut World, node: &str, identity: &str) -> StandbyReportResponse {
    let held = HeldStandby {
        identity: identity.to_owned(),
        copy: Some(StandbyCopy {
            serial: world.state.index(),
            ..StandbyCopy::default()
        }),
    };
    let sent = StandbyReport {
        copies: vec![held],
        ..StandbyReport::default()
    };
    let node = world.state.node(node).unwrap();
    let (transactions, response) = report::decide(&world.state, node, &sent).unwrap();
    for actions in transactions.into_iter().filter(|it| !it.is_empty()) {
        world.write(actions);
    }
    settle(world);
    response
}

/// Returns the node of the standby of "a", and those of its copies.
fn places(world: &World) -> String {
    let volume = world.volume("a");
    let copies = Vec::from_iter(volume.standby_copies.iter().map(|it| &*it.node_id));
    let assigned = volume.standby.clone().unwrap_or_default().node_id;
    format!("{assigned}: {}", copies.join(" "))
}

#[test]
fn volumes_that_are_mounted_together_share_one_standby_unless_they_opt_out() {
    assert_eq!(database(&["", ""]).volume("a").standby, None);
    let world = database(&["1m", "", "off"]);
    let [a, b, c] = ["a", "b", "c"].map(|it| world.volume(it).standby);
    assert_eq!((&a, c), (&b, None));
    let [sent, received] = ["n1", "n2"].map(|it| assignments::of(&world.state, it, &[]).standbys);
    assert_eq!((sent[0].volumes.len(), sent[0].every().as_secs()), (2, 60));
    assert_eq!((&sent[0].volumes, sent.len()), (&received[0].volumes, 1));
    let shortest = database(&["1m", "10s"]).volume("a").standby.unwrap();
    assert_eq!(shortest.every().as_secs(), 10);
}

#[test]
fn a_lost_standby_is_made_elsewhere_and_kept_until_its_successor_is_complete() {
    let mut world = database(&["1m"]);
    holds(&mut world, "n2", "a");
    set_state(&mut world, "n2", NodeState::Down);
    assert_eq!(places(&world), "n3: n2");
    set_state(&mut world, "n2", NodeState::Ready);
    assert_eq!(places(&world), "n2: n2");
    set_state(&mut world, "n2", NodeState::Down);
    holds(&mut world, "n3", "a");
    assert_eq!(places(&world), "n3: n3");
}

#[test]
fn an_old_copy_on_the_assigned_node_is_no_successor_of_a_newer_one() {
    let mut world = database(&["1m"]);
    holds(&mut world, "n2", "a");
    let mut volume = world.volume("a");
    volume.standby_copies.push(StandbyCopy {
        node_id: "n3".to_owned(),
        serial: u64::MAX,
        ..StandbyCopy::default()
    });
    world.write([update(volume)]);
    settle(&mut world);
    assert_eq!(places(&world), "n2: n2 n3");
}

#[test]
fn no_copy_is_obsolete_while_it_may_be_the_only_data() {
    let mut world = database(&["1m"]);
    holds(&mut world, "n2", "a");
    set_state(&mut world, "n1", NodeState::Down);
    edit(&mut world, |mut db| {
        mounts(&mut db)[0].volume_labels = pairs(&[(LABEL, "off")]);
        db
    });
    assert_eq!(holds(&mut world, "n2", "a"), Default::default());
    assert_eq!(holds(&mut world, "n3", "x").unknown, [volume_id("x")]);
    set_state(&mut world, "n1", NodeState::Ready);
    assert_eq!(places(&world), ": ");
    assert_eq!(holds(&mut world, "n2", "a").obsolete, [volume_id("a")]);
}

#[test]
fn a_standby_follows_the_constraints_but_a_pinned_service_still_gets_one() {
    let mut world = database(&["1m"]);
    edit(&mut world, |db| constrained(db, "node.hostname!=n2"));
    assert_eq!(places(&world), "n3: ");
    set_state(&mut world, "n3", NodeState::Down);
    assert_eq!(places(&world), "n3: ", "n2 is not trusted with the data");
    set_state(&mut world, "n3", NodeState::Ready);
    edit(&mut world, |db| constrained(db, "node.hostname==n1"));
    assert_eq!(places(&world), "n3: ");
}

#[test]
fn rounds_go_on_during_a_move_unless_it_leads_to_the_standby() {
    for (target, standbys) in [("n3", 1), ("n2", 0)] {
        let mut world = database(&["1m"]);
        world.start_move("a", target, MovePhase::Copying);
        settle(&mut world);
        assert_eq!(
            assignments::of(&world.state, "n1", &[]).standbys.len(),
            standbys
        );
    }
}

#[test]
fn a_standby_ends_with_its_mount_but_not_with_its_service() {
    let mut world = database(&["1m", "off", ""]);
    edit(&mut world, |mut db| {
        mounts(&mut db).truncate(1);
        db
    });
    assert_eq!(["b", "c"].map(|it| world.volume(it).standby), [None, None]);
    world.write([
        remove(ObjectKind::Task, "t1"),
        remove(ObjectKind::Service, "db-id"),
    ]);
    settle(&mut world);
    assert_eq!(places(&world), "n2: ");
}

#[test]
fn the_copy_of_a_removed_service_outlasts_a_drain_of_its_node() {
    let mut world = database(&["1m"]);
    holds(&mut world, "n2", "a");
    world.write([
        remove(ObjectKind::Task, "t1"),
        remove(ObjectKind::Service, "db-id"),
    ]);
    for (availability, expected) in [
        (NodeAvailability::Drain, ": n2"),
        (NodeAvailability::Active, "n2: n2"),
    ] {
        let mut node = Node::clone(world.state.node("n2").unwrap());
        node.spec
            .get_or_insert_default()
            .set_availability(availability);
        world.write([update(node)]);
        settle(&mut world);
        assert_eq!(places(&world), expected);
    }
}

#[test]
fn a_bound_directory_does_not_stop_the_planning_after_a_restore() {
    let mut world = database(&["1m"]);
    edit(&mut world, |mut db| {
        mounts(&mut db).push(Mount {
            r#type: MountType::Bind.into(),
            source: "/srv/db".to_owned(),
            target: "/db".to_owned(),
            ..Mount::default()
        });
        db
    });
    world.write([create(ClusterVolume {
        id: "directory".to_owned(),
        details: Some(VolumeDetails {
            name: "/srv/db".to_owned(),
            ..VolumeDetails::default()
        }),
        standby: None,
        ..world.volume("a")
    })]);
    world.restore(false);
    world.write([advertise("m", LEVEL)]);
    for node in ["n1", "n2", "n3"] {
        set_state(&mut world, node, NodeState::Ready);
    }
    world.report("n1", [copy("a", "vol-a")]);
    edit(&mut world, |mut db| {
        mounts(&mut db)[0].volume_labels = pairs(&[(LABEL, "5s")]);
        db
    });
    assert_eq!(world.volume("a").standby.unwrap().every().as_secs(), 5);
}

#[test]
fn the_standbys_node_keeps_a_pushed_image_if_the_task_may_run_there() {
    let mut world = database(&["1m"]);
    let on = |world: &World| {
        let volumes = world.state.volumes_after("");
        volumes
            .flat_map(|it| it.standby.clone())
            .next()
            .unwrap()
            .node_id
    };
    let (standby, other) = if on(&world) == "n2" {
        ("n2", "n3")
    } else {
        ("n3", "n2")
    };
    let mut image = images::tests::image(1, &Rights::default(), &["n1", other]);
    let pushed = images::tests::spec(&image.reference(), true)
        .container
        .unwrap();
    edit(&mut world, |mut db| {
        let task = db.spec.as_mut().unwrap().task.as_mut().unwrap();
        let container = task.container.as_mut().unwrap();
        (container.image, container.image_in_cluster) = (pushed.image, true);
        db
    });
    let mut pinned = image.clone();
    images::reconciler::place(&world.state, &mut image);
    assert_eq!(image.copies.len(), 3);
    image.copies.get_mut(standby).unwrap().stored = true;
    images::reconciler::place(&world.state, &mut image);
    assert_eq!(Vec::from_iter(image.copies.keys()), ["n1", standby]);

    edit(&mut world, |db| constrained(db, "node.id==n1"));
    images::reconciler::place(&world.state, &mut pinned);
    assert_eq!(Vec::from_iter(pinned.copies.keys()), ["n1", other]);
}
