use swarm_disk::memory::MemoryDisk;
use swarm_disk::{Changes, Database, SystemDisk, Tree};
use swarm_network::NetworkView;
use swarm_proto::hidden::HIDDEN;
use swarm_proto::v1::{ContainerSpec, EndpointEntry, OneOffSpec, RegistryAuth, Task, TaskSpec};
use swarm_proto::{NetworkId, TaskId};

use super::records::{FORMAT, part_key};
use super::*;
use crate::assignments::state::AssignmentState;

async fn open(dir: &Path) -> Result<(LocalStore, LocalState), LocalError> {
    LocalStore::open(&SystemDisk, Threads::Dedicated, dir).await
}

async fn raw(dir: &Path) -> (Arc<dyn Database>, Box<dyn Tree>) {
    let db = SystemDisk.database(&dir.join("agent"), 1 << 20).await;
    let db = db.unwrap();
    let tree = db.tree(None).unwrap();
    (db, tree)
}

fn task(id: &str, env_bytes: usize) -> Arc<Task> {
    Arc::new(Task {
        id: id.to_owned(),
        spec: Some(
            TaskSpec {
                container: Some(ContainerSpec {
                    env: vec!["x".repeat(env_bytes)],
                    ..Default::default()
                }),
                ..Default::default()
            }
            .into(),
        ),
        ..Default::default()
    })
}

fn held(revision: u64, tasks: &[Arc<Task>], rows: u32) -> AssignmentState {
    let mut held = AssignmentState {
        revision,
        ..Default::default()
    };
    for task in tasks {
        held.tasks.insert(TaskId::from(&task.id), task.clone());
    }
    let mut view = NetworkView::default();
    view.network.id = "net".to_owned();
    for row in 0..rows {
        let entry = EndpointEntry {
            network_id: "net".to_owned(),
            task_id: format!("t{row}"),
            ..Default::default()
        };
        view.endpoints
            .insert(TaskId::from(&entry.task_id), Arc::new(entry));
    }
    held.networks.insert(NetworkId::from("net"), Arc::new(view));
    held
}

async fn write(store: &LocalStore, old: &AssignmentState, new: &AssignmentState) {
    let mut batch = WriteBatch::default();
    batch.assignments(old, new);
    store.commit(batch).await.unwrap();
}

#[tokio::test]
async fn committed_state_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let (store, state) = open(dir.path()).await.unwrap();
    assert_eq!(state, LocalState::default());
    let first = held(3, &[task("a", 40_000), task("b", 10)], 500);
    write(&store, &AssignmentState::default(), &first).await;
    // Shrinks a value of several parts, and drops rows.
    let second = held(4, &[task("a", 5), task("b", 10)], 2);
    write(&store, &first, &second).await;
    let mut batch = WriteBatch::default();
    let record = TaskRecord {
        started: true,
        ..Default::default()
    };
    batch.record(&TaskId::from("a"), &record);
    store.commit(batch).await.unwrap();
    drop(store);
    let (_store, state) = open(dir.path()).await.unwrap();
    assert_eq!(state.held, second);
    assert_eq!(state.tasks["a"].record, record);
}

#[tokio::test]
async fn removed_tasks_stay_until_their_last_trace_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).await.unwrap();
    let first = held(3, &[task("a", 1)], 0);
    write(&store, &AssignmentState::default(), &first).await;
    write(&store, &first, &held(4, &[], 0)).await;
    drop(store);
    let (store, state) = open(dir.path()).await.unwrap();
    assert!(state.held.tasks.is_empty() && state.tasks["a"].removed);
    let mut batch = WriteBatch::default();
    batch.remove_task(&TaskId::from("a"));
    store.commit(batch).await.unwrap();
    drop(store);
    let (_store, state) = open(dir.path()).await.unwrap();
    assert!(state.tasks.is_empty());
}

#[tokio::test]
async fn no_value_becomes_an_unsynced_blob() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).await.unwrap();
    let tasks: Vec<_> = (0..8).map(|n| task(&format!("t{n}"), 900 << 10)).collect();
    write(&store, &AssignmentState::default(), &held(1, &tasks, 0)).await;
    drop(store);
    let blobs = std::fs::read_dir(dir.path().join("agent/blobs")).unwrap();
    assert_eq!(blobs.count(), 0);
}

#[tokio::test]
async fn a_corrupt_store_is_refused_with_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).await.unwrap();
    write(
        &store,
        &AssignmentState::default(),
        &held(1, &[task("a", 1)], 0),
    )
    .await;
    drop(store);
    let (db, tree) = raw(dir.path()).await;
    tree.put(&part_key("t/a", 0), vec![FORMAT, 0, 1, 0xff, 0xff])
        .unwrap();
    db.sync().await.unwrap();
    drop((db, tree));
    let error = open(dir.path()).await.unwrap_err();
    assert!(matches!(error, LocalError::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains("agent/db"), "{error}");
    assert!(error.to_string().contains("t/a"), "{error}");
}

#[tokio::test]
async fn a_failed_write_is_reported_and_blocks_later_writes() {
    #[derive(Default)]
    struct Full(std::sync::atomic::AtomicBool);
    #[async_trait::async_trait]
    impl swarm_disk::memory::FaultInjector for Full {
        async fn sync(&self, _: &Path) -> std::io::Result<()> {
            Ok(())
        }
        fn write(&self, _: &Path) -> std::io::Result<()> {
            if self.0.load(std::sync::atomic::Ordering::Relaxed) {
                Err(std::io::ErrorKind::StorageFull.into())
            } else {
                Ok(())
            }
        }
    }
    let full = Arc::new(Full::default());
    let disk = MemoryDisk::new(full.clone());
    let (store, _) = LocalStore::open(&disk, Threads::CallerRuntime, Path::new("d"))
        .await
        .unwrap();
    let first = held(1, &[task("a", 1)], 0);
    write(&store, &AssignmentState::default(), &first).await;
    assert!(store.broken().borrow().is_none());
    let mut batch = WriteBatch::default();
    batch.assignments(&first, &held(2, &[task("b", 1)], 0));
    full.0.store(true, std::sync::atomic::Ordering::Relaxed);
    assert!(store.commit(batch.clone()).await.is_err());
    assert!(store.broken().borrow().is_some());
    // Writes keep failing after space is freed, because the disk's contents are unknown.
    full.0.store(false, std::sync::atomic::Ordering::Relaxed);
    assert!(store.commit(batch).await.is_err());
}

#[tokio::test]
async fn a_partly_or_wholly_stale_store_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (db, mark) = (dir.path().join("agent/db"), dir.path().join("agent/mark"));
    let (first, second) = (
        held(1, &[task("a", 9_000)], 3),
        held(2, &[task("a", 10), task("b", 10)], 4),
    );
    let (store, _) = open(dir.path()).await.unwrap();
    write(&store, &AssignmentState::default(), &first).await;
    drop(store);
    let (sled, tree) = raw(dir.path()).await;
    let older: Changes = tree
        .range(Bound::Unbounded, Bound::Unbounded)
        .map(|pair| pair.map(|(key, value)| (key, Some(value))).unwrap())
        .collect();
    drop((tree, sled));
    let (store, _) = open(dir.path()).await.unwrap();
    write(&store, &first, &second).await;
    drop(store);

    // Restore each old value on its own, then all of them together.
    let one_by_one = older.iter().map(|one| vec![one.clone()]);
    for stale in one_by_one.chain([older.clone()]) {
        let (sled, tree) = raw(dir.path()).await;
        let undo: Changes = stale
            .iter()
            .map(|(key, _)| (key.clone(), tree.get(key).unwrap()))
            .collect();
        let changes = stale.iter().zip(&undo).any(|(old, new)| old != new);
        tree.apply(stale).unwrap();
        sled.sync().await.unwrap();
        drop((tree, sled));
        // If the store opens, close it immediately.
        let refused = open(dir.path()).await.map(drop).err();
        assert_eq!(refused.is_some(), changes, "{undo:?}");
        if let Some(error) = refused {
            assert!(error.to_string().contains("agent/db"), "{error}");
        }
        let (sled, tree) = raw(dir.path()).await;
        tree.apply(undo).unwrap();
        sled.sync().await.unwrap();
    }
    let (store, state) = open(dir.path()).await.unwrap();
    assert_eq!(state.held, second);
    drop(store);

    // The whole database is at an earlier commit, as sled leaves it when its log tail is damaged.
    assert!(db.exists());
    let whole = std::fs::read(&mark).unwrap();
    std::fs::write(&mark, super::mark::mark(3)).unwrap();
    let error = open(dir.path()).await.unwrap_err().to_string();
    assert!(
        error.contains("commit 2") && error.contains("commit 3"),
        "{error}"
    );
    for damage in [None, Some(&b""[..]), Some(&whole[..9])] {
        match damage {
            None => std::fs::remove_file(&mark).unwrap(),
            Some(content) => std::fs::write(&mark, content).unwrap(),
        }
        let error = open(dir.path()).await.unwrap_err().to_string();
        assert!(error.contains("agent/mark"), "{error}");
    }
    std::fs::write(&mark, whole).unwrap();
    open(dir.path()).await.unwrap();
}

#[tokio::test]
async fn a_store_of_a_newer_version_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (db, tree) = raw(dir.path()).await;
    tree.put(&part_key("t/a", 0), vec![FORMAT + 1, 0, 1])
        .unwrap();
    db.sync().await.unwrap();
    drop((db, tree));
    assert!(matches!(
        open(dir.path()).await,
        Err(LocalError::Newer { .. })
    ));
}

#[tokio::test]
async fn on_one_thread_a_crash_loses_nothing_that_was_committed() {
    let (disk, dir) = (MemoryDisk::default(), Path::new("/node"));
    let (store, _) = LocalStore::open(&disk, Threads::CallerRuntime, dir)
        .await
        .unwrap();
    let first = held(3, &[task("a", 40_000), task("b", 10)], 50);
    write(&store, &AssignmentState::default(), &first).await;
    drop(store);
    disk.crash(&mut |_| 0);
    let (_store, state) = LocalStore::open(&disk, Threads::CallerRuntime, dir)
        .await
        .unwrap();
    assert_eq!(state.held, first);
}

const PASSWORD: &str = "registry-hunter2";

fn with_login(id: &str, password: &str) -> Arc<Task> {
    let mut task = Task::clone(&task(id, 20 << 10));
    let spec = task.spec.as_mut().unwrap();
    let login = Some(RegistryAuth {
        password: password.to_owned(),
        ..RegistryAuth::default()
    });
    spec.pre_start = vec![OneOffSpec {
        pull_auth: login.clone(),
        ..OneOffSpec::default()
    }];
    spec.container.as_mut().unwrap().pull_auth = login;
    Arc::new(task)
}

fn has_password(data_dir: &Path) -> bool {
    let files = SystemDisk.list(&data_dir.join("agent")).unwrap();
    let mut contents = files.iter().filter_map(|file| std::fs::read(file).ok());
    contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(PASSWORD))
}

/// Writes a store with the task "a" as release 0.6.0 did. Without `is_kept`, only an overwritten
/// version of the task has had the password.
async fn write_as_earlier_release(data_dir: &Path, is_kept: bool) -> AssignmentState {
    let (store, _) = open(data_dir).await.unwrap();
    let assigned = held(7, &[with_login("a", HIDDEN)], 3);
    write(&store, &AssignmentState::default(), &assigned).await;
    let mut batch = WriteBatch::default();
    let record = prost::Message::encode_to_vec(&*with_login("a", PASSWORD));
    batch.writes.push(("t/a".to_owned(), Some(record)));
    store.commit(batch).await.unwrap();
    if !is_kept {
        write(&store, &AssignmentState::default(), &assigned).await;
        std::fs::remove_file(data_dir.join("agent/without-logins")).unwrap();
    }
    drop(store);
    assert!(has_password(data_dir));
    assigned
}

#[tokio::test]
async fn a_registry_password_never_reaches_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).await.unwrap();
    let assigned = held(1, &[with_login("a", PASSWORD)], 0);
    write(&store, &AssignmentState::default(), &assigned).await;
    drop(store);
    assert!(!has_password(dir.path()));
    let (_, state) = open(dir.path()).await.unwrap();
    assert_eq!(state.held, held(1, &[with_login("a", HIDDEN)], 0));
}

#[tokio::test]
async fn the_passwords_of_an_earlier_release_are_erased() {
    for is_kept in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let assigned = write_as_earlier_release(dir.path(), is_kept).await;
        for _ in 0..2 {
            let (_, state) = open(dir.path()).await.unwrap();
            assert_eq!(state.held, assigned);
            assert!(!has_password(dir.path()));
        }
    }
}

#[tokio::test]
async fn an_interrupted_rewrite_continues_unless_the_database_is_newer() {
    let data = tempfile::tempdir().unwrap();
    let dir = data.path().join("agent");
    let assigned = write_as_earlier_release(data.path(), true).await;
    let (files, state) = read(&SystemDisk, &dir).await.unwrap();
    migrations::begin(&SystemDisk, &dir, &*files.tree, &state, files.sum.commits)
        .await
        .unwrap();
    drop(files);
    let saved = std::fs::read(dir.join("rewrite")).unwrap();
    std::fs::write(dir.join("db"), "half of a new database").unwrap();
    let (store, state) = open(data.path()).await.unwrap();
    assert_eq!(state.held, assigned);

    let later = held(8, &[with_login("a", HIDDEN)], 1);
    write(&store, &assigned, &later).await;
    drop(store);
    std::fs::write(dir.join("rewrite"), saved).unwrap();
    assert_eq!(open(data.path()).await.unwrap().1.held, later);
}
