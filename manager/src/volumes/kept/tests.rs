use swarm_proto::image_volumes::KEPT_LABEL;
use swarm_proto::v1::{BindVolumeRequest, ObjectKind, VolumeCopy, VolumeRef, VolumeReport};
use swarm_store::testing::{create, remove, update};
use tonic::{Code, Status};

use super::*;
use crate::moves::users::Users;
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};
use crate::volumes::admin;
use crate::volumes::testing::{World, copy, mounts, pairs, service, task, with};

fn keeping(name: &str) -> Service {
    Service {
        keeps_data: true,
        ..service(name, "data")
    }
}

fn log_copy(name: &str) -> VolumeCopy {
    with(copy("log", name), |it| {
        it.labels = pairs(&[(KEPT_LABEL, "/log")]);
    })
}

impl World {
    /// Creates the service "db", whose slot has the volume "data" and keeps "/log" on n1.
    fn with_kept_log() -> Self {
        let (mut world, db) = (Self::new(), keeping("db"));
        world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
        world.bind("t1", Some(copy("a", "data")), true).unwrap();
        let name = kept_name(&next_task(&db, 1), "/log");
        world.keep("t1", &name).unwrap();
        world
    }

    fn keep(&mut self, task: &str, name: &str) -> Result<(), Status> {
        let request = BindVolumeRequest {
            task_id: task.to_owned(),
            name: name.to_owned(),
            copy: Some(log_copy(name)),
            kept_at: "/log".to_owned(),
            ..BindVolumeRequest::default()
        };
        self.ask(request).map(drop)
    }

    /// Returns the names of the volumes that the service's next task has beyond its mounts.
    fn kept(&self, service: &str) -> Vec<String> {
        let task = next_task(self.state.service_by_name(service).unwrap(), 1);
        let own = describe(&self.state, &task).unwrap_or_default().own;
        own.into_iter().map(|it| it.name).collect()
    }

    fn change_mounts(&mut self, change: impl FnOnce(&mut Vec<Mount>)) -> Service {
        let mut db = Service::clone(self.state.service_by_name("db").unwrap());
        change(mounts(&mut db));
        self.write([update(db.clone())]);
        db
    }
}

fn named(source: &str, target: &str) -> Mount {
    Mount {
        volume_labels: Default::default(),
        ..kept_mount(source, target)
    }
}

#[test]
fn a_kept_volume_holds_its_slot_and_moves_with_its_data() {
    let world = World::with_kept_log();
    let (state, data) = (&world.state, world.volume("a"));
    let next = next_task(state.service_by_name("db").unwrap(), 1);
    assert!(matches!(affinity(state, &next), Affinity::Node(it) if it.volumes.len() == 2));
    let set = Users::of(state, state.node("n1").unwrap()).set_of(vec![&data]);
    assert_eq!(set.volumes.len(), 2);
}

#[test]
fn a_node_keeps_only_the_volume_of_a_slot_that_has_data() {
    let (mut world, db) = (World::new(), keeping("db"));
    world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
    let name = kept_name(&next_task(&db, 1), "/log");
    let refusal = world.keep("t1", &name).unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    world.bind("t1", Some(copy("a", "data")), true).unwrap();
    let refusal = world.keep("t1", "of_another_team").unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    world.keep("t1", &name).unwrap();
}

#[test]
fn a_renamed_service_takes_the_kept_volume_from_the_former_name() {
    let (mut world, cache) = (World::with_kept_log(), keeping("cache"));
    let name = world.volume("log").name().to_owned();
    world.write([create(cache.clone()), create(task("t2", &cache, 1, "n1"))]);
    world.bind("t2", Some(copy("a", "data")), false).unwrap();
    assert!(world.keep("t2", &name).is_err(), "db still uses it");
    world.write([remove(ObjectKind::Service, "db-id")]);
    world.keep("t2", &name).unwrap();
    world.write([create(keeping("db"))]);
    assert_eq!(
        (world.kept("cache"), world.kept("db")),
        (vec![name], vec![])
    );
}

#[test]
fn a_named_volume_succeeds_the_kept_one_also_after_a_rollback() {
    let mut world = World::with_kept_log();
    let name = world.volume("log").name().to_owned();
    let db = world.change_mounts(|it| it.push(named("wal", "/log")));
    world.write([create(task("t2", &db, 1, "n1"))]);
    world.bind("t2", Some(copy("w", "wal")), true).unwrap();
    assert_eq!(world.kept("db"), [name.as_str()], "until it is copied");
    let takeover = VolumeTakeover {
        from: name,
        is_complete: true,
    };
    let request = BindVolumeRequest {
        task_id: "t2".to_owned(),
        name: "wal".to_owned(),
        copy: Some(copy("w", "wal")),
        takeover: Some(takeover),
        ..BindVolumeRequest::default()
    };
    world.ask(request).unwrap();
    assert!(world.kept("db").is_empty());
    world.change_mounts(|it| it.truncate(1));
    assert_eq!(world.kept("db"), ["wal"]);
}

#[test]
fn an_explicit_ephemeral_mount_or_a_stateless_spec_keeps_nothing() {
    let mut world = World::with_kept_log();
    world.change_mounts(|it| it.push(named("", "/log")));
    assert!(world.kept("db").is_empty());
    world.change_mounts(Vec::clear);
    assert!(world.kept("db").is_empty());
}

#[test]
fn a_slot_whose_data_is_forgotten_or_removed_starts_afresh() {
    let mut world = World::with_kept_log();
    let wanted = VolumeRef {
        r#ref: "data".to_owned(),
        ..VolumeRef::default()
    };
    world.write(admin::forget(&world.state, &wanted).unwrap().0);
    assert!(world.volume("log").bindings.is_empty());

    let mut world = World::with_kept_log();
    let report = VolumeReport {
        copies: vec![log_copy(world.volume("log").name())],
        removed: vec![world.volume("a").id],
        ..VolumeReport::default()
    };
    world.send("n1", report);
    assert!(world.volume("log").bindings.is_empty());
}
