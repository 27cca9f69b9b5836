use swarm_proto::image_volumes::KEPT_LABEL;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    AdoptVolumeRequest, BindVolumeRequest, MountGrant, ObjectKind, TaskState, VolumeCopy,
    VolumeOwner, VolumeRef, VolumeReport, WrittenVolume,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::testing::{create, remove, update};
use tonic::{Code, Status};

use super::*;
use crate::moves::users::Users;
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};
use crate::volumes::testing::{World, copy, mounts, pairs, service, task, with};
use crate::volumes::{admin, data_rule, warnings};

fn log_copy(name: &str) -> VolumeCopy {
    with(copy("log", name), |it| {
        it.labels = pairs(&[(KEPT_LABEL, "/log")]);
    })
}

impl World {
    /// Creates the service "db", whose slot has the volume "data" and keeps "/log" on n1.
    fn with_kept_log() -> Self {
        let (mut world, db) = (Self::new(), service("db", "data"));
        world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
        world.bind("t1", Some(copy("a", "data")), true).unwrap();
        let name = world.new_name("db");
        world.keep("t1", &name).unwrap();
        world
    }

    /// Returns the name that a new kept volume of the service gets.
    fn new_name(&self, service: &str) -> String {
        let task = next_task(self.state.service_by_name(service).unwrap(), 1);
        let series = describe(&self.state, &task).unwrap_or_default().series;
        kept_name(&task, &series, "/log")
    }

    fn keep(&mut self, task: &str, name: &str) -> Result<(), Status> {
        self.keep_new(task, name, false).map(drop)
    }

    fn keep_new(&mut self, task: &str, name: &str, created: bool) -> Result<String, Status> {
        let request = BindVolumeRequest {
            task_id: task.to_owned(),
            created,
            name: name.to_owned(),
            copy: Some(log_copy(name)),
            kept_at: "/log".to_owned(),
            ..BindVolumeRequest::default()
        };
        Ok(self.ask(request)?.unwrap_or_default().message)
    }

    /// Says that the task's volume `to` has taken the files at "/log" from the volume `from`.
    fn take_over(&mut self, task: &str, from: &str, to: &str) {
        let takeover = VolumeTakeover {
            from: from.to_owned(),
            path: "/log".to_owned(),
            is_complete: true,
        };
        let request = BindVolumeRequest {
            task_id: task.to_owned(),
            name: to.to_owned(),
            copy: Some(copy(to, to)),
            takeover: Some(takeover),
            ..BindVolumeRequest::default()
        };
        self.ask(request).unwrap();
    }

    /// Starts a task, with the ephemeral `VOLUME`s to which it has `written`.
    fn run(&mut self, id: &str, written: &[&str]) {
        let mut task = Task::clone(self.state.task(id).unwrap());
        let status = task.status.get_or_insert_default();
        status.set_state(TaskState::Starting);
        let facts = status.mounts.get_or_insert_default();
        for path in written {
            let path = (*path).to_owned();
            facts.written.push(WrittenVolume { path, kind: 0 });
        }
        self.write([update(task)]);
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
    let next = next_task(world.state.service_by_name("db").unwrap(), 1);
    let (state, data) = (&world.state, world.volume("a"));
    assert!(matches!(affinity(state, &next), Affinity::Node(it) if it.volumes.len() == 2));
    let set = Users::of(state, state.node("n1").unwrap()).set_of(vec![&data]);
    assert_eq!(set.volumes.len(), 2);
}

#[test]
fn a_node_keeps_only_the_volume_of_a_slot_that_has_data() {
    let (mut world, db) = (World::new(), service("db", "data"));
    world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
    let refusal = world.keep("t1", &world.new_name("db")).unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    world.bind("t1", Some(copy("a", "data")), true).unwrap();
    let refusal = world.keep("t1", "of_another_team").unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    world.keep("t1", &world.new_name("db")).unwrap();
}

#[test]
fn a_renamed_service_takes_the_kept_volume_from_the_former_name() {
    let (mut world, cache) = (World::with_kept_log(), service("cache", "data"));
    let name = world.volume("log").name().to_owned();
    world.write([create(cache.clone()), create(task("t2", &cache, 1, "n1"))]);
    world.bind("t2", Some(copy("a", "data")), false).unwrap();
    assert!(world.keep("t2", &name).is_err(), "db still uses it");
    world.write([remove(ObjectKind::Service, "db-id")]);
    world.keep("t2", &name).unwrap();
    world.write([create(service("db", "data"))]);
    assert_eq!(
        (world.kept("cache"), world.kept("db")),
        (vec![name], vec![])
    );
}

#[test]
fn services_that_are_renamed_together_take_the_kept_volumes_of_their_own_programs() {
    let sidecar = |name: &str| {
        let mut service = service(name, "data");
        let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
        task.container.get_or_insert_default().args = vec!["sleep".to_owned()];
        service
    };
    let vacant = |world: &World, service: &Service| {
        let kept = describe(&world.state, &next_task(service, 1)).unwrap_or_default();
        kept.vacant.into_iter().map(|it| it.name).next()
    };
    let mut world = World::with_kept_log();
    let name = world.volume("log").name().to_owned();
    world.write([remove(ObjectKind::Service, "db-id")]);
    // The sidecar's name is the more similar one, and it starts first.
    let (shell, database) = (sidecar("tsdb"), service("influx", "data"));
    for (id, service) in [("t2", &shell), ("t3", &database)] {
        world.write([create(service.clone()), create(task(id, service, 1, "n1"))]);
        world.bind(id, Some(copy("a", "data")), false).unwrap();
    }
    assert_eq!(vacant(&world, &shell), None);
    assert_eq!(vacant(&world, &database), Some(name.clone()));
    // Without a better heir, a changed command does not lose the data.
    world.write([remove(ObjectKind::Service, "influx-id")]);
    assert_eq!(vacant(&world, &shell), Some(name));
}

#[test]
fn a_choice_between_kept_volumes_that_only_names_decide_causes_a_warning() {
    let running = |name: &str, command: &str| {
        let mut service = service(name, "data");
        let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
        task.container.get_or_insert_default().args = vec![command.to_owned()];
        service
    };
    let (mut world, shell) = (World::with_kept_log(), running("shell", "sleep"));
    let of_db = world.volume("log").name().to_owned();
    world.write([create(shell.clone()), create(task("t2", &shell, 1, "n1"))]);
    world.bind("t2", Some(copy("a", "data")), false).unwrap();
    let of_shell = world.new_name("shell");
    let request = BindVolumeRequest {
        task_id: "t2".to_owned(),
        name: of_shell.clone(),
        copy: Some(VolumeCopy {
            identity: "other".to_owned(),
            ..log_copy(&of_shell)
        }),
        kept_at: "/log".to_owned(),
        ..BindVolumeRequest::default()
    };
    world.ask(request).unwrap();
    world.write(["db-id", "shell-id"].map(|id| remove(ObjectKind::Service, id)));
    let influx = running("influx", "serve");
    world.write([create(influx.clone()), create(task("t3", &influx, 1, "n1"))]);
    world.bind("t3", Some(copy("a", "data")), false).unwrap();
    let warning = world.keep_new("t3", &of_db, false).unwrap();
    assert!(
        warning.contains(&format!("may be in {of_shell}")),
        "{warning}"
    );
}

#[test]
fn a_named_volume_succeeds_the_kept_one_also_after_a_rollback() {
    let mut world = World::with_kept_log();
    let name = world.volume("log").name().to_owned();
    let db = world.change_mounts(|it| it.push(named("wal", "/log")));
    world.write([create(task("t2", &db, 1, "n1"))]);
    world.bind("t2", Some(copy("wal", "wal")), true).unwrap();
    assert_eq!(world.kept("db"), [name.as_str()], "until it is copied");
    world.take_over("t2", &name, "wal");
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
    world.bind("t1", Some(copy("b", "data")), true).unwrap();
    assert_ne!(world.new_name("db"), world.volume("log").name());
}

#[test]
fn another_team_gets_no_kept_volume_by_naming_its_service_alike() {
    for (team, expected) in [("shop", 1), ("blog", 0)] {
        let mut world = World::with_kept_log();
        let mut log = world.volume("log");
        let ownership = log
            .details
            .as_mut()
            .unwrap()
            .ownership
            .get_or_insert_default();
        ownership.owners.push(VolumeOwner {
            service_id: "db-id".to_owned(),
            labels: pairs(&[("team", "shop")]),
        });
        let mut other = service("db", "data");
        other.id = "other-id".to_owned();
        other.mount_grants.push(MountGrant {
            source: "data".to_owned(),
            limits: pairs(&[("team", team)]),
            inherited: false,
        });
        world.write([update(log), remove(ObjectKind::Service, "db-id")]);
        world.write([create(other)]);
        assert_eq!(world.kept("db").len(), expected, "{team}");
    }
}

#[test]
fn a_deployment_names_the_kept_volume_that_it_drops() {
    let mut world = World::with_kept_log();
    let said = |world: &World| dropped(&world.state, world.state.service("db-id").unwrap());
    assert!(said(&world).is_empty());
    world.change_mounts(Vec::clear);
    assert!(said(&world).concat().contains(world.volume("log").name()));
    world.change_mounts(|it| it.push(named("", "/log")));
    assert!(said(&world).is_empty());
}

#[test]
fn a_service_that_was_scaled_to_0_leaves_its_kept_volume_to_its_new_name() {
    let (mut world, cache) = (World::with_kept_log(), service("cache", "data"));
    let mut db = Service::clone(world.state.service("db-id").unwrap());
    db.spec.as_mut().unwrap().replicate(0, None);
    let first = task("t2", &cache, 1, "n1");
    world.write([update(db), create(cache), create(first)]);
    world.bind("t2", Some(copy("a", "data")), false).unwrap();
    world.keep("t2", world.volume("log").name()).unwrap();
}

#[test]
fn a_volume_that_gets_another_target_is_named() {
    let mut world = World::with_kept_log();
    let db = world.change_mounts(|it| it[0].target = "/var".to_owned());
    let said = warnings::replaced_volumes(&world.state, &db).concat();
    assert!(
        said.contains("volume data moves from /data to /var"),
        "{said}"
    );
}

#[test]
fn adopting_another_copy_of_the_data_takes_the_kept_volume_along() {
    let mut world = World::with_kept_log();
    let name = world.volume("log").name().to_owned();
    let other_log = VolumeCopy {
        identity: "log2".to_owned(),
        ..log_copy(&name)
    };
    world.report("n2", [copy("b", "data"), other_log]);
    for name in ["data", &name] {
        let request = AdoptVolumeRequest {
            volume: Some(VolumeRef {
                r#ref: name.to_owned(),
                node: "n2".to_owned(),
            }),
            from: "n1".to_owned(),
            ..AdoptVolumeRequest::default()
        };
        let actions = admin::adopt(&world.state, &request).unwrap().actions;
        if !actions.is_empty() {
            world.write(actions);
        }
        assert!(world.volume("log2").is_bound_to("db", 1));
    }
}

#[test]
fn a_service_that_returns_in_another_mode_keeps_its_volume() {
    let (mut world, mut global) = (World::with_kept_log(), service("db", "data"));
    global.id = "global-id".to_owned();
    let mode = global.spec.as_mut().unwrap().mode.get_or_insert_default();
    mode.mode = Some(Mode::Global(Default::default()));
    world.write([remove(ObjectKind::Service, "db-id")]);
    world.write([create(global.clone()), create(task("t2", &global, 0, "n1"))]);
    world.bind("t2", Some(copy("a", "data")), false).unwrap();
    world.keep("t2", world.volume("log").name()).unwrap();
    let slots = world.volume("log").bindings.into_iter().map(|it| it.slot);
    assert_eq!(Vec::from_iter(slots), [0]);
}

#[test]
fn one_volume_for_the_kept_volumes_of_two_replicas_gets_a_warning() {
    let mut world = World::with_kept_log();
    let mut second = world.volume("log");
    (second.id, second.bindings[0].slot) = ("second".to_owned(), 2);
    second.details.as_mut().unwrap().name = "second".to_owned();
    world.write([create(second)]);
    let db = world.change_mounts(|it| it.push(named("wal", "/log")));
    assert!(
        dropped(&world.state, &db)
            .concat()
            .contains("wal-{{.Task.Slot}}")
    );
    let db = world.change_mounts(|it| it[1].source.push_str("-{{.Task.Slot}}"));
    assert!(dropped(&world.state, &db).is_empty());
}

#[test]
fn a_successor_passes_the_files_on_to_a_later_volume() {
    let mut world = World::with_kept_log();
    let db = world.change_mounts(|it| it.push(named("wal", "/log")));
    world.write([create(task("t2", &db, 1, "n1"))]);
    world.take_over("t2", world.volume("log").name(), "wal");
    let db = world.change_mounts(|it| it[1].source.push_str("-{{.Task.Slot}}"));
    world.write([create(task("t3", &db, 1, "n1"))]);
    let new = copy("wal-1", "wal-1");
    world.bind("t3", Some(new), true).unwrap();
    assert_eq!(world.kept("db"), ["wal"], "until it is copied");
    world.take_over("t3", "wal", "wal-1");
    assert!(world.kept("db").is_empty());
    world.change_mounts(|it| it.truncate(1));
    assert_eq!(world.kept("db"), ["wal-1"]);
}

#[test]
fn a_slot_that_returns_to_files_which_no_volume_has_taken_is_warned() {
    let mut world = World::with_kept_log();
    let db = world.change_mounts(|it| it.push(named("wal", "/log")));
    world.write([create(task("t2", &db, 1, "n1"))]);
    world.run("t2", &[]);
    let db = world.change_mounts(|it| it.truncate(1));
    world.write([create(task("t3", &db, 1, "n1"))]);
    let said = world.keep_new("t3", world.volume("log").name(), false);
    assert!(said.unwrap().contains("lacks what was written"));
}

#[test]
fn kept_files_start_no_second_copy_of_a_name() {
    let mut world = World::with_kept_log();
    world.report("n2", [copy("other", "wal")]);
    let db = world.change_mounts(|it| it.push(named("wal", "/log")));
    world.write([create(task("t2", &db, 1, "n1"))]);
    let said = world.bind("t2", Some(copy("wal", "wal")), true);
    let refusal = said.unwrap_err();
    assert!(refusal.message().contains("wal is on n2"), "{refusal}");
}

#[test]
fn a_restored_slot_that_starts_without_its_kept_volume_is_warned() {
    for (restored_from, is_warned) in [(volume_id("lost"), true), (String::new(), false)] {
        let (mut world, db) = (World::new(), service("db", "data"));
        world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
        let data = with(copy("a", "data"), |it| it.restored_from = restored_from);
        world.bind("t1", Some(data), false).unwrap();
        let said = world.keep_new("t1", &world.new_name("db"), true).unwrap();
        assert_eq!(said.contains("volume data was restored"), is_warned);
    }
}

#[test]
fn no_advice_promises_the_files_of_a_task_that_has_left_its_kept_volume() {
    let mut world = World::with_kept_log();
    let name = world.volume("log").name().to_owned();
    let db = world.change_mounts(Vec::clear);
    world.write([create(task("t2", &db, 1, "n2"))]);
    world.run("t2", &["/log"]);
    let remedy = data_rule::unkept_volumes(&world.state, &db).unwrap().remedy;
    assert!(remedy.contains(&format!("forget {name} --node n1")));
    let db = world.change_mounts(|it| it.push(named("wal", "/log")));
    let risk = data_rule::discarded_volumes(&world.state, &db).unwrap();
    assert!(risk.remedy.contains("stay in an anonymous volume on n2"));
}

#[test]
fn only_a_volume_from_after_the_spec_and_without_another_replica_is_recent() {
    let world = World::with_database();
    let task = world.state.task("t1").unwrap();
    let service = world.state.service(&task.service_id).unwrap();
    let since = service
        .revised_at
        .or(service.meta.unwrap().created_at)
        .unwrap();
    let judge = |offset: i64, other_slots: &[u64]| {
        let mut volume = world.volume("a");
        let created_at = prost_types::Timestamp {
            seconds: since.seconds + offset,
            ..since
        };
        volume.meta.as_mut().unwrap().created_at = Some(created_at);
        for &slot in other_slots {
            let own = volume.bindings[0].clone();
            volume.bindings.push(VolumeBinding { slot, ..own });
        }
        let task = Task {
            spec_version: service.spec_version,
            ..Task::clone(task)
        };
        is_recent(&world.state, &task, &volume)
    };
    assert!(judge(1, &[]));
    assert!(!judge(-1, &[]));
    assert!(!judge(1, &[2]));
}

#[test]
fn a_slot_gets_no_second_kept_volume_for_a_path() {
    let mut world = World::with_database();
    let other = with(copy("other", "db.1.log-2"), |it| {
        it.labels = pairs(&[(KEPT_LABEL, "/log")])
    });
    world.report("n1", [copy("a", "data"), log_copy("db.1.log-1"), other]);
    let adopt = |world: &World, identity: &str| {
        let request = AdoptVolumeRequest {
            volume: Some(VolumeRef {
                r#ref: volume_id(identity),
                ..VolumeRef::default()
            }),
            slots: vec![world.volume("a").bindings[0].claimed()],
            ..AdoptVolumeRequest::default()
        };
        admin::adopt(&world.state, &request)
    };
    let first = adopt(&world, "log").unwrap();
    world.write(first.actions);
    let refusal = adopt(&world, "other").unwrap_err();
    assert!(
        refusal.message().contains("--replace db.1.log-1"),
        "{refusal}"
    );
}
