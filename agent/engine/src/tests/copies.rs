//! Tests of what a node's volumes say after a rehearsal, a power cut or a renaming.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Instant, SystemTime};

use swarm_proto::v1::{SlotClaim, Task, VolumeAncestry, VolumeRole};
use swarm_sys::owner::Owner;

use super::*;
use crate::copies::{Assignment, VolumeCopies};
use crate::tasks::view::TaskView;
use crate::tasks::volumes::TaskVolumes;

const DAY: Duration = Duration::from_secs(24 * 3600);

fn volume(name: &str, rehearsal: bool) -> Volume {
    Volume {
        name: name.to_owned(),
        rehearsal,
        restored_from: "production".to_owned(),
        ancestry: Some(VolumeAncestry::default()),
        claim: Some(SlotClaim::default()),
        ..Volume::default()
    }
}

async fn restore(containers: &Containers, volume: Volume) {
    let staged = containers.stage(volume).await.unwrap();
    containers.promote(&staged.volume.name).await.unwrap();
}

/// Returns the warning.
async fn leave(containers: &Containers) -> Option<String> {
    containers.leave_swarm().await.unwrap();
    containers.end_rehearsal().await.unwrap().pop()
}

fn names(containers: &Containers) -> Vec<String> {
    let all = containers.volumes().into_iter();
    all.map(|it| it.volume.name).collect()
}

fn set_modified(path: &Path, time: SystemTime) {
    File::open(path).unwrap().set_modified(time).unwrap();
}

/// Makes the last use of the volume "db" ten days old, and returns that time.
fn age(containers: &Containers) -> SystemTime {
    let then = SystemTime::now() - 10 * DAY;
    set_modified(&containers.data_dir("db").with_file_name("last-used"), then);
    then
}

fn last_used(containers: &Containers) -> SystemTime {
    let time = containers.volume_record("db").unwrap().last_used_at;
    time.unwrap().try_into().unwrap()
}

async fn until_used_after(containers: &Containers, time: SystemTime) {
    let (mut changes, deadline) = (
        VolumeCopies::changes(containers),
        Instant::now() + Duration::from_secs(20),
    );
    while last_used(containers) <= time {
        let changed = tokio::time::timeout_at(deadline.into(), changes.changed());
        changed.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_rehearsals_volume_that_a_container_keeps_is_no_copy_of_anything() {
    let host = Host::new();
    let containers = host.open().await;
    for (name, rehearsal) in [("db", true), ("logs", true), ("own", false)] {
        restore(&containers, volume(name, rehearsal)).await;
    }
    containers.stage(volume("moving", true)).await.unwrap();
    let inspector = with_mount("inspector", MountType::Volume, "db");
    containers.create(inspector).await.unwrap();
    containers.close().await;
    let containers = host.open().await;
    let warning = leave(&containers).await.unwrap();
    assert_eq!(names(&containers), ["db.rehearsal-0", "own"]);
    assert!(warning.contains("db.rehearsal-0") && containers.staged().is_empty());
    let copy = containers.report().copies.remove(0);
    assert!(copy.superseded && copy.outdated && copy.claim.is_none() && copy.origin.is_none());
    let details = copy.details.unwrap();
    assert_eq!((details.ancestry, &*details.restored_from), (None, ""));

    restore(&containers, volume("db", false)).await;
    assert_eq!(leave(&containers).await, None);
    assert_eq!(names(&containers), ["db", "db.rehearsal-0", "own"]);
}

#[tokio::test]
async fn replaced_data_takes_its_mark_along() {
    for (was_marked, left) in [(true, "db"), (false, "db.superseded-0")] {
        let host = Host::new();
        let containers = host.open().await;
        restore(&containers, volume("db", was_marked)).await;
        let replacement = volume("db", !was_marked);
        containers.stage_replacement(replacement).await.unwrap();
        containers.replace_data("db").await.unwrap();
        assert_eq!(leave(&containers).await, None);
        assert_eq!(names(&containers), [left]);
    }
}

#[tokio::test]
async fn a_mark_from_before_the_membership_deletes_nothing() {
    let host = Host::new();
    let containers = host.open().await;
    restore(&containers, volume("db", false)).await;
    // Release 0.5.0 kept the mark when real data replaced a rehearsal's.
    let mut db = containers.volume_record("db").unwrap();
    db.rehearsal = true;
    let record = containers.data_dir("db").with_file_name("record");
    fs::write(record, prost::Message::encode_to_vec(&db)).unwrap();
    assert_eq!(leave(&containers).await, None);
    restore(&containers, volume("logs", true)).await;
    assert_eq!(leave(&containers).await, None);
    assert_eq!(names(&containers), ["db"]);
}

#[tokio::test]
async fn a_volume_that_a_real_task_uses_loses_the_mark() {
    let host = Host::new();
    let containers = host.open().await;
    restore(&containers, volume("db", true)).await;
    let mount = Mount {
        source: "db".to_owned(),
        ..Mount::default()
    };
    for isolated in [true, false] {
        let task = Task {
            isolated,
            ..Task::default()
        };
        assert_eq!(
            containers.ensure(&task, &mount).await.unwrap().rehearsal,
            isolated
        );
    }
}

#[tokio::test]
async fn a_volume_in_place_of_a_missing_one_is_marked_only_by_its_creator() {
    let host = Host::new();
    let containers = host.open().await;
    restore(&containers, volume("db", true)).await;
    fs::remove_dir(containers.data_dir("db")).unwrap();
    let created = containers.create_volume(volume("db", false)).await.unwrap();
    assert!(!created.volume.rehearsal);
}

#[tokio::test]
async fn after_a_power_cut_the_last_use_is_the_last_write() {
    let host = Host::new();
    let containers = host.open().await;
    let new = with_mount("db", MountType::Volume, "db");
    let id = containers.create(new).await.unwrap().container.id.clone();
    containers.start("db").await.unwrap();
    containers.close().await;
    let (data, started) = (containers.data_dir("db"), age(&containers));
    fs::create_dir(data.join("table")).unwrap();
    for (path, days) in [("table/row", 3), ("future", 100), ("table", 1), ("", 1)] {
        if !data.join(path).exists() {
            fs::write(data.join(path), "").unwrap();
        }
        set_modified(&data.join(path), started + days * DAY);
    }
    // The container becomes that of a task, which holds its volumes until it is removed.
    fs::remove_file(host.dir.path().join("containers/containers").join(&id)).unwrap();
    let task = Owner::Task(id.as_str().into());
    host.runtime.exit(&id, 137);
    host.runtime
        .change(|state| state.containers.get_mut(&id).unwrap().config.owner = task.clone());

    let containers = host.open().await;
    containers.release_volumes(&task).await;
    until_used_after(&containers, started).await;
    assert_eq!(last_used(&containers), started + 3 * DAY);
}

#[tokio::test]
async fn neither_the_removal_of_a_stopped_task_nor_a_backup_is_a_use() {
    let host = Host::new();
    let containers = host.open().await;
    restore(&containers, volume("db", false)).await;
    let stopped = TaskView::ended(Task {
        id: "task".to_owned(),
        ..Task::default()
    });
    let running = TaskView {
        running: true,
        ..stopped.clone()
    };
    let db = containers.volume_record("db").unwrap();
    containers.acquire(&stopped.task, &db).await.unwrap();
    containers.task_changed(None, Some(&running));
    let started = age(&containers);
    containers.task_changed(Some(&running), Some(&stopped));
    until_used_after(&containers, started).await;

    let ended = age(&containers);
    containers.release(&stopped.task).await;
    assert_eq!(last_used(&containers), ended);
    let backup = Owner::Container("backup".into());
    containers.acquire_volume("db", &backup).await.unwrap();
    containers.release_volumes(&backup).await;
    assert_eq!(last_used(&containers), ended);
}

#[tokio::test]
async fn users_do_not_see_the_identity_in_an_origin() {
    let host = Host::new();
    let containers = host.open().await;
    restore(&containers, volume("db", false)).await;
    let secret = containers.volume_record("db").unwrap().identity;
    let superseded = Assignment {
        role: VolumeRole::Superseded,
        ..Assignment::default()
    };
    containers.assign("db", superseded).await.unwrap();
    restore(&containers, volume("db", false)).await;
    assert!(format!("{:?}", containers.report()).contains(&secret));
    assert!(!format!("{:?}", containers.volumes()).contains(&secret));
}
