//! Tests of whole passes.

mod hostile;
mod local;
mod pair;
mod random;
mod root;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustix::fs::OFlags;
use swarm_sys::metadata::Handle;

use self::pair::{Fault, Pair, noise, spawn};
use crate::tree::{self, DEPTH_MAX};
use crate::{Error, Mode, measure, receive, send};

const MIB: usize = 1 << 20;

#[test]
fn later_passes_send_only_changed_blocks() {
    let pair = Pair::new();
    fs::write(pair.source("table"), noise(1, 4 * MIB)).unwrap();
    fs::write(pair.source("idle"), noise(2, MIB)).unwrap();
    assert_eq!(pair.pass(Mode::Live).sent_bytes, 5 << 20);
    let pass = pair.pass(Mode::Live);
    assert_eq!((pass.sent_bytes, pass.changed_entries), (0, 0));

    // The size and the modification time stay the same.
    let file = pair.open("table");
    let modified = file.metadata().unwrap().modified().unwrap();
    for offset in [100, 3 << 20] {
        file.write_all_at(b"changed", offset).unwrap();
    }
    file.set_modified(modified).unwrap();
    let pass = pair.finish();
    assert_eq!((pass.sent_bytes, pass.changed_entries), (32 << 10, 1));
}

#[test]
fn renamed_and_replaced_files_are_not_sent_again() {
    let pair = Pair::new();
    fs::create_dir(pair.source("dir")).unwrap();
    for (seed, name) in (0..).zip(["dir/a", "b", "c"]) {
        fs::write(pair.source(name), noise(seed, MIB)).unwrap();
    }
    pair.pass(Mode::Live);
    fs::copy(pair.source("c"), pair.source("new")).unwrap();
    for (from, to) in [("dir", "moved"), ("b", "moved/b"), ("new", "c")] {
        fs::rename(pair.source(from), pair.source(to)).unwrap();
    }
    assert_eq!(pair.finish().sent_bytes, 0);
}

#[test]
fn special_files_and_odd_names_are_copied() {
    let pair = Pair::new();
    UnixListener::bind(pair.source("socket")).unwrap();
    let odd = pair.source(OsStr::from_bytes(b"\xff\n\\"));
    symlink("/etc/passwd", &odd).unwrap();
    fs::hard_link(&odd, pair.source("x".repeat(255))).unwrap();
    // A link outside the tree does not count.
    fs::write(pair.source("shared"), "data").unwrap();
    fs::hard_link(pair.source("shared"), pair.source("../outside")).unwrap();
    pair.finish();
}

#[test]
fn a_huge_sparse_file_costs_only_its_data() {
    let pair = Pair::new();
    let file = pair.open("sparse");
    file.set_len(1 << 40).unwrap();
    file.write_all_at(b"middle", 1 << 39).unwrap();
    assert!(pair.finish().sent_bytes <= 64 << 10);
    assert!(measure(&pair.target).unwrap().bytes < 1 << 20);
}

#[test]
fn hard_links_are_measured_once() {
    let pair = Pair::new();
    fs::write(pair.source("a"), noise(1, MIB)).unwrap();
    let before = measure(&pair.source).unwrap();
    for name in ["b", "c"] {
        fs::hard_link(pair.source("a"), pair.source(name)).unwrap();
    }
    assert_eq!(measure(&pair.source).unwrap(), before);
    assert_eq!(before.inodes, 2);
}

#[test]
fn an_interrupted_pass_resumes_even_without_its_index() {
    for loses_index in [false, true] {
        let pair = Pair::new();
        fs::write(pair.source("file"), noise(1, 4 * MIB)).unwrap();
        let (_, received) = pair.try_pass(Mode::Live, Fault::Cut(3 * MIB));
        assert!(matches!(received, Err(Error::Connection(_))));
        if loses_index {
            fs::remove_file(pair.scratch.join("header")).unwrap();
        }
        assert!(pair.finish().sent_bytes <= 5 << 18);
    }
}

#[test]
fn a_damaged_copy_is_repaired() {
    let pair = Pair::new();
    fs::write(pair.source("file"), noise(1, MIB)).unwrap();
    pair.pass(Mode::Live);
    fs::write(pair.target.join("file"), noise(2, MIB)).unwrap();
    fs::write(pair.target.join("extra"), "").unwrap();
    pair.finish();
}

#[test]
fn corrupted_data_is_detected() {
    let pair = Pair::new();
    fs::write(pair.source("file"), noise(1, MIB)).unwrap();
    let (sent, received) = pair.try_pass(Mode::Final, Fault::Flip(100_000));
    assert!(sent.is_err());
    assert!(matches!(received, Err(Error::Mismatch { .. })));
    pair.finish();
}

#[test]
fn a_change_during_the_final_pass_is_detected() {
    let pair = Pair::new();
    fs::write(pair.source("file"), "data").unwrap();
    // Progress is first reported after all offers, and before any request.
    let (sent, received) = pair.try_pass_with(Mode::Final, Fault::None, &|_, _| {
        fs::write(pair.source("late"), "").unwrap();
    });
    assert!(matches!(sent, Err(Error::Mismatch { .. })));
    assert!(matches!(received, Err(Error::Mismatch { .. })));
}

#[test]
fn live_passes_tolerate_changes_and_never_follow_symlinks() {
    let pair = Pair::new();
    fs::create_dir(pair.source("../outside")).unwrap();
    fs::write(pair.source("../outside/file"), "secret").unwrap();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        spawn(scope, || {
            let (dir, file) = (pair.source("dir"), pair.source("dir/file"));
            while !stop.load(Ordering::Relaxed) {
                fs::create_dir(&dir).unwrap();
                fs::write(&file, noise(1, 100_000)).unwrap();
                fs::write(&file, "").unwrap();
                fs::remove_file(&file).unwrap();
                fs::remove_dir(&dir).unwrap();
                symlink("../outside", &dir).unwrap();
                fs::remove_file(&dir).unwrap();
            }
        });
        let failure = (0..200).find_map(|_| {
            let (sent, received) = pair.try_pass(Mode::Live, Fault::None);
            let copied = fs::read(pair.target.join("dir/file"));
            let is_link = pair.target.join("dir").is_symlink();
            let leaked = !is_link && copied.is_ok_and(|bytes| bytes == b"secret");
            (sent.is_err() || received.is_err() || leaked).then_some((sent, received))
        });
        stop.store(true, Ordering::Relaxed);
        assert!(failure.is_none(), "{failure:?}");
    });
    pair.finish();
}

#[test]
fn deep_trees_are_copied_up_to_the_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    let descend = |dir: OwnedFd| {
        rustix::fs::mkdirat(&dir, "directory", rustix::fs::Mode::RWXU).unwrap();
        tree::open(dir, b"directory", tree::LIST).unwrap()
    };
    let pair = Pair::new();
    let root = OwnedFd::from(File::open(&pair.source).unwrap());
    let bottom = (0..DEPTH_MAX).fold(root, |dir, _| descend(dir));
    fs::write(Handle::at(bottom.as_fd(), c"file").path(), "data").unwrap();
    pair.pass(Mode::Final);
    let path = "directory/".repeat(DEPTH_MAX) + "file";
    let copy = tree::open(
        File::open(&pair.target).unwrap(),
        path.as_bytes(),
        OFlags::RDONLY,
    );
    assert_eq!(
        std::io::read_to_string(File::from(copy.unwrap())).unwrap(),
        "data"
    );

    descend(bottom);
    let (sent, received) = pair.try_pass(Mode::Live, Fault::None);
    for err in [sent.unwrap_err(), received.unwrap_err()] {
        assert!(err.to_string().contains("too many levels"), "{err}");
    }
}

/// Uses the real stamps, on the file system of the temporary directory.
#[test]
fn passes_share_a_stream_and_read_nothing_after_their_end() {
    let pair = Pair::on_disk();
    fs::write(pair.source("file"), noise(1, MIB)).unwrap();
    let (a, b) = UnixStream::pair().unwrap();
    let reports = Mutex::new(Vec::new());
    let progress = |done, total| reports.lock().unwrap().push((done, total));
    thread::scope(|scope| {
        spawn(scope, || {
            let b = b;
            for mode in [Mode::Live, Mode::Final] {
                let received = receive(&pair.target, &pair.scratch, &b, &b, &progress);
                assert_eq!(received.unwrap().0, mode);
                (&b).write_all(b"!").unwrap();
            }
        });
        let a = a;
        for mode in [Mode::Live, Mode::Final] {
            pair.open("file").write_all_at(&[mode as u8], 0).unwrap();
            send(&pair.source, mode, &a, &a).unwrap();
            (&a).read_exact(&mut [0]).unwrap();
        }
    });
    pair.assert_equal();
    let reports = reports.into_inner().unwrap();
    let total = measure(&pair.source).unwrap().bytes;
    assert!(reports.iter().any(|&(done, _)| done < total / 2));
    assert_eq!(reports.last(), Some(&(total, total)));
    assert_eq!(
        fs::metadata(pair.target.join("file")).unwrap().size(),
        1 << 20
    );
}

#[test]
fn writes_through_a_shared_mapping_are_not_missed() {
    use std::os::fd::AsRawFd;
    for pair in [Pair::new(), Pair::on_disk()] {
        let file = pair.open("mapped");
        file.set_len(4096).unwrap();
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
        // SAFETY: the kernel chooses an unused address.
        let page =
            unsafe { libc::mmap(std::ptr::null_mut(), 4096, access, libc::MAP_SHARED, fd, 0) };
        assert_ne!(page, libc::MAP_FAILED);
        for (byte, mode) in [(1, Mode::Live), (2, Mode::Final)] {
            // SAFETY: the page is mapped and writable.
            unsafe { page.cast::<u8>().write_volatile(byte) };
            pair.pass_with_real_stamps(mode);
        }
        // SAFETY: the page is not used again.
        unsafe { libc::munmap(page, 4096) };
        pair.assert_equal();
    }
}
