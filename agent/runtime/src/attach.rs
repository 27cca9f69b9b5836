//! The agent's side of `attach`: relays the streams of a container's init process to a client. The
//! shim's side is [`super::shim::attached`].
//!
//! Output that a slow client has not read is buffered in memory, then in an unnamed temporary file,
//! so that the client blocks neither the container nor other attached clients.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use swarm_space::Room;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use super::shim::exec::{frame, take_frame};
use super::{ExecInput, ExecOutput, ExecSession};
use crate::timing::SHIM_TIMEOUT;

/// Channel capacity in each direction, in chunks.
const QUEUE: usize = 4;
/// Maximum bytes of output buffered in memory.
const IN_MEMORY: usize = 1 << 20;
/// Maximum bytes of output buffered in total. Beyond this, the container blocks until the client
/// reads, or the shim drops it as stalled.
const BACKLOG_MAX: u64 = 1 << 30;
/// Maximum bytes of input per frame.
const PIECE: usize = 32 << 10;

/// The agent's side of an attach session. The client's side is an [`ExecSession`].
pub(super) struct Attachment {
    /// Whether the client's input is forwarded to the container.
    stdin: bool,
    input: mpsc::Receiver<ExecInput>,
    output: mpsc::Sender<ExecOutput>,
}

impl Attachment {
    /// Creates a session that is not yet connected to a shim.
    pub fn new(stdin: bool) -> (ExecSession, Self) {
        let (sender, input) = mpsc::channel(QUEUE);
        let (output, receiver) = mpsc::channel(QUEUE);
        let session = ExecSession {
            pid: 0,
            input: sender,
            output: receiver,
        };
        let attachment = Self {
            stdin,
            input,
            output,
        };
        (session, attachment)
    }

    /// Returns whether the client has disconnected.
    pub fn is_closed(&self) -> bool {
        self.output.is_closed()
    }

    /// Attaches to the container whose shim is at the other end of `stream`. The client receives
    /// all output written after this returns. Output for a slow client spills to a temporary file
    /// in the directory `scratch`.
    pub async fn join(self, mut stream: UnixStream, scratch: PathBuf) -> io::Result<()> {
        let line = format!("attach {}\n", u8::from(self.stdin));
        let mut response = [0; 4];
        let handshake = async {
            stream.write_all(line.as_bytes()).await?;
            stream.read_exact(&mut response).await
        };
        tokio::time::timeout(SHIM_TIMEOUT, handshake).await??;
        if &response != b"ok \n" {
            return Err(io::Error::other("the shim rejected the attach request"));
        }
        // The spawned task ends when the container exits or the client disconnects.
        tokio::spawn(async move {
            if let Err(err) = self.relay(stream, Backlog::new(scratch)).await {
                tracing::warn!(%err, "attach session failed");
            }
        });
        Ok(())
    }

    async fn relay(mut self, stream: UnixStream, mut backlog: Backlog) -> io::Result<()> {
        let (mut received, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
        let (mut sending, mut more_input, mut more_output) = (Vec::new(), true, true);
        while more_output || !backlog.is_empty() {
            tokio::select! {
                () = self.output.closed() => break,
                permit = self.output.reserve(), if !backlog.is_empty() => {
                    let Ok(permit) = permit else { break };
                    if let Some(next) = backlog.pop().await? {
                        permit.send(next);
                    }
                }
                ready = stream.readable(), if more_output && backlog.has_room() => {
                    ready?;
                    match stream.try_read(&mut buffer) {
                        Ok(n) if n > 0 => received.extend_from_slice(&buffer[..n]),
                        Err(err) if err.kind() == io::ErrorKind::WouldBlock => continue,
                        // The container has exited, or its shim was killed.
                        _ => more_output = false,
                    }
                    while let Some((kind, data)) = take_frame(&mut received).map_err(io::Error::other)? {
                        backlog.push(kind, data).await?;
                    }
                }
                ready = stream.writable(), if !sending.is_empty() && more_output => {
                    ready?;
                    match stream.try_write(&sending) {
                        Ok(n) => drop(sending.drain(..n)),
                        Err(err) if err.kind() == io::ErrorKind::WouldBlock => {}
                        // Writing the input failed. Keep reading, because output may still be in
                        // transit.
                        Err(_) => (more_input, sending) = (false, Vec::new()),
                    }
                }
                next = self.input.recv(), if more_input && sending.is_empty() => match next {
                    Some(ExecInput::Stdin(data)) => {
                        let pieces = data.chunks(PIECE).map(|piece| frame(b'i', piece));
                        sending = pieces.collect::<Vec<_>>().concat();
                    }
                    Some(ExecInput::Resize(rows, columns)) => {
                        let size = [rows.to_be_bytes(), columns.to_be_bytes()].concat();
                        sending = frame(b'r', &size);
                    }
                    Some(ExecInput::Close) => sending = frame(b'c', b""),
                    None => (more_input, sending) = (false, frame(b'c', b"")),
                },
            }
        }
        Ok(())
    }
}

/// Output that the client has not read yet.
struct Backlog {
    scratch: PathBuf,
    /// The oldest part of the unread output, buffered in memory.
    first: VecDeque<ExecOutput>,
    /// Total size of the output buffered in memory, in bytes.
    held: usize,
    /// The temporary file for output that does not fit in memory, encoded as shim protocol frames.
    file: Option<Arc<File>>,
    read: u64,
    written: u64,
}

impl Backlog {
    fn new(scratch: PathBuf) -> Self {
        Self {
            scratch,
            first: VecDeque::new(),
            held: 0,
            file: None,
            read: 0,
            written: 0,
        }
    }

    fn is_empty(&self) -> bool {
        self.first.is_empty() && self.read == self.written
    }

    fn len(&self) -> u64 {
        self.held as u64 + self.written - self.read
    }

    /// Whether more output may be read. If not, the container waits for the client.
    fn has_room(&self) -> bool {
        let fits_in_memory = self.read == self.written && self.held < IN_MEMORY;
        fits_in_memory
            || (self.len() < BACKLOG_MAX && Room::at(&self.scratch).exhausted().is_none())
    }

    async fn push(&mut self, kind: u8, data: Vec<u8>) -> io::Result<()> {
        if self.read == self.written && self.held < IN_MEMORY {
            self.hold(kind, data);
            return Ok(());
        }
        let file = match &self.file {
            Some(file) => file.clone(),
            None => {
                let mut options = OpenOptions::new();
                options.read(true).write(true);
                let file = options.custom_flags(libc::O_TMPFILE).open(&self.scratch)?;
                self.file.insert(Arc::new(file)).clone()
            }
        };
        let (bytes, at) = (frame(kind, &data), self.written);
        self.written += bytes.len() as u64;
        on_disk(move || file.write_all_at(&bytes, at)).await
    }

    async fn pop(&mut self) -> io::Result<Option<ExecOutput>> {
        if self.first.is_empty()
            && let Some(file) = self.file.clone()
        {
            let (at, length) = (self.read, (self.written - self.read).min(IN_MEMORY as u64));
            let mut bytes = on_disk(move || {
                let mut bytes = vec![0; length as usize];
                file.read_exact_at(&mut bytes, at).map(|()| bytes)
            })
            .await?;
            let before = bytes.len();
            while let Some((kind, data)) = take_frame(&mut bytes).map_err(io::Error::other)? {
                self.hold(kind, data);
            }
            self.read += (before - bytes.len()) as u64;
            if self.read == self.written {
                // Closing the file frees its disk space.
                (self.file, self.read, self.written) = (None, 0, 0);
            }
        }
        let next = self.first.pop_front();
        if let Some(ExecOutput::Stdout(data) | ExecOutput::Stderr(data)) = &next {
            self.held -= data.len();
        }
        Ok(next)
    }

    fn hold(&mut self, kind: u8, data: Vec<u8>) {
        let next = match (kind, <[u8; 4]>::try_from(data.as_slice())) {
            (b'x', Ok(code)) => ExecOutput::Exit(i32::from_be_bytes(code)),
            (b'e', _) => ExecOutput::Stderr(Bytes::from(data)),
            _ => ExecOutput::Stdout(Bytes::from(data)),
        };
        if let ExecOutput::Stdout(data) | ExecOutput::Stderr(data) = &next {
            self.held += data.len();
        }
        self.first.push_back(next);
    }
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.expect("the blocking file task should not panic")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_backlog_keeps_unread_output_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let mut backlog = Backlog::new(dir.path().to_owned());
        let piece = |number: u32| number.to_be_bytes().repeat(10_000);
        for number in 0..100 {
            backlog.push(b'o', piece(number)).await.unwrap();
        }
        backlog
            .push(b'x', 7_i32.to_be_bytes().to_vec())
            .await
            .unwrap();
        assert!(backlog.held < 2 * IN_MEMORY && backlog.len() >= 4_000_000);
        for number in 0..100 {
            let next = backlog.pop().await.unwrap();
            assert_eq!(next, Some(ExecOutput::Stdout(piece(number).into())));
        }
        assert_eq!(backlog.pop().await.unwrap(), Some(ExecOutput::Exit(7)));
        assert!(backlog.is_empty());
        assert_eq!(backlog.pop().await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_slow_client_neither_blocks_the_shim_nor_misses_output() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, mut shim) = UnixStream::pair().unwrap();
        let (mut session, attachment) = Attachment::new(true);
        let scratch = dir.path().to_owned();
        let join = tokio::spawn(attachment.join(ours, scratch));
        let mut line = [0; 9];
        shim.read_exact(&mut line).await.unwrap();
        assert_eq!(&line, b"attach 1\n");
        shim.write_all(b"ok \n").await.unwrap();
        join.await.unwrap().unwrap();
        let piece = vec![b'x'; 50_000];
        for _ in 0..200 {
            shim.write_all(&frame(b'o', &piece)).await.unwrap();
        }
        shim.write_all(&frame(b'x', &3_i32.to_be_bytes()))
            .await
            .unwrap();
        let close = ExecInput::Close;
        session.input.send(close).await.unwrap();
        let mut close = [0; 5];
        shim.read_exact(&mut close).await.unwrap();
        assert_eq!(close.to_vec(), frame(b'c', b""));
        drop(shim);
        let mut bytes = 0;
        loop {
            match session.output.recv().await.unwrap() {
                ExecOutput::Stdout(data) => bytes += data.len(),
                ExecOutput::Exit(code) => break assert_eq!(code, 3),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(bytes, 200 * piece.len());
        assert_eq!(session.output.recv().await, None);
    }
}
