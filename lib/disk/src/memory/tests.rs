//! Tests of `memory.rs`.

use super::*;
use crate::{SystemDisk, replace};
use futures::FutureExt as _;

fn now<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().expect("this disk does not wait")
}

/// The same operations give the same results on `SystemDisk` and `MemoryDisk`.
#[test]
fn memory_disk_behaves_like_system_disk() {
    let temp = tempfile::tempdir().unwrap();
    let memory = MemoryDisk::default();
    memory.create_dir(temp.path()).unwrap();
    let disks: [&dyn Disk; 2] = [&SystemDisk, &memory];
    for disk in disks {
        let dir = temp.path().join("one/two");
        assert!(!disk.exists(&dir));
        disk.create_dir(&dir).unwrap();
        disk.create_dir(&dir).unwrap();
        let (file, temp_path) = (dir.join("file"), dir.join("file.new"));
        assert_eq!(
            disk.read(&file).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
        now(replace(disk, &file, &temp_path, &[b"long ", b"content"])).unwrap();
        now(replace(disk, &file, &temp_path, &[b"short"])).unwrap();
        assert_eq!(disk.read(&file).unwrap(), b"short");
        disk.open(&file).unwrap().write_at(b"f", 2).unwrap();
        assert_eq!(disk.read(&file).unwrap(), b"shfrt");
        assert_eq!(disk.list(&dir).unwrap(), std::slice::from_ref(&file));
        disk.remove(&file).unwrap();
        assert_eq!(
            disk.remove(&file).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );

        let db = now(disk.database(&dir.join("db"), 1 << 20)).unwrap();
        let tree = db.tree(Some("a")).unwrap();
        for key in [1u8, 3, 2, 9] {
            tree.put(&[key], vec![key; 3]).unwrap();
        }
        tree.apply(vec![(vec![3], None), (vec![4], Some(vec![]))])
            .unwrap();
        tree.remove(&[200]).unwrap();
        now(db.sync()).unwrap();
        assert_eq!(tree.get(&[9]).unwrap(), Some(vec![9; 3]));
        let keys = |pairs: Pairs| -> Vec<u8> { pairs.map(|pair| pair.unwrap().0[0]).collect() };
        assert_eq!(
            keys(tree.range(Bound::Unbounded, Bound::Unbounded)),
            [1, 2, 4, 9]
        );
        assert_eq!(
            keys(tree.range(Bound::Excluded(&[1]), Bound::Included(&[4]))),
            [2, 4]
        );
        let mut below = tree.range(Bound::Unbounded, Bound::Included(&[8]));
        assert_eq!(below.next_back().unwrap().unwrap().0, [4]);
        assert!(db.tree(None).unwrap().get(&[1]).unwrap().is_none());
        drop((tree, db, below));
        let again = now(disk.database(&dir.join("db"), 1 << 20)).unwrap();
        assert_eq!(
            again.tree(Some("a")).unwrap().get(&[2]).unwrap(),
            Some(vec![2; 3])
        );
    }
}

#[test]
fn a_crash_keeps_synced_writes_and_a_prefix_of_the_rest() {
    for survive in 0..4 {
        let disk = MemoryDisk::default();
        let dir = Path::new("/d");
        let db = now(disk.database(dir, 0)).unwrap();
        let tree = db.tree(None).unwrap();
        tree.put(b"a", vec![1]).unwrap();
        now(db.sync()).unwrap();
        for key in [b"b", b"c", b"d"] {
            tree.put(key, vec![1]).unwrap();
        }
        disk.crash(&mut |most| survive.min(most));
        let left = tree.range(Bound::Unbounded, Bound::Unbounded).count();
        assert_eq!(left, 1 + survive);
        assert!(tree.get(b"a").unwrap().is_some());
    }
}

#[test]
fn a_large_file_becomes_durable_while_it_is_written() {
    let disk = MemoryDisk::default();
    let (path, temp_path) = (Path::new("file"), Path::new("aside"));
    let mut file = crate::Replacement::begin(&disk, path, temp_path).unwrap();
    let part = vec![7; 1 << 20];
    for parts in 1..=9 {
        now(file.append(&part)).unwrap();
        assert_eq!(disk.syncs(), parts / 4, "after {parts} MiB");
    }
    now(file.finish()).unwrap();
    assert_eq!(disk.read(path).unwrap().len(), 9 << 20);
}

#[test]
fn a_replaced_file_is_the_old_one_or_the_new_one_after_a_crash_anywhere() {
    #[derive(Default)]
    struct Cut(Mutex<usize>);
    #[async_trait::async_trait]
    impl FaultInjector for Cut {
        async fn sync(&self, path: &Path) -> io::Result<()> {
            self.write(path)
        }
        fn write(&self, _: &Path) -> io::Result<()> {
            let mut left = self.0.lock();
            *left = left.checked_sub(1).ok_or(io::ErrorKind::Other)?;
            Ok(())
        }
    }
    let (old, new) = (vec![1u8; 3000], vec![2u8; 2000]);
    for cut in 0..20 {
        for survive in [0, 1, 2, usize::MAX] {
            let faults = Arc::new(Cut(Mutex::new(usize::MAX)));
            let disk = MemoryDisk::new(faults.clone());
            disk.create_dir(Path::new("/d")).unwrap();
            let (path, temp_path) = (Path::new("/d/file"), Path::new("/d/aside"));
            now(replace(&disk, path, temp_path, &[&old])).unwrap();
            *faults.0.lock() = cut;
            let done = now(replace(&disk, path, temp_path, &[&new])).is_ok();
            disk.crash(&mut |most| survive.min(most));
            *faults.0.lock() = usize::MAX;
            let found = disk.read(path).unwrap();
            assert!(found == new || (!done && found == old), "cut {cut}");
        }
    }
}
