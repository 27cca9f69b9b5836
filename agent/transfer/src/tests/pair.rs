//! A source and a target, and a comparison of the two that shares no code with the crate.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread::{self, Scope, ScopedJoinHandle};

use rand::{Rng, SeedableRng};
use rustix::fs::{SeekFrom, seek};
use swarm_sys::inode::{Stat, Time};
use tempfile::TempDir;

use crate::stamp::Stamps;
use crate::wire::{Reader, Writer};
use crate::{Error, Lifetime, Mode, Pass, receive, send, tree};

pub type Outcome = (Result<Pass, Error>, Result<(Mode, Pass), Error>);

pub struct Pair {
    pub source: PathBuf,
    pub target: PathBuf,
    pub scratch: PathBuf,
    dir: TempDir,
}

/// What happens to the sender's stream, and at which offset.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    None,
    Cut(usize),
    Flip(usize),
}

impl Pair {
    /// Creates a pair in memory, where syncs take no time.
    pub fn new() -> Self {
        Self::within(tempfile::tempdir_in("/dev/shm").unwrap())
    }

    pub fn on_disk() -> Self {
        Self::within(tempfile::tempdir().unwrap())
    }

    pub fn within(dir: TempDir) -> Self {
        let [source, target, scratch] =
            ["source", "target", "scratch"].map(|name| dir.path().join(name));
        fs::create_dir(&source).unwrap();
        Self {
            source,
            target,
            scratch,
            dir,
        }
    }

    pub fn source(&self, path: impl AsRef<Path>) -> PathBuf {
        self.source.join(path)
    }

    /// Opens or creates a file of the source.
    pub fn open(&self, path: &str) -> File {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        options.open(self.source(path)).unwrap()
    }

    pub fn pass(&self, mode: Mode) -> Pass {
        agreed(self.try_pass(mode, Fault::None))
    }

    /// Runs a final pass and checks its result.
    pub fn finish(&self) -> Pass {
        let pass = self.pass(Mode::Final);
        self.assert_equal();
        pass
    }

    pub fn try_pass(&self, mode: Mode, fault: Fault) -> Outcome {
        self.try_pass_with(mode, fault, &|_, _| {})
    }

    /// Runs a pass in which every file that changed before it has a stamp.
    pub fn try_pass_with(
        &self,
        mode: Mode,
        fault: Fault,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Outcome {
        let stamps = Stamps {
            settled_before: Some(self.now()),
        };
        self.run(mode, stamps, fault, progress)
    }

    /// Runs a pass that decides on stamps as `send` does, but needs no time for files to settle.
    pub fn pass_with_real_stamps(&self, mode: Mode) {
        let now = self.now();
        let stamps = Stamps::begin(
            File::open(&self.source).unwrap().as_fd(),
            mode == Mode::Live,
        );
        let settled_before = stamps.unwrap().settled_before.and(Some(now));
        agreed(self.run(mode, Stamps { settled_before }, Fault::None, &|_, _| {}));
    }

    /// Returns a time that is later than all earlier changes, and not later than any future one.
    fn now(&self) -> Time {
        let touch = || {
            Stat::of(File::create(self.dir.path().join("clock")).unwrap())
                .unwrap()
                .ctime
        };
        let start = touch();
        std::iter::repeat_with(touch)
            .find(|&now| now > start)
            .unwrap()
    }

    fn run(
        &self,
        mode: Mode,
        stamps: Stamps,
        fault: Fault,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Outcome {
        let (a, b) = UnixStream::pair().unwrap();
        thread::scope(|scope| {
            let receiver = spawn(scope, move || {
                receive(&self.target, &self.scratch, &b, &b, progress)
            });
            let mut writer = Writer::new(Faulty {
                stream: &a,
                fault,
                offset: 0,
            });
            let root = tree::open_root(&self.source).unwrap();
            let sent = send::run(
                root.as_fd(),
                mode,
                Lifetime::Durable,
                stamps,
                &crate::Origins::default(),
                Reader::new(&a),
                &mut writer,
            );
            let sent = sent.inspect_err(|err| writer.report(err));
            drop(a);
            (sent, receiver.join().unwrap())
        })
    }

    pub fn assert_equal(&self) {
        let (source, target) = (describe(&self.source), describe(&self.target));
        assert_eq!(Vec::from_iter(source.keys()), Vec::from_iter(target.keys()));
        for (path, (properties, data)) in &source {
            assert_eq!(*properties, target[path].0, "{path:?}");
            assert!(*data == target[path].1, "the data of {path:?} differs");
        }
    }
}

fn agreed(outcome: Outcome) -> Pass {
    match outcome {
        (Ok(sent), Ok((_, received))) if sent == received => sent,
        other => panic!("{other:?}"),
    }
}

pub fn spawn<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> ScopedJoinHandle<'scope, T> {
    thread::Builder::new().spawn_scoped(scope, work).unwrap()
}

pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rand::rngs::SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

struct Faulty<'a> {
    stream: &'a UnixStream,
    fault: Fault,
    offset: usize,
}

impl Write for Faulty<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let range = self.offset..self.offset + bytes.len();
        self.offset = range.end;
        let mut bytes = bytes.to_vec();
        match self.fault {
            Fault::Cut(at) if range.contains(&at) => {
                self.stream.write_all(&bytes[..at - range.start])?;
                self.stream.shutdown(Shutdown::Both)?;
            }
            Fault::Flip(at) if range.contains(&at) => bytes[at - range.start] ^= 1,
            _ => {}
        }
        self.stream.write_all(&bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The offsets and contents of a file's data extents.
type Extents = Vec<(u64, Vec<u8>)>;

fn describe(root: &Path) -> BTreeMap<PathBuf, (String, Extents)> {
    // Inspect all entries before reading any, which changes access times.
    let (mut entries, mut todo) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = todo.pop() {
        let meta = fs::symlink_metadata(&path).unwrap();
        if meta.is_dir() {
            todo.extend(
                fs::read_dir(&path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        }
        entries.insert(path, meta);
    }
    let keeps_symlink_atime = nix::unistd::geteuid().is_root();
    let mut first_names = BTreeMap::new();
    let describe_entry = |(path, meta): (PathBuf, fs::Metadata)| {
        let name = path.strip_prefix(root).unwrap().to_owned();
        let first_name = first_names.entry(meta.ino()).or_insert(name.clone());
        let value = |key| (xattr::get(&path, &key).unwrap(), key);
        let xattrs = std::collections::BTreeSet::from_iter(xattr::list(&path).unwrap().map(value));
        let atime = (keeps_symlink_atime || !meta.is_symlink()).then(|| meta.accessed().unwrap());
        let properties = (
            (meta.mode(), meta.uid(), meta.gid(), meta.rdev()),
            (atime, meta.modified().unwrap()),
            (first_name, meta.is_file().then_some(meta.len())),
            (xattrs, fs::read_link(&path).ok()),
        );
        let data = if meta.is_file() {
            extents(&path)
        } else {
            Vec::new()
        };
        (name, (format!("{properties:?}"), data))
    };
    entries.into_iter().map(describe_entry).collect()
}

fn extents(path: &Path) -> Extents {
    let (file, mut extents, mut end) = (File::open(path).unwrap(), Vec::new(), 0);
    while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
        end = seek(&file, SeekFrom::Hole(start)).unwrap();
        let mut data = vec![0; (end - start) as usize];
        file.read_exact_at(&mut data, start).unwrap();
        extents.push((start, data));
    }
    extents
}
