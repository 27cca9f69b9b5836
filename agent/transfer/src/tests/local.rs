//! Tests of copies within one node.

use std::fs;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, symlink};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use super::pair::{Pair, noise, spawn};
use crate::{Control, Error, Lifetime, Mode, Origins, Pass, copy, receive, send_copy};

fn pass(pair: &Pair, mode: Mode, lifetime: Lifetime, control: &Control) -> Result<Pass, Error> {
    let Pair {
        source,
        target,
        scratch,
        ..
    } = pair;
    copy(source, target, scratch, mode, lifetime, control, &|_, _| {})
}

#[test]
fn a_final_pass_sends_only_what_has_changed_and_counts_its_work() {
    for lifetime in [Lifetime::Durable, Lifetime::Temporary] {
        let (pair, control) = (Pair::new(), Control::default());
        fs::write(pair.source("file"), noise(1, 1 << 20)).unwrap();
        symlink("file", pair.source("link")).unwrap();
        pass(&pair, Mode::Live, lifetime, &control).unwrap();
        let work = control.work();
        assert!(work >= 1 << 20);
        pair.open("file").write_all_at(b"new", 0).unwrap();
        let last = pass(&pair, Mode::Final, lifetime, &control).unwrap();
        assert_eq!(last.sent_bytes, 16 << 10);
        assert!(control.work() > work);
        pair.assert_equal();
    }
}

#[test]
fn a_copy_ends_when_it_is_stopped_or_either_side_fails() {
    let (pair, control) = (Pair::new(), Control::default());
    fs::write(pair.source("file"), noise(1, 8 << 20)).unwrap();
    let Pair {
        source,
        target,
        scratch,
        ..
    } = &pair;
    let (mode, lifetime) = (Mode::Live, Lifetime::Temporary);
    let stopped = copy(
        source,
        target,
        scratch,
        mode,
        lifetime,
        &control,
        &|_, _| control.stop(),
    );
    assert!(matches!(stopped, Err(Error::Connection(_))), "{stopped:?}");
    assert!(control.work() < 8 << 20);

    let invalid = source.join("file/below");
    for (from, to, cause) in [
        (&invalid, target, "cannot open"),
        (source, &invalid, "cannot create"),
    ] {
        let failed = copy(
            from,
            to,
            scratch,
            mode,
            lifetime,
            &Control::default(),
            &|_, _| {},
        );
        let text = failed.unwrap_err().to_string();
        assert!(text.contains(cause), "{text}");
    }
}

/// Only the first write to a dirty page of a mapping changes the file's times.
#[test]
fn a_temporary_copy_sees_writes_to_a_page_that_has_long_been_dirty() {
    let (pair, control) = (Pair::on_disk(), Control::default());
    let file = pair.open("file");
    file.set_len(4096).unwrap();
    let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
    // SAFETY: the kernel chooses an unused address.
    let page = unsafe { libc::mmap(std::ptr::null_mut(), 4096, access, libc::MAP_SHARED, fd, 0) };
    assert_ne!(page, libc::MAP_FAILED);
    // SAFETY: the page is mapped and writable.
    let write = |byte: u8| unsafe { page.cast::<u8>().write_volatile(byte) };
    for (byte, mode) in [(1, Mode::Live), (2, Mode::Final), (3, Mode::Final)] {
        write(byte);
        // A file gets a stamp only at this age.
        std::thread::sleep(crate::stamp::SETTLE_TIME + Duration::from_millis(20));
        pass(&pair, mode, Lifetime::Temporary, &control).unwrap();
        assert_eq!(fs::read(pair.target.join("file")).unwrap()[0], byte);
    }
    // SAFETY: the page is not used again.
    unsafe { libc::munmap(page, 4096) };
}

#[test]
fn a_compacted_index_stays_bounded_and_still_knows_every_file() {
    let (pair, control) = (Pair::new(), Control::default());
    fs::write(pair.source("busy"), noise(1, 16 << 20)).unwrap();
    fs::write(pair.source("idle"), noise(2, 1 << 20)).unwrap();
    fs::hard_link(pair.source("idle"), pair.source("link")).unwrap();
    let heap = || fs::metadata(pair.scratch.join("heap")).unwrap().len();
    let (mut largest, mut has_shrunk) = (0, false);
    for round in 0..14_u8 {
        pair.open("busy").write_all_at(&[round], 0).unwrap();
        pass(&pair, Mode::Final, Lifetime::Durable, &control).unwrap();
        crate::compact(&pair.target, &pair.scratch, Lifetime::Durable).unwrap();
        (largest, has_shrunk) = (largest.max(heap()), has_shrunk || heap() < largest);
    }
    assert!(has_shrunk && largest <= 256 << 10, "{largest}");
    // Only the index tells a renamed file from a new one.
    fs::rename(pair.source("busy"), pair.source("renamed")).unwrap();
    let last = pass(&pair, Mode::Final, Lifetime::Durable, &control).unwrap();
    assert_eq!(last.sent_bytes, 0);
    pair.assert_equal();
}

/// A standby that has received the wrong volume relies on this.
#[test]
fn a_copy_of_another_tree_replaces_files_that_look_the_same() {
    let (first, second) = (Pair::new(), Pair::new());
    for (seed, pair) in [(1, &first), (2, &second)] {
        fs::write(pair.source("same"), noise(seed, 1 << 16)).unwrap();
        pair.open("same").set_modified(UNIX_EPOCH).unwrap();
        fs::write(pair.source(format!("only-{seed}")), "").unwrap();
    }
    for pair in [&first, &second] {
        let (sender, receiver) = UnixStream::pair().unwrap();
        thread::scope(|scope| {
            let (target, scratch) = (&second.target, &second.scratch);
            spawn(scope, || {
                receive(target, scratch, &receiver, &receiver, &|_, _| {}).unwrap()
            });
            send_copy(&pair.source, &Origins::of_copy(), &sender, &sender).unwrap();
        });
    }
    second.assert_equal();
}
