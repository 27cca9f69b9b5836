use swarm_proto::v1::{MountFacts, MountType, TaskState, WrittenVolume};
use swarm_store::testing::create;

use super::*;
use crate::volumes::testing::{World, copy, mounts, service, task};

/// Returns a cluster in which "db" runs on n2.
fn world(change: fn(&mut Service), facts: MountFacts) -> (World, Service) {
    let (mut world, mut db) = (World::new(), service("db", "data"));
    change(&mut db);
    let mut running = task("t1", &db, 1, "n2");
    let status = running.status.get_or_insert_default();
    (status.state, status.mounts) = (TaskState::Starting.into(), Some(facts));
    world.write([create(db), create(running)]);
    let db = Service::clone(world.state.service_by_name("db").unwrap());
    (world, db)
}

fn local() -> MountFacts {
    MountFacts {
        local_directories: vec!["/data".to_owned()],
        ..MountFacts::default()
    }
}

fn node_of(state: &State, service: &Service) -> Option<String> {
    match affinity(state, &next_task(service, 1)) {
        Affinity::Node(holder) => Some(holder.node.id.clone()),
        _ => None,
    }
}

#[test]
fn only_the_deployment_that_adds_a_directory_says_that_the_service_stays() {
    let (world, old) = world(|it| mounts(it).clear(), local());
    let mut new = service("db", "/srv/db");
    mounts(&mut new)[0].set_type(MountType::Bind);
    let notice = announce(&world.state, Some(&old), &new).unwrap();
    assert!(notice.contains("stays on its node") && notice.contains("consistency=shared"));
    assert_eq!(announce(&world.state, Some(&new), &new), None);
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
    let new = service("db", "data");
    assert_eq!(node_of(&world.state, &new).as_deref(), Some("n2"));
    assert!(discarded_volumes(&world.state, &new).is_none());
}

#[test]
fn a_written_volume_beside_data_needs_only_a_deployment() {
    let (mut world, old) = world(|_| {}, written());
    assert!(!has_unkept_data(&world.state, &old), "it may be shared");
    world.bind("t1", Some(copy("a", "data")), true).unwrap();
    assert!(has_unkept_data(&world.state, &old));
    let risk = unkept_volumes(&world.state, &old).unwrap();
    assert!(risk.remedy.contains("deploy it again"), "{risk:?}");
}
