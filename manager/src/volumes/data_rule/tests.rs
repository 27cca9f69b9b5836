use swarm_proto::v1::{MountFacts, TaskState, WrittenVolume};
use swarm_store::testing::{create, update};

use super::*;
use crate::volumes::testing::{World, advertise, copy, mounts, service, task};

/// Returns a cluster in which "db" runs on n2, as 0.5.0 has stored it.
fn world(change: fn(&mut Service), facts: MountFacts) -> (World, Service) {
    let (mut world, mut db) = (World::new(), service("db", "data"));
    change(&mut db);
    let mut running = task("t1", &db, 1, "n2");
    let status = running.status.get_or_insert_default();
    (status.state, status.mounts) = (TaskState::Starting.into(), Some(facts));
    world.write(["n1", "n2", "n3"].map(|it| advertise(it, level::KEPT_DATA)));
    world.write([create(db), create(running)]);
    let db = Service::clone(world.state.service_by_name("db").unwrap());
    (world, db)
}

fn bind(service: &mut Service) {
    let mount = &mut mounts(service)[0];
    (mount.r#type, mount.source) = (MountType::Bind.into(), "/srv/db".to_owned());
    service.binds_directories = true;
}

fn local() -> MountFacts {
    MountFacts {
        local_directories: vec!["/data".to_owned()],
        ..MountFacts::default()
    }
}

fn deployed(state: &State, old: &Service) -> Service {
    Service {
        keeps_data: keeps_data(state, Some(old), old.spec.as_ref().unwrap()),
        ..old.clone()
    }
}

fn node_of(state: &State, service: &Service) -> Option<String> {
    match affinity(state, &next_task(service, 1)) {
        Affinity::Node(holder) => Some(holder.node.id.clone()),
        _ => None,
    }
}

#[test]
fn a_service_of_0_5_stays_with_its_directory_from_its_next_deployment() {
    let (mut world, old) = world(bind, local());
    assert_eq!(node_of(&world.state, &old), None);
    let risk = left_behind(&world.state, &old).unwrap();
    assert!(risk.remedy.contains("deploy it again"), "{risk:?}");

    let new = deployed(&world.state, &old);
    let notice = announce(&world.state, Some(&old), &new).unwrap();
    assert!(notice.contains("stays on its node") && notice.contains("consistency=shared"));
    world.write([update(new.clone())]);
    assert_eq!(node_of(&world.state, &new).as_deref(), Some("n2"));
    assert!(left_behind(&world.state, &new).is_none());
    assert_eq!(announce(&world.state, Some(&new), &new), None);
}

#[test]
fn a_service_of_0_4_keeps_failing_over_and_keeps_its_warning() {
    let unbound = |it: &mut Service| {
        bind(it);
        it.binds_directories = false;
    };
    let (world, old) = world(unbound, local());
    let new = deployed(&world.state, &old);
    assert_eq!(announce(&world.state, Some(&old), &new), None);
    assert_eq!(node_of(&world.state, &new), None);
    assert!(left_behind(&world.state, &new).is_some());
}

#[test]
fn a_network_file_system_holds_no_slot() {
    let facts = MountFacts {
        shared: vec!["/data".to_owned()],
        ..MountFacts::default()
    };
    let (world, old) = world(bind, facts);
    let new = deployed(&world.state, &old);
    assert_eq!(node_of(&world.state, &new), None);
    assert!(left_behind(&world.state, &old).is_none());
}

fn written() -> MountFacts {
    let path = "/log".to_owned();
    MountFacts {
        written: vec![WrittenVolume { path, kind: 0 }],
        ..MountFacts::default()
    }
}

#[test]
fn a_first_volume_is_created_where_the_task_has_written() {
    let (world, old) = world(|it| mounts(it).clear(), written());
    let risk = unkept_volumes(&world.state, &old).unwrap();
    assert!(risk.remedy.contains("mount a named volume"), "{risk:?}");
    assert!(discarded_volumes(&world.state, &old).is_some());
    let new = deployed(&world.state, &service("db", "data"));
    assert_eq!(node_of(&world.state, &new).as_deref(), Some("n2"));
    assert!(discarded_volumes(&world.state, &new).is_none());
}

#[test]
fn a_written_volume_beside_data_of_0_5_needs_only_a_deployment() {
    let (mut world, old) = world(|_| {}, written());
    assert!(!has_unkept_data(&world.state, &old), "it may be shared");
    world.bind("t1", Some(copy("a", "data")), true).unwrap();
    assert!(has_unkept_data(&world.state, &old));
    let risk = unkept_volumes(&world.state, &old).unwrap();
    assert!(risk.remedy.contains("deploy it again"), "{risk:?}");
}

#[test]
fn a_deployment_does_not_promise_what_an_older_node_cannot_keep() {
    let (mut world, old) = world(|_| {}, MountFacts::default());
    world.bind("t1", Some(copy("a", "data")), true).unwrap();
    let mut running = Task::clone(world.state.task("t1").unwrap());
    let status = running.status.get_or_insert_default();
    status.reason.get_or_insert_default().code = UNMOUNTED_VOLUME.to_owned();
    let new = deployed(&world.state, &old);
    assert!(announce(&world.state, Some(&old), &new).is_some());
    world.write([update(running), advertise("n2", level::DATA)]);
    assert_eq!(announce(&world.state, Some(&old), &new), None);
    for risk in [unkept_volumes, discarded_volumes] {
        assert!(
            risk(&world.state, &new)
                .unwrap()
                .remedy
                .contains("upgrade n2")
        );
    }
}
