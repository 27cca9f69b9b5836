//! Reads and executes the commands that clients send to the shim's socket.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use swarm_sys::process::Process;
use swarm_sys::tree::remove_tree;

use super::fence::Guard;
use crate::shim::attached::Input;
use crate::shim::children::in_child;
use crate::shim::engine;
use crate::shim::error::{RequestError, ShimError, cannot};
use crate::shim::record::{ShimConfig, names};

/// Maximum length of a command, in bytes.
const MAX_COMMAND: usize = 64;

/// A connection to the shim's socket.
pub(super) struct Client {
    pub stream: UnixStream,
    /// Received bytes that do not form a complete command yet.
    pub pending: Vec<u8>,
}

/// The state of a client connection after reading from it.
pub(super) enum ClientState {
    More,
    /// The client has disconnected or sent an invalid command.
    End,
    /// The client has requested to attach to the container's streams.
    Attach {
        stdin: bool,
    },
}

/// The container that the commands act on.
pub(super) struct Target<'a> {
    pub config: &'a ShimConfig,
    pub dir: &'a Path,
    pub init: Process,
    started: bool,
}

impl<'a> Target<'a> {
    pub fn new(config: &'a ShimConfig, dir: &'a Path, init: Process) -> Self {
        Self {
            config,
            dir,
            init,
            started: false,
        }
    }

    /// Reads from `client`, and executes and answers its complete commands.
    pub fn serve(&mut self, client: &mut Client, input: Option<&Input>) -> ClientState {
        let mut buffer = [0; MAX_COMMAND];
        match client.stream.read(&mut buffer) {
            Ok(n) if n > 0 => client.pending.extend_from_slice(&buffer[..n]),
            Err(err) if err.kind() == io::ErrorKind::WouldBlock => return ClientState::More,
            _ => return ClientState::End,
        }
        while let Some(end) = client.pending.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = client.pending.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line).into_owned();
            let attach = line.trim_end().strip_prefix("attach ");
            let response = match self.execute(line.trim_end(), input) {
                Ok(value) => format!("ok {value}\n"),
                Err(reason) => format!("error {}\n", reason.to_string().replace('\n', " ")),
            };
            if client.stream.write_all(response.as_bytes()).is_err() {
                return ClientState::End;
            }
            if let Some(stdin) = attach {
                return ClientState::Attach {
                    stdin: stdin == "1",
                };
            }
        }
        if client.pending.len() <= MAX_COMMAND {
            ClientState::More
        } else {
            ClientState::End
        }
    }

    fn execute(&mut self, line: &str, input: Option<&Input>) -> Result<String, ShimError> {
        match line.split_once(' ') {
            None if line == "start" => {
                if !self.started {
                    let guard = Guard::of(self.config)?;
                    // Create the "started" marker files first, so that the program never runs
                    // without them.
                    File::create(self.dir.join(names::EVER_STARTED))
                        .and_then(|_| remove_tree(&self.dir.join(names::EXIT)))
                        .map_err(cannot("mark the container as started"))?;
                    File::create(self.config.run_dir.join(names::STARTED))
                        .map_err(cannot("mark the container as started"))?;
                    in_child(|| engine::start(self.config))?;
                    self.started = true;
                    if let Some(Err(err)) = guard.map(|guard| guard.arm(self.init)) {
                        let _ = self.init.kill();
                        return Err(cannot("enforce --on-silence stop")(err));
                    }
                }
                Ok(self.init.pid.to_string())
            }
            // The caller turns the connection into an attach session.
            Some(("attach", _)) => Ok(String::new()),
            Some(("resize", size)) => {
                let size = size.split_once(' ');
                let size = size.and_then(|(r, c)| Some((r.parse().ok()?, c.parse().ok()?)));
                let (rows, columns) = size.ok_or(RequestError::TerminalSize)?;
                if let Some(input) = input {
                    input.resize(rows, columns);
                }
                Ok(String::new())
            }
            Some(("signal", number)) => {
                let number: i32 = number.parse().map_err(|_| RequestError::SignalNumber)?;
                // The process is an unreaped child, so its PID cannot have been reused.
                // SAFETY: sends a signal; invalid numbers are refused by the kernel.
                match unsafe { libc::kill(self.init.pid, number) } {
                    0 => Ok(String::new()),
                    _ => Err(RequestError::Signal(io::Error::last_os_error()).into()),
                }
            }
            _ => Err(RequestError::UnknownCommand.into()),
        }
    }
}
