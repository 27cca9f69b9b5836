//! Streams this node's access log for `swarm route logs`.
//!
//! The directory belongs to the HTTPS proxy, which faces the internet. So only regular files are
//! read, no link is followed, and every size is bounded.

mod line;

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use swarm_proto::traffic::LOG_TAIL_MAX;
use swarm_proto::v1::{RouteLogLine, RouteLogsRequest, RouteLogsResponse};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tonic::Status;

/// The log's directory within the data directory.
pub const DIR: &str = "https";
/// The earlier file and the current one.
const FILES: [&str; 2] = ["access.log.1", "access.log"];
/// The number of bytes after which a file is no longer read: twice the size at which it is rotated.
const FILE_MAX: u64 = 32 << 20;
/// Maximum length of a line in bytes. Longer ones are skipped.
const LINE_MAX: u64 = 16 << 10;
/// Maximum number of lines in a message.
const BATCH: usize = 128;

type Message = Result<RouteLogsResponse, Status>;

/// Starts to read the log in `dir`. That ends when the receiver is dropped.
pub fn open(dir: PathBuf, request: RouteLogsRequest) -> mpsc::Receiver<Message> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let result = tokio::select! {
            result = send(dir, request, &sender) => result,
            () = sender.closed() => return,
        };
        if let Err(error) = result {
            let status = Status::internal(format!("cannot read the access log: {error}"));
            let _ = sender.send(Err(status)).await;
        }
    });
    receiver
}

async fn send(
    dir: PathBuf,
    request: RouteLogsRequest,
    sender: &mpsc::Sender<Message>,
) -> io::Result<()> {
    let changes = request.follow.then(|| watch(&dir)).transpose()?;
    let tail = request.tail.unwrap_or(LOG_TAIL_MAX).min(LOG_TAIL_MAX);
    let mut log = Log {
        dir,
        request,
        current: None,
    };
    let mut tail = Some(tail as usize);
    loop {
        let reading = move || log.read(tail).map(|lines| (log, lines));
        let lines;
        (log, lines) = tokio::task::spawn_blocking(reading).await??;
        let batches = lines.chunks(BATCH).map(|lines| RouteLogsResponse {
            lines: lines.to_vec(),
            ..RouteLogsResponse::default()
        });
        let end = tail.take().map(|_| RouteLogsResponse {
            caught_up: true,
            ..RouteLogsResponse::default()
        });
        let messages: Vec<_> = batches.chain(end).collect();
        for message in messages {
            sender.send(Ok(message)).await.map_err(io::Error::other)?;
        }
        match &changes {
            Some(changes) => changed(changes).await?,
            None => return Ok(()),
        }
    }
}

fn watch(dir: &Path) -> io::Result<Inotify> {
    // The proxy starts only with the first route.
    fs::create_dir_all(dir)?;
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
    inotify.add_watch(dir, AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_MOVED_TO)?;
    Ok(inotify)
}

async fn changed(inotify: &Inotify) -> io::Result<()> {
    // SAFETY: the descriptor is borrowed, so it stays open for as long as it is registered.
    let readable = unsafe { AsyncFd::register_with_interest(inotify.as_fd(), Interest::READABLE) }?;
    let events = readable.async_io(Interest::READABLE, |_| Ok(inotify.read_events()?));
    events.await.map(drop)
}

/// A position in the log.
struct Log {
    dir: PathBuf,
    request: RouteLogsRequest,
    /// The newest file that has been read.
    current: Option<LogFile>,
}

impl Log {
    /// Returns the wanted lines since the last call, or only the last `tail` of them. Blocks.
    fn read(&mut self, tail: Option<usize>) -> io::Result<Vec<RouteLogLine>> {
        // In this order, a rotation in between yields one file twice, and loses none.
        let newest = LogFile::open(&self.dir.join(FILES[1]))?;
        let earlier = LogFile::open(&self.dir.join(FILES[0]))?;
        let mut files: Vec<LogFile> = self.current.take().into_iter().collect();
        let known = files.first().map(|it| it.inode);
        if known.is_none() || known != newest.as_ref().map(|it| it.inode) {
            for file in [earlier, newest].into_iter().flatten() {
                if files.iter().all(|it| it.inode != file.inode) {
                    files.push(file);
                }
            }
        }
        let mut lines = VecDeque::new();
        for file in &mut files {
            file.read(|text| {
                lines.extend(line::select(text, &self.request));
                if tail.is_some_and(|tail| lines.len() > tail) {
                    lines.pop_front();
                }
            })?;
        }
        self.current = files.pop();
        Ok(lines.into())
    }
}

struct LogFile {
    inode: u64,
    reader: BufReader<io::Take<File>>,
    /// The start of a line whose end is not written yet.
    partial: Vec<u8>,
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Option<Self>> {
        let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
        let file = match File::options()
            .read(true)
            .custom_flags(flags.bits())
            .open(path)
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            let text = format!("{} is not a regular file; remove it", path.display());
            return Err(io::Error::other(text));
        }
        Ok(Some(Self {
            inode: metadata.ino(),
            reader: BufReader::new(file.take(FILE_MAX)),
            partial: Vec::new(),
        }))
    }

    /// Passes each further complete line to `found`.
    fn read(&mut self, mut found: impl FnMut(&[u8])) -> io::Result<()> {
        loop {
            let mut limited = self.reader.by_ref().take(LINE_MAX);
            if limited.read_until(b'\n', &mut self.partial)? == 0 {
                return Ok(());
            } else if self.partial.len() as u64 >= LINE_MAX {
                self.partial.clear();
            } else if self.partial.ends_with(b"\n") {
                found(&self.partial);
                self.partial.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn line(path: &str) -> String {
        format!("{{\"time\":\"2026-01-02T03:04:05.678Z\",\"path\":\"{path}\",\"status\":200}}\n")
    }

    fn append(path: &Path, text: &str) {
        let file = File::options().append(true).create(true).open(path);
        file.unwrap().write_all(text.as_bytes()).unwrap();
    }

    async fn next(messages: &mut mpsc::Receiver<Message>) -> Vec<String> {
        let lines = messages.recv().await.unwrap().unwrap().lines;
        lines.into_iter().map(|line| line.path).collect()
    }

    #[tokio::test]
    async fn a_follower_gets_the_tail_and_then_each_line_once_across_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let [earlier, current] = FILES.map(|name| dir.path().join(name));
        append(&earlier, &(line("/1") + &line("/2")));
        let (fourth, overlong) = (line("/4"), line(&"x".repeat(LINE_MAX as usize)));
        append(&current, &(overlong + &line("/3") + &fourth[..9]));
        let request = RouteLogsRequest {
            follow: true,
            tail: Some(2),
            ..RouteLogsRequest::default()
        };
        let mut messages = open(dir.path().to_owned(), request);
        assert_eq!(next(&mut messages).await, ["/2", "/3"]);
        assert!(messages.recv().await.unwrap().unwrap().caught_up);
        append(&current, &fourth[9..]);
        fs::rename(&current, &earlier).unwrap();
        assert_eq!(next(&mut messages).await, ["/4"]);
        append(&current, &line("/5"));
        assert_eq!(next(&mut messages).await, ["/5"]);
    }

    #[tokio::test]
    async fn a_link_or_a_pipe_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let (log, other) = (dir.path().join(FILES[1]), dir.path().join("other"));
        let first = || async {
            let mut messages = open(dir.path().to_owned(), RouteLogsRequest::default());
            messages.recv().await.unwrap()
        };
        assert!(first().await.unwrap().caught_up);
        append(&other, &line("/secret"));
        std::os::unix::fs::symlink(&other, &log).unwrap();
        assert!(first().await.is_err());
        fs::remove_file(&log).unwrap();
        nix::unistd::mkfifo(&log, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let error = first().await.unwrap_err();
        assert!(error.message().contains("not a regular file"), "{error}");
    }
}
