//! Both ends of a volume transfer, each with a peer that sends arbitrary bytes.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use swarm_transfer::fuzzing::{fix_key, request};
use swarm_transfer::{Mode, receive, send};

use crate::scratch::{SECRET, confined, describe, directory, fill};

/// Receives a stream twice, so that it also meets its own files. Checks that it stays inside the
/// volume, that the resulting tree can be moved on, and that a valid pass repairs it.
pub fn receiver(data: &[u8]) {
    confined(|volume| {
        let [index, copy, copy_index, source] = [(); 4].map(|()| directory());
        fix_key(index.path());
        for _ in 0..2 {
            let progress = |done, total| assert!(done <= total);
            let _ = receive(volume, index.path(), data, io::sink(), &progress);
        }
        pass(volume, copy.path(), copy_index.path(), Mode::Final);
        fill(source.path());
        pass(source.path(), volume, index.path(), Mode::Final);
    });
}

/// Checks that a sender changes nothing, and reveals nothing outside the volume. The input is used
/// as a stream, and as a requested path with the content that the receiver has after a zero byte.
pub fn sender(data: &[u8]) {
    confined(|volume| {
        fill(volume);
        let before = describe(volume);
        let mut parts = data.splitn(2, |byte| *byte == 0);
        let [path, content] = [(); 2].map(|()| parts.next().unwrap_or_default());
        let [inside, outside] = ["hard", "../victim/file"].map(|file| {
            request(path, volume.join(file).metadata().unwrap().ino(), content).unwrap()
        });
        for stream in [data, &inside, &outside] {
            let mut sent = Vec::new();
            let result = send(volume, Mode::Live, stream, &mut sent);
            let has_secret = |bytes| String::from_utf8_lossy(bytes).contains(SECRET);
            // An error message may quote the input.
            assert!(!has_secret(&sent) || result.is_err() && has_secret(data));
        }
        assert_eq!(describe(volume), before);
    });
}

/// Runs a pass, checks that the copy equals the source, and returns the sender's stream.
fn pass(source: &Path, target: &Path, index: &Path, mode: Mode) -> Vec<u8> {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let sent = std::thread::scope(|scope| {
        scope.spawn(move || receive(target, index, &theirs, &theirs, &|_, _| {}).unwrap());
        let mut recorder = Recorder(ours.try_clone().unwrap(), Vec::new());
        send(source, mode, ours, &mut recorder).unwrap();
        recorder.1
    });
    assert_eq!(describe(target), describe(source));
    sent
}

/// A stream, and all that was written to it.
struct Recorder(UnixStream, Vec<u8>);

impl Write for Recorder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(bytes)?;
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn receiver_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for mode in [Mode::Live, Mode::Final] {
        let [source, target, index] = [(); 3].map(|()| directory());
        fill(source.path());
        fix_key(index.path());
        // The second pass keeps blocks instead of sending them.
        seeds.extend([(); 2].map(|()| pass(source.path(), target.path(), index.path(), mode)));
    }
    seeds
}

pub fn sender_seeds() -> Vec<Vec<u8>> {
    let paths = ["d/file\0text", "hard", "up/file", "../victim/file", "fifo"];
    let stream = request(b"hard", 1, b"text").unwrap();
    paths.map(Vec::from).into_iter().chain([stream]).collect()
}
