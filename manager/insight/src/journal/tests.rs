use std::path::Path;

use swarm_disk::SystemDisk;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{
    Happening, ObjectKind, ReplicatedMode, Service, ServiceMode, TaskState, Transaction, object,
    service_mode,
};
use swarm_store::State;
use swarm_store::testing::{cluster, create, remove, report, service, task, transaction, update};

use super::*;

fn at(second: u64) -> Duration {
    Duration::from_secs(second)
}

fn write(
    store: &Store,
    second: u64,
    actions: impl IntoIterator<Item = swarm_proto::v1::StoreAction>,
) {
    let written = Transaction {
        proposed_at: Some(timestamp(at(second))),
        ..transaction(actions)
    };
    store
        .commit(store.state().index() + 1, &written)
        .expect("apply accepts");
}

async fn open(dir: &Path, key: &DataKey, bytes_max: u64) -> Journal {
    let opened = Journal::open(
        SystemDisk::shared(),
        Threads::Dedicated,
        dir.join("journal"),
        key,
        bytes_max,
    );
    opened.await.expect("a directory")
}

/// Runs the journal until it has caught up with the store, then stops it.
async fn record(journal: &Journal, store: &Arc<Store>) {
    record_from(journal, store, store.hold_changes()).await;
}

async fn record_from(journal: &Journal, store: &Arc<Store>, hold: ChangeHold) {
    let cancel = CancellationToken::new();
    // A removed object has no timestamp, so the journal's clock supplies it.
    let clock: Clock = Arc::new(|| at(40));
    let following = tokio::spawn(journal.clone().follow(
        Arc::clone(store),
        hold,
        clock,
        cancel.clone(),
    ));
    let index = store.state().index();
    while journal
        .read(Duration::ZERO, |_| true)
        .await
        .expect("readable")
        < index
    {
        tokio::task::yield_now().await;
    }
    cancel.cancel();
    following.await.expect("no panic");
}

async fn events(journal: &Journal) -> Vec<Happening> {
    let found: Arc<Mutex<Vec<Happening>>> = Arc::default();
    let sink = Arc::clone(&found);
    let take = move |entry: JournalEntry| {
        sink.lock().extend(entry.event);
        true
    };
    journal.read(Duration::ZERO, take).await.expect("readable");
    std::mem::take(&mut *found.lock())
}

fn scaled(store: &Store, replicas: u64) -> Service {
    let mut service = Service::clone(store.state().service("s").expect("there"));
    service.spec.as_mut().expect("a spec").mode = Some(ServiceMode {
        mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
            replicas: Some(replicas),
            autoscale: None,
        })),
    });
    service
}

/// Creates a service at second 10, scales it to three at 20, runs its task at 30 and removes both
/// at 40.
fn history() -> Arc<Store> {
    let store = Store::new(State::default());
    write(&store, 1, [create(cluster("c"))]);
    write(
        &store,
        10,
        [
            create(service("s", "web", &[])),
            create(task("t", "s", &[])),
        ],
    );
    write(&store, 20, [update(scaled(&store, 3))]);
    write(&store, 30, [report("t", TaskState::Running, 1)]);
    write(
        &store,
        40,
        [
            remove(ObjectKind::Task, "t"),
            remove(ObjectKind::Service, "s"),
        ],
    );
    store
}

#[tokio::test]
async fn events_survive_a_restart_and_are_encrypted() {
    let dir = tempfile::tempdir().unwrap();
    let key = DataKey::random();
    let store = history();
    record(&open(dir.path(), &key, BYTES_MAX).await, &store).await;

    let journal = open(dir.path(), &key, BYTES_MAX).await;
    let lines: Vec<String> = events(&journal)
        .await
        .iter()
        .map(|event| {
            format!("{} {} {}", event.name, event.action, event.detail)
                .trim_end()
                .to_owned()
        })
        .collect();
    assert!(
        lines.contains(&"web update replicas 1 → 3".to_owned()),
        "{lines:?}"
    );
    assert!(
        lines.iter().any(|line| line.ends_with(".1 running")),
        "{lines:?}"
    );
    assert!(lines.contains(&"web remove".to_owned()), "{lines:?}");

    for file in std::fs::read_dir(dir.path().join("journal")).unwrap() {
        let bytes = std::fs::read(file.unwrap().path()).unwrap();
        assert!(!bytes.windows(3).any(|part| part == b"web"));
    }
    let stranger = open(dir.path(), &DataKey::random(), BYTES_MAX).await;
    assert_eq!(events(&stranger).await, []);
}

#[tokio::test]
async fn past_versions_of_objects_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let journal = open(dir.path(), &DataKey::random(), BYTES_MAX).await;
    let store = history();
    record(&journal, &store).await;
    let state = store.state();
    let replicas = async |second: u64| {
        let found = past::object_at(&journal, &state, ObjectKind::Service, "web", at(second)).await;
        match found.ok()?.object? {
            object::Object::Service(service) => match service.spec?.mode?.mode? {
                service_mode::Mode::Replicated(mode) => mode.replicas,
                _ => None,
            },
            _ => None,
        }
    };
    let seen = [
        replicas(5).await,
        replicas(10).await,
        replicas(25).await,
        replicas(45).await,
    ];
    assert_eq!(seen, [None, Some(1), Some(3), None]);
    let then = past::object_at(&journal, &state, ObjectKind::Task, "t", at(35))
        .await
        .unwrap();
    let Some(object::Object::Task(then)) = then.object else {
        panic!("a task")
    };
    assert_eq!(then.state(), TaskState::Running);
    assert!(
        then.spec.is_some(),
        "fields that the journal omits are restored"
    );

    let kinds = [ObjectKind::Service];
    let between = async |from, to| {
        past::changes(&journal, &state, at(from), at(to), &kinds)
            .await
            .unwrap()
    };
    let [scaled] = &between(15, 25).await[..] else {
        panic!("one change")
    };
    assert!(scaled.before.is_some() && scaled.after.is_some());
    let [gone] = &between(15, 45).await[..] else {
        panic!("one change")
    };
    assert!(gone.before.is_some() && gone.after.is_none());
    assert_eq!(
        between(5, 45).await.len(),
        0,
        "created and removed within the range"
    );
}

#[tokio::test]
async fn the_oldest_file_is_deleted_at_the_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let key = DataKey::random();
    // Room for two files: the current one and its predecessor.
    let mut files = Files::open(
        SystemDisk::shared(),
        dir.path().join("journal"),
        &key,
        9 << 20,
    )
    .unwrap();
    let mut seed = 1_u64;
    for index in 1..=300 {
        // Incompressible data.
        let noise: String = (0..60_000)
            .map(|_| {
                seed = seed
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                char::from(b' ' + (seed >> 58) as u8)
            })
            .collect();
        let event = Happening {
            at: Some(timestamp(at(index))),
            detail: noise,
            index,
            ..Happening::default()
        };
        let mut page = Page::default();
        page.push(&JournalEntry {
            event: Some(event),
            before: None,
        });
        files.append(&page).await.unwrap();
    }
    let all = std::fs::read_dir(dir.path().join("journal")).unwrap();
    let bytes: u64 = all
        .map(|file| file.unwrap().metadata().unwrap().len())
        .sum();
    assert!(bytes <= 9 << 20, "{bytes}");
    let mut first = None;
    let each = &mut |entry: JournalEntry| {
        first.get_or_insert(time_of(&entry));
        true
    };
    files.reader(Duration::ZERO).each(each).unwrap();
    let first = first.unwrap();
    assert!(first > at(50) && first < at(250), "{first:?}");
}

#[tokio::test]
async fn a_reopened_journal_keeps_recording() {
    let dir = tempfile::tempdir().unwrap();
    let key = DataKey::random();
    let store = history();
    let first = open(dir.path(), &key, BYTES_MAX).await;
    record(&first, &store).await;
    let before = events(&first).await.len();
    write(&store, 50, [create(service("n", "next", &[]))]);
    record(&open(dir.path(), &key, BYTES_MAX).await, &store).await;
    // Reopen the journal to read only from disk.
    let after = events(&open(dir.path(), &key, BYTES_MAX).await).await;
    assert_eq!(after.len(), before + 1);
    assert_eq!(after.last().unwrap().name, "next");
}

#[tokio::test]
async fn the_failures_of_a_removed_service_are_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let journal = open(dir.path(), &DataKey::random(), BYTES_MAX).await;
    let store = history();
    write(
        &store,
        50,
        [
            create(service("n", "next", &[])),
            create(task("u", "n", &[])),
        ],
    );
    write(&store, 60, [report("u", TaskState::Failed, 1)]);
    record(&journal, &store).await;
    assert_eq!(journal.failures(), [("next".to_owned(), 1)].into());
    write(&store, 70, [remove(ObjectKind::Service, "n")]);
    record(&journal, &store).await;
    assert!(journal.failures().is_empty());
}

#[tokio::test]
async fn changes_that_others_read_while_the_journal_opens_are_recorded() {
    let store = Store::new(State::default());
    let hold = store.hold_changes();
    let (_, mut other) = store.watch();
    // Together they exceed what the store keeps of the changes that every watcher has read.
    let names = Vec::from_iter((0..12).map(|number| format!("s{number}")));
    for name in &names {
        let mut large = service(name, name, &[]);
        large.spec.as_mut().unwrap().docker_extra = "x".repeat(1 << 20);
        write(&store, 1, [create(large)]);
        other.try_next().unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let journal = open(dir.path(), &DataKey::random(), BYTES_MAX).await;
    record_from(&journal, &store, hold).await;
    let recorded = events(&journal).await.into_iter().map(|event| event.name);
    assert_eq!(Vec::from_iter(recorded), names);
}
