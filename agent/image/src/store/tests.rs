//! Tests of `store.rs`.

use std::time::Duration;

use super::sweep::Swept;
use super::*;

fn record(reference: &str, layer: &str, config: &[u8]) -> ImageRecord {
    ImageRecord {
        reference: reference.into(),
        digests: vec![digest_of(reference.as_bytes())],
        manifest: digest_of(b"manifest"),
        config: digest_of(config),
        layers: vec![digest_of(layer.as_bytes())],
        ..ImageRecord::default()
    }
}

fn store_with(records: &[(&str, &str, &[u8])]) -> (tempfile::TempDir, ImageStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(dir.path()).unwrap();
    for (reference, layer, config) in records {
        let record = record(reference, layer, config);
        if !store.has_layer(&record.layers[0]) {
            let layer = store.new_layer().unwrap();
            store
                .commit_layer(&layer, &record.layers[0], &ImplicitEntries::default())
                .unwrap();
        }
        store.put_blob(&record.config, config).unwrap();
        store.put_record(&record).unwrap();
    }
    (dir, store)
}

#[test]
fn an_image_is_found_by_reference_and_by_digest_only_while_whole() {
    let (_dir, store) = store_with(&[("r/a:1", "layer", b"config")]);
    let found = store.find("r/a:1").unwrap();
    assert_eq!(store.find_digest(&digest_of(b"r/a:1")).unwrap(), found);
    assert_eq!(store.find("r/a:2"), None);
    remove_tree(
        &store
            .layers_dir()
            .join(ImageStore::layer_name(&found.layers[0])),
    )
    .unwrap();
    assert_eq!(store.find("r/a:1"), None);
    assert_eq!(store.find_digest(&digest_of(b"r/a:1")), None);
}

#[test]
fn duplicate_layers_keep_their_topmost_position() {
    let layers = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(dedup_layers(&layers("e a e b e")), layers("a b e"));
    assert_eq!(dedup_layers(&layers("a b a c")), layers("b a c"));
}

#[test]
fn a_damaged_configuration_is_not_used() {
    let (dir, store) = store_with(&[("r/a:1", "layer", b"config")]);
    let hex = digest_of(b"config");
    fs::write(dir.path().join("blobs/sha256").join(&hex[7..]), b"other").unwrap();
    assert_eq!(store.find("r/a:1"), None);
}

#[test]
fn a_layer_whose_name_collides_is_not_mistaken_for_another() {
    let (_dir, store) = store_with(&[("r/a:1", "layer", b"config")]);
    let real = digest_of(b"layer");
    let mut other = real.clone();
    other.replace_range(70..71, if &real[70..71] == "0" { "1" } else { "0" });
    assert!(store.has_layer(&real));
    assert!(!store.has_layer(&other));
}

#[test]
fn sweep_keeps_listed_and_used_images_and_shared_layers() {
    let (dir, store) = store_with(&[
        ("r/kept:1", "base", b"one"),
        ("r/gone:1", "base", b"two"),
        ("r/gone:2", "own", b"three"),
        ("r/used:1", "used", b"four"),
    ]);
    fs::write(dir.path().join("downloads/x.part"), b"half").unwrap();
    let keep = BTreeSet::from(["r/kept:1".to_owned()]);
    let configs = BTreeSet::from([digest_of(b"four")]);
    let none = BTreeSet::new();
    let sweep = || store.sweep(&keep, &configs, &none, Duration::ZERO).unwrap();
    let mut swept = sweep();
    assert_eq!(std::mem::take(&mut swept.layers).len(), 1);
    assert_eq!(
        swept,
        Swept {
            images: 2,
            layers: Vec::new(),
            blobs: 2,
            downloads: 1,
            next: None,
        }
    );
    assert!(store.find("r/kept:1").is_some());
    assert!(store.find("r/used:1").is_some());
    assert!(store.find("r/gone:1").is_none());
    assert_eq!(sweep(), Swept::default());
}

#[test]
fn an_unused_image_expires_after_its_retention_period() {
    let (dir, store) = store_with(&[("r/a:1", "layer", b"config")]);
    let none = BTreeSet::new();
    let hour = Duration::from_secs(3600);
    let sweep = || {
        let swept = store.sweep(&none, &none, &none, hour).unwrap();
        (swept.images, swept.next)
    };
    let (images, next) = sweep();
    assert_eq!(images, 0);
    assert!(next.unwrap() <= hour);
    // Pulled long ago, but used recently.
    let path = store.record_path("r/a:1");
    let aged = |ago: Duration| {
        let then = SystemTime::now() - ago;
        File::open(&path).unwrap().set_modified(then).unwrap();
    };
    aged(3 * hour);
    store.touch_image(&digest_of(b"config")).unwrap();
    assert_eq!(sweep().0, 0);
    aged(3 * hour);
    store.touch_image(&digest_of(b"another")).unwrap();
    assert_eq!(sweep(), (1, None));
    assert_eq!(fs::read_dir(dir.path().join("layers")).unwrap().count(), 0);
}

#[test]
fn temporary_files_are_deleted_after_a_restart() {
    let (dir, store) = store_with(&[]);
    store.new_layer().unwrap();
    ImageStore::open(dir.path()).unwrap();
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while fs::read_dir(dir.path().join("tmp")).unwrap().count() > 0 {
        assert!(std::time::Instant::now() < deadline, "they are still there");
        std::thread::yield_now();
    }
}

#[test]
fn only_lower_case_sha256_digests_name_files() {
    assert!(parse_digest(&digest_of(b"x")).is_some());
    assert_eq!(parse_digest("sha256:../../etc/passwd"), None);
    assert_eq!(parse_digest(&digest_of(b"x").to_uppercase()), None);
    assert_eq!(parse_digest("sha512:00"), None);
}

#[test]
#[ignore = "needs root"]
fn a_layer_is_not_committed_after_a_write_error_that_another_sync_has_reported() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let run = |script: &str| {
        let mut shell = std::process::Command::new("sh");
        let status = shell.args(["-ec", script]).current_dir(&dir).status();
        assert!(status.unwrap().success(), "{script}");
    };
    // The file system is larger than the space behind it, so writes fail only when they are synced.
    run(
        "mount --make-rprivate /; mkdir back disk; mount -t tmpfs -o size=8m none back
         mkfs.ext4 -q -O ^has_journal back/image 1G; mount -o loop,errors=continue back/image disk",
    );
    let store = ImageStore::open(&dir.path().join("disk/store")).unwrap();
    run("sync -f disk");
    let layer = store.new_layer().unwrap();
    fs::write(layer.dir.join("fs/file"), vec![1; 16 << 20]).unwrap();
    run("if sync -f disk; then exit 1; fi; mount -o remount,size=64m back; sync -f disk || true");
    let id = digest_of(b"layer");
    let committed = store.commit_layer(&layer, &id, &ImplicitEntries::default());
    let is_stored = store.has_layer(&id);
    run("umount -l disk back");
    assert!(committed.is_err() && !is_stored, "{committed:?}");
}
