//! Tests of `disk.rs`.

use super::*;

fn disk(seed: u64, lying: bool) -> Disk {
    let dir = tempfile::tempdir().unwrap();
    Disk::load(dir.path(), seed, lying).unwrap()
}

fn content(tree: &Tree, name: &str) -> Option<Vec<u8>> {
    let Tree::Dir(_, entries) = tree else {
        panic!("the root is a directory")
    };
    entries.get(OsStr::new(name)).map(|tree| match tree {
        Tree::File(_, data) => data.clone(),
        Tree::Dir(..) => panic!("a file was expected"),
    })
}

fn name(name: &str) -> &OsStr {
    OsStr::new(name)
}

/// Returns the distinct contents of `file` across 400 power cuts.
fn outcomes(write: impl Fn(&mut Disk), file: &str) -> BTreeSet<Option<Vec<u8>>> {
    (0..400)
        .map(|seed| {
            let mut disk = disk(seed, false);
            write(&mut disk);
            content(&disk.cut(), file)
        })
        .collect()
}

#[test]
fn a_synced_file_with_a_synced_directory_survives_every_cut() {
    let found = outcomes(
        |disk| {
            let inode = disk.make(ROOT, name("a"), 0o600, false).unwrap();
            disk.write(inode, 0, b"hello").unwrap();
            disk.sync(inode).unwrap();
            disk.sync(ROOT).unwrap();
        },
        "a",
    );
    assert_eq!(found, BTreeSet::from([Some(b"hello".to_vec())]));
}

#[test]
fn file_data_and_directory_entry_each_need_their_own_sync() {
    let synced_file = |disk: &mut Disk| {
        let inode = disk.make(ROOT, name("a"), 0o600, false).unwrap();
        disk.write(inode, 0, b"hello").unwrap();
        disk.sync(inode).unwrap();
    };
    let found = outcomes(synced_file, "a");
    assert_eq!(found, BTreeSet::from([None, Some(b"hello".to_vec())]));
    let synced_name = |disk: &mut Disk| {
        let inode = disk.make(ROOT, name("a"), 0o600, false).unwrap();
        disk.write(inode, 0, b"hello").unwrap();
        disk.sync(ROOT).unwrap();
    };
    let found = outcomes(synced_name, "a");
    // The file is empty, complete, or has its size but not its data.
    let expected = [Vec::new(), b"hello".to_vec(), vec![0; 5]].map(Some);
    assert_eq!(found, BTreeSet::from(expected));
}

#[test]
fn a_rename_is_atomic() {
    let found: BTreeSet<_> = (0..400)
        .map(|seed| {
            let mut disk = disk(seed, false);
            for (file, text) in [("old", b"old"), ("new", b"new")] {
                let inode = disk.make(ROOT, name(file), 0o600, false).unwrap();
                disk.write(inode, 0, text).unwrap();
                disk.sync(inode).unwrap();
            }
            disk.sync(ROOT).unwrap();
            let (from, to) = ((ROOT, name("new")), (ROOT, name("old")));
            disk.rename(from, to).unwrap();
            let tree = disk.cut();
            (content(&tree, "old"), content(&tree, "new"))
        })
        .collect();
    let (old, new) = (Some(b"old".to_vec()), Some(b"new".to_vec()));
    let expected = [(old, new.clone()), (new, None)];
    assert_eq!(found, BTreeSet::from(expected));
}

#[test]
fn blocks_are_reordered_and_torn_and_hold_a_version_each() {
    let found = outcomes(
        |disk| {
            let inode = disk.make(ROOT, name("a"), 0o600, false).unwrap();
            disk.write(inode, 0, &[1; 1024]).unwrap();
            disk.sync(inode).unwrap();
            disk.sync(ROOT).unwrap();
            disk.write(inode, 0, &[2; 1024]).unwrap();
            disk.write(inode, 100, &[3; 600]).unwrap();
        },
        "a",
    );
    let first_only = [vec![2; 512], vec![1; 512]].concat();
    let second_only = [vec![1; 512], vec![2; 512]].concat();
    for expected in [first_only, second_only] {
        assert!(found.contains(&Some(expected)));
    }
    for found in found.into_iter().flatten() {
        // The third write follows the second, so no block has it without the second.
        let mixed = |block: &[u8]| block.contains(&3) && block.contains(&1);
        assert!(!found.chunks(512).any(mixed));
    }
}

#[test]
fn a_lying_disk_can_lose_synced_data() {
    let lost = (0..50).any(|seed| {
        let mut disk = disk(seed, true);
        let inode = disk.make(ROOT, name("a"), 0o600, false).unwrap();
        disk.write(inode, 0, b"hello").unwrap();
        disk.sync(inode).unwrap();
        disk.sync(ROOT).unwrap();
        content(&disk.cut(), "a").is_none()
    });
    assert!(lost);
}

#[test]
fn a_directory_is_stored_as_it_is_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::Dir(
        0o755,
        BTreeMap::from([
            ("f".into(), Tree::File(0o600, b"text".to_vec())),
            ("d".into(), Tree::Dir(0o700, BTreeMap::new())),
        ]),
    );
    let path = dir.path().join("disk");
    store(&tree, &path).unwrap();
    assert_eq!(load(&path).unwrap(), tree);
}
