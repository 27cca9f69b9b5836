//! Random changes to a tree, with complete and interrupted passes between them.

use std::fs::{self, File, FileTimes, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use proptest::prelude::*;
use rustix::fs::{CWD, FallocateFlags, RenameFlags};

use super::pair::{Fault, Pair, noise};
use crate::Mode;

#[derive(Clone, Debug)]
enum Change {
    Write { offset: u64, len: usize, seed: u64 },
    Resize(u64),
    Punch { offset: u64, len: u64 },
    Directory,
    Symlink(u8),
    Fifo,
    Remove,
    Link(PathBuf),
    Rename(PathBuf),
    Exchange(PathBuf),
    Chmod(u32),
    Times(u64, u64),
    Xattr(Option<u8>),
}

#[derive(Clone, Debug)]
enum Step {
    Change(PathBuf, Change),
    Pass(Mode, Fault),
    /// Leaves the index as a crash of the receiver does.
    Crash,
    Finish,
}

/// Few names, so that changes often meet.
fn path() -> impl Strategy<Value = PathBuf> {
    prop_oneof![3 => "[a-e]", 2 => "[ab]/[ab]", 1 => "a/a/[ab]"].prop_map(PathBuf::from)
}

fn change() -> impl Strategy<Value = Change> {
    let size = || prop_oneof![Just(0), 0..100_u64, 0..400_000_u64];
    prop_oneof![
        6 => (size(), size(), 0..3_u64)
            .prop_map(|(offset, len, seed)| Change::Write { offset, len: len as usize, seed }),
        1 => size().prop_map(Change::Resize),
        2 => (size(), size()).prop_map(|(offset, len)| Change::Punch { offset, len }),
        3 => Just(Change::Directory),
        1 => (0..2_u8).prop_map(Change::Symlink),
        1 => Just(Change::Fifo),
        2 => Just(Change::Remove),
        4 => path().prop_map(Change::Link),
        3 => path().prop_map(Change::Rename),
        3 => path().prop_map(Change::Exchange),
        1 => (0..0o10000_u32).prop_map(Change::Chmod),
        1 => (0..1_u64 << 60, 0..1_u64 << 60).prop_map(|(a, m)| Change::Times(a, m)),
        1 => any::<Option<u8>>().prop_map(Change::Xattr),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let mode = prop_oneof![Just(Mode::Live), Just(Mode::Final)];
    let cut = prop_oneof![0..600_usize, 0..400_000_usize].prop_map(Fault::Cut);
    prop_oneof![
        20 => (path(), change()).prop_map(|(path, change)| Step::Change(path, change)),
        4 => (mode, prop_oneof![Just(Fault::None), cut]).prop_map(|(mode, fault)| Step::Pass(mode, fault)),
        1 => Just(Step::Crash),
        1 => Just(Step::Finish),
    ]
}

fn apply(root: &Path, path: &Path, change: Change) -> io::Result<()> {
    let path = root.join(path);
    let open = || {
        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        options
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(&path)
    };
    let time = |nanos| UNIX_EPOCH + Duration::from_nanos(nanos);
    match change {
        Change::Write { offset, len, seed } => open()?.write_all_at(&noise(seed, len), offset),
        Change::Resize(size) => open()?.set_len(size),
        Change::Punch { offset, len } => {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            Ok(rustix::fs::fallocate(open()?, flags, offset, len)?)
        }
        Change::Directory => fs::create_dir_all(path),
        Change::Symlink(target) => symlink(format!("missing-{target}"), path),
        Change::Fifo => Ok(rustix::fs::mkfifoat(CWD, path, rustix::fs::Mode::RWXU)?),
        Change::Remove => fs::remove_file(&path).or_else(|_| fs::remove_dir(&path)),
        Change::Link(to) => fs::hard_link(path, root.join(to)),
        Change::Rename(to) => fs::rename(path, root.join(to)),
        Change::Exchange(other) => Ok(rustix::fs::renameat_with(
            CWD,
            path,
            CWD,
            root.join(other),
            RenameFlags::EXCHANGE,
        )?),
        // The owner keeps its rights, so that the test needs no root.
        Change::Chmod(mode) => fs::set_permissions(path, Permissions::from_mode(mode | 0o700)),
        Change::Times(atime, mtime) => open()?.set_times(
            FileTimes::new()
                .set_accessed(time(atime))
                .set_modified(time(mtime)),
        ),
        Change::Xattr(Some(value)) => {
            xattr::set(path, "user.test", &vec![value; usize::from(value) * 2])
        }
        Change::Xattr(None) => xattr::remove(path, "user.test"),
    }
}

proptest! {
    #[test]
    fn a_final_pass_makes_the_trees_equal(steps in prop::collection::vec(step(), 0..120)) {
        let pair = Pair::new();
        for step in steps {
            match step {
                // Many changes do not fit the tree, and fail.
                Step::Change(path, change) => drop(apply(&pair.source, &path, change)),
                Step::Pass(mode, Fault::None) => drop(pair.pass(mode)),
                Step::Pass(mode, fault) => drop(pair.try_pass(mode, fault)),
                Step::Crash => drop(fs::remove_file(pair.scratch.join("header"))),
                Step::Finish => drop(pair.finish()),
            }
        }
        pair.finish();
        let again = pair.pass(Mode::Final);
        prop_assert_eq!((again.sent_bytes, again.changed_entries), (0, 0));
    }
}
