//! The shim's side of `attach`: the attached clients, and the standard input of the container's
//! init process.
//!
//! Both sides use the frame format of `exec.rs`. Frames to the shim: `i` input, `c` end of input,
//! `r` new terminal size (rows and columns, 2 bytes each). Frames from the shim: `o` standard
//! output, `e` standard error, `x` exit code (4 bytes).
//!
//! The agent always reads promptly, because it buffers output for slow clients. If a connection
//! reads nothing for [`STALL_TIMEOUT`], the shim assumes that the agent is suspended and drops the
//! connection.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::exec::{frame, take_frame};
use super::stdio;

/// Maximum bytes of output queued for one client. Beyond this, the container blocks.
const WAITING_MAX: usize = 1 << 20;
/// How long a client that reads nothing may block the container before it is dropped.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// One attached client.
pub(crate) struct AttachedClient {
    stream: UnixStream,
    /// Whether this client's input is forwarded to the container.
    stdin: bool,
    received: Vec<u8>,
    waiting: Vec<u8>,
    /// The last time that the client accepted output.
    last_progress: Instant,
    gone: bool,
}

impl AttachedClient {
    fn flush(&mut self) {
        while !self.waiting.is_empty() && !self.gone {
            match self.stream.write(&self.waiting) {
                Ok(n) if n > 0 => {
                    self.waiting.drain(..n);
                    self.last_progress = Instant::now();
                }
                Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => return,
                _ => self.gone = true,
            }
        }
    }
}

/// All attached clients of a container.
#[derive(Default)]
pub(crate) struct AttachedClients(Vec<AttachedClient>);

impl AttachedClients {
    /// Adds a client. `received` holds bytes already read from its socket.
    pub fn add(&mut self, stream: UnixStream, stdin: bool, received: Vec<u8>) {
        self.0.push(AttachedClient {
            stream,
            stdin,
            received,
            waiting: Vec::new(),
            last_progress: Instant::now(),
            gone: false,
        });
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns a poll entry for each client. Set `input_waits` while earlier input is still queued
    /// for the container; the clients are then not polled for more.
    pub fn polled(&self, input_waits: bool) -> impl Iterator<Item = PollFd<'_>> {
        self.0.iter().map(move |client| {
            let mut events = PollFlags::empty();
            events.set(PollFlags::POLLIN, !input_waits);
            events.set(PollFlags::POLLOUT, !client.waiting.is_empty());
            PollFd::new(client.stream.as_fd(), events)
        })
    }

    /// Sends a chunk of output to all clients.
    pub fn send(&mut self, kind: u8, data: &[u8]) {
        if self.0.is_empty() {
            return;
        }
        let frame = frame(kind, data);
        for client in &mut self.0 {
            if client.waiting.is_empty() {
                client.last_progress = Instant::now();
            }
            client.waiting.extend_from_slice(&frame);
            client.flush();
        }
    }

    /// Returns how much longer the container's output may be blocked by a client whose queue is
    /// full, or `None` if there is no such client. Marks clients that have timed out as
    /// disconnected.
    pub fn backpressure(&mut self) -> Option<Duration> {
        let mut longest = None;
        for client in &mut self.0 {
            if client.waiting.len() < WAITING_MAX || client.gone {
                continue;
            }
            let left = STALL_TIMEOUT.saturating_sub(client.last_progress.elapsed());
            if left.is_zero() {
                client.gone = true;
            } else {
                longest = longest.max(Some(left));
            }
        }
        longest
    }

    /// Handles a poll event for the client at `index`.
    pub fn serve(&mut self, index: usize, input: &mut Option<Input>) {
        let client = &mut self.0[index];
        client.flush();
        let mut buffer = [0; 16 << 10];
        loop {
            match client.stream.read(&mut buffer) {
                Ok(0) => {
                    client.gone = true;
                    break;
                }
                Ok(n) => client.received.extend_from_slice(&buffer[..n]),
                Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => {
                    client.gone = true;
                    break;
                }
            }
            client.handle_frames(input);
            if !client.gone && input.as_ref().is_some_and(Input::waits) {
                break;
            }
        }
        client.handle_frames(input);
    }

    /// Removes disconnected clients. If one of them was attached to standard input and the
    /// container has `stdin_once` set, closes the container's input.
    pub fn remove_disconnected(&mut self, input: &mut Option<Input>) {
        self.0.retain(|client| {
            if client.gone
                && client.stdin
                && let Some(input) = input
            {
                input.end();
            }
            !client.gone
        });
    }

    /// Sends the exit code, and waits until every client has received it, disconnected or timed
    /// out.
    pub fn finish(&mut self, code: i32) {
        self.send(b'x', &code.to_be_bytes());
        loop {
            self.0.retain(|client| {
                !client.gone
                    && !client.waiting.is_empty()
                    && client.last_progress.elapsed() < STALL_TIMEOUT
            });
            if self.0.is_empty() {
                return;
            }
            let flags = PollFlags::POLLOUT;
            let fds = self.0.iter();
            let mut fds: Vec<_> = fds
                .map(|client| PollFd::new(client.stream.as_fd(), flags))
                .collect();
            let _ = poll(&mut fds, PollTimeout::from(100_u8));
            self.0.iter_mut().for_each(AttachedClient::flush);
        }
    }
}

impl AttachedClient {
    fn handle_frames(&mut self, input: &mut Option<Input>) {
        loop {
            let (kind, data) = match take_frame(&mut self.received) {
                Ok(Some(frame)) => frame,
                Ok(None) => return,
                Err(_) => {
                    self.gone = true;
                    return;
                }
            };
            let Some(input) = input.as_mut() else {
                continue;
            };
            match (kind, data.as_slice()) {
                (b'i', data) if self.stdin => input.push(data),
                (b'c', _) if self.stdin => input.end(),
                (b'r', &[a, b, c, d]) => {
                    input.resize(u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]));
                }
                _ => {}
            }
        }
    }
}

/// The standard input of a container's init process.
pub(crate) struct Input {
    file: File,
    /// Bytes not yet written to the process.
    waiting: Vec<u8>,
    /// Whether the input is a terminal, which is never closed.
    terminal: bool,
    /// Whether the first client to send EOF or disconnect closes the input.
    once: bool,
    /// Whether client input is discarded. Clients can then still resize the terminal.
    closed: bool,
    ends: bool,
}

impl Input {
    /// Wraps `file`, the non-blocking write end of the input.
    pub fn new(file: File, terminal: bool, open: bool, once: bool) -> Self {
        Self {
            file,
            waiting: Vec::new(),
            terminal,
            once,
            closed: !open,
            ends: false,
        }
    }

    pub fn waits(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub fn polled(&self) -> PollFd<'_> {
        PollFd::new(self.file.as_fd(), PollFlags::POLLOUT)
    }

    fn push(&mut self, data: &[u8]) {
        if !self.closed && !self.ends {
            self.waiting.extend_from_slice(data);
        }
    }

    fn end(&mut self) {
        self.ends |= self.once && !self.terminal;
    }

    pub fn resize(&self, rows: u16, columns: u16) {
        stdio::resize(&self.file, rows, columns);
    }

    /// Writes as much pending input as the process accepts. Returns `false` once the input should
    /// be closed.
    pub fn flush(&mut self) -> bool {
        while !self.waiting.is_empty() {
            match self.file.write(&self.waiting) {
                Ok(n) if n > 0 => drop(self.waiting.drain(..n)),
                Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => return true,
                // The process has closed its input.
                _ => {
                    self.waiting.clear();
                    return self.terminal;
                }
            }
        }
        !self.ends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (UnixStream, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        (ours, theirs)
    }

    fn input(once: bool) -> (Option<Input>, File) {
        let (read, write) = stdio::pipe().unwrap();
        stdio::set_nonblocking(&write).unwrap();
        let input = Input::new(write.into(), false, true, once);
        (Some(input), read.into())
    }

    #[test]
    fn all_clients_get_output_and_those_with_stdin_can_write() {
        let (mut attached, (mut input, mut stdin)) = (AttachedClients::default(), input(true));
        let ends: Vec<UnixStream> = [true, true, false]
            .into_iter()
            .map(|stdin| {
                let (ours, theirs) = pair();
                attached.add(ours, stdin, Vec::new());
                theirs
            })
            .collect();
        attached.send(b'o', b"hello");
        for mut end in &ends {
            let mut output = [0; 10];
            end.read_exact(&mut output).unwrap();
            assert_eq!(output.to_vec(), frame(b'o', b"hello"));
        }
        for (index, mut end) in ends.iter().enumerate() {
            end.write_all(&frame(b'i', &[b'0' + index as u8])).unwrap();
            attached.serve(index, &mut input);
            assert!(input.as_mut().unwrap().flush());
        }
        drop(ends);
        for index in 0..3 {
            attached.serve(index, &mut input);
        }
        attached.remove_disconnected(&mut input);
        assert_eq!(attached.count(), 0);
        assert!(!input.as_mut().unwrap().flush());
        drop(input);
        let mut text = String::new();
        stdin.read_to_string(&mut text).unwrap();
        assert_eq!(text, "01");
    }

    #[test]
    fn input_stays_open_without_stdin_once() {
        let (mut attached, (mut input, _stdin)) = (AttachedClients::default(), input(false));
        let (ours, mut theirs) = pair();
        attached.add(ours, true, Vec::new());
        theirs.write_all(&frame(b'c', b"")).unwrap();
        drop(theirs);
        attached.serve(0, &mut input);
        attached.remove_disconnected(&mut input);
        assert!(input.as_mut().unwrap().flush());
    }

    #[test]
    fn a_stalled_client_is_dropped() {
        let mut attached = AttachedClients::default();
        let (ours, _theirs) = pair();
        attached.add(ours, false, Vec::new());
        let piece = vec![b'x'; 64 << 10];
        while attached.backpressure().is_none() {
            attached.send(b'o', &piece);
        }
        attached.0[0].last_progress -= STALL_TIMEOUT;
        assert_eq!(attached.backpressure(), None);
        attached.remove_disconnected(&mut None);
        assert_eq!(attached.count(), 0);
    }
}
