//! The shim's event loop: copies the container's output, serves clients, and records the exit
//! status.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::time::SystemTime;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::WaitPidFlag;

use super::commands::{Client, ClientState, Target};
use super::streams::{Output, Streams};
use crate::logs::file::LogWriter;
use crate::shim::attached::{AttachedClients, Input};
use crate::shim::children;
use crate::shim::record::write_exit;
use crate::{Exit, cgroup};

/// Maximum number of connections, attached clients included. Further connections are closed.
const MAX_CLIENTS: usize = 64;

/// The supervisor of a created container.
pub(super) struct Shim<'a> {
    container: Target<'a>,
    exit: Option<i32>,
    signals: SignalFd,
    listener: UnixListener,
    clients: Vec<Client>,
    outputs: Vec<Output>,
    attached: AttachedClients,
    /// `None` if the container has neither input nor a terminal, or its input is closed.
    input: Option<Input>,
    log: LogWriter,
}

/// The source of a poll event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ready {
    Signals,
    Listener,
    Input,
    Output(usize),
    Client(usize),
    Attached(usize),
}

impl<'a> Shim<'a> {
    pub fn new(
        container: Target<'a>,
        signals: SignalFd,
        listener: UnixListener,
        streams: Streams,
        log: LogWriter,
    ) -> Self {
        Self {
            container,
            exit: None,
            signals,
            listener,
            clients: Vec::new(),
            outputs: streams.outputs,
            attached: AttachedClients::default(),
            input: streams.input,
            log,
        }
    }

    pub fn init_pid(&self) -> i32 {
        self.container.init.pid
    }

    /// Runs the event loop until the container has exited and its exit status is recorded.
    pub fn serve(mut self) {
        // The buffer size matches the default capacity of a pipe.
        let mut buffer = vec![0; 64 << 10];
        while self.exit.is_none() {
            // Iterate in reverse, so that removing an entry does not shift the remaining indices.
            for ready in self.wait().into_iter().rev() {
                match ready {
                    Ready::Signals => self.reap(),
                    Ready::Listener => self.accept(),
                    // Pending input is flushed by the next `wait`.
                    Ready::Input => {}
                    Ready::Output(index) => {
                        if !self.pump(index, &mut buffer, 1) {
                            self.outputs.remove(index);
                        }
                    }
                    Ready::Client(index) => self.serve_client(index),
                    Ready::Attached(index) => self.attached.serve(index, &mut self.input),
                }
            }
        }
        if self.container.config.shared_pids {
            // Without a private PID namespace, the other processes outlive the init process.
            let _ = cgroup::kill(&self.container.config.cgroup);
        }
        // All of the container's processes are dead, so drain the output that remains in the pipes.
        while !self.outputs.is_empty() {
            self.pump(0, &mut buffer, usize::MAX);
            let mut output = self.outputs.remove(0);
            let mut records = Vec::new();
            output
                .splitter
                .finish(output.stderr, now_nanos(), &mut records);
            self.log.write(&records);
        }
        let exit = Exit {
            code: self.exit.unwrap_or(255),
            oom_killed: cgroup::oom_killed(&self.container.config.cgroup),
        };
        let _ = write_exit(self.container.dir, exit);
        self.attached.finish(exit.code);
    }

    /// Waits for events. Returns the ready sources in the order of the [`Ready`] variants.
    fn wait(&mut self) -> Vec<Ready> {
        let blocked_for = self.attached.backpressure();
        self.attached.remove_disconnected(&mut self.input);
        self.input.take_if(|input| !input.flush());
        let input = self.input.as_ref().filter(|input| input.waits());
        let poll_in = |fd| PollFd::new(fd, PollFlags::POLLIN);
        let mut polled = vec![
            (Ready::Signals, poll_in(self.signals.as_fd())),
            (Ready::Listener, poll_in(self.listener.as_fd())),
        ];
        polled.extend(input.map(|input| (Ready::Input, input.polled())));
        if blocked_for.is_none() {
            let outputs = self.outputs.iter().enumerate();
            polled.extend(outputs.map(|(at, one)| (Ready::Output(at), poll_in(one.file.as_fd()))));
        }
        let clients = self.clients.iter().enumerate();
        polled.extend(clients.map(|(at, one)| (Ready::Client(at), poll_in(one.stream.as_fd()))));
        let attached = self.attached.polled(input.is_some()).enumerate();
        polled.extend(attached.map(|(at, fd)| (Ready::Attached(at), fd)));
        let (names, mut fds): (Vec<Ready>, Vec<PollFd<'_>>) = polled.into_iter().unzip();
        let timeout = blocked_for.and_then(|time| PollTimeout::try_from(time).ok());
        if poll(&mut fds, timeout.unwrap_or(PollTimeout::NONE)).is_err() {
            return Vec::new();
        }
        let has = |fd: &PollFd<'_>| fd.revents().is_none_or(|events| !events.is_empty());
        let ready = names.into_iter().zip(&fds).filter(|(_, fd)| has(fd));
        ready.map(|(name, _)| name).collect()
    }

    fn accept(&mut self) {
        if let Ok((stream, _)) = self.listener.accept()
            && self.clients.len() + self.attached.count() < MAX_CLIENTS
            && stream.set_nonblocking(true).is_ok()
        {
            self.clients.push(Client {
                stream,
                pending: Vec::new(),
            });
        }
    }

    fn serve_client(&mut self, index: usize) {
        match self
            .container
            .serve(&mut self.clients[index], self.input.as_ref())
        {
            ClientState::More => {}
            ClientState::End => drop(self.clients.remove(index)),
            ClientState::Attach { stdin } => {
                let client = self.clients.remove(index);
                self.attached.add(client.stream, stdin, client.pending);
            }
        }
    }

    fn reap(&mut self) {
        while let Ok(Some(_)) = self.signals.read_signal() {}
        while let Some((pid, code)) = children::reap(WaitPidFlag::WNOHANG) {
            if pid == self.init_pid() {
                self.exit = Some(code);
            }
        }
    }

    /// Copies the output stream at `index` to the log and the attached clients, doing at most
    /// `rounds` reads. Returns `false` at EOF.
    fn pump(&mut self, index: usize, buffer: &mut [u8], rounds: usize) -> bool {
        for _ in 0..rounds {
            let output = &mut self.outputs[index];
            let mut records = Vec::new();
            let result = output.file.read(buffer);
            let open = match result {
                Ok(n) if n > 0 => {
                    output
                        .splitter
                        .push(output.stderr, now_nanos(), &buffer[..n], &mut records);
                    let kind = if output.stderr { b'e' } else { b'o' };
                    self.attached.send(kind, &buffer[..n]);
                    true
                }
                Err(err) if err.kind() == io::ErrorKind::Interrupted => true,
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => return true,
                // Reading a terminal whose other side is closed returns EIO.
                _ => {
                    output
                        .splitter
                        .finish(output.stderr, now_nanos(), &mut records);
                    false
                }
            };
            self.log.write(&records);
            if !open {
                return false;
            }
        }
        true
    }
}

fn now_nanos() -> i128 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    i128::try_from(since.as_nanos()).unwrap_or(i128::MAX)
}
