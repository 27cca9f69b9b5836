//! The exec shim: the process that supervises one `exec` process in a container.
//!
//! Its standard input is a socket to the agent. Both sides send frames: a type letter, a 4-byte
//! big-endian length, and the payload. The agent sends one `s` frame with the request (JSON). The
//! shim sends `p` with the process ID (JSON) and the descriptors of its streams, then `x` with its
//! exit code (4 bytes); or it sends `f` with the reason why the process could not start. Stream
//! data flows directly between the agent and the process.
//!
//! If the agent disconnects, the shim kills the process and its descendants, unless the process is
//! detached. If the shim dies, the agent kills them.

use std::fs;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::sys::wait::WaitPidFlag;
use serde::{Deserialize, Serialize};
use swarm_sys::process::{Process, kill_family};
use swarm_sys::tree::remove_tree;

use super::engine::{self, Stdio3};
use super::error::{RequestError, ShimError, cannot, syscall_cannot};
use super::record::{self, names};
use super::{children, rootfs, secret_env, stdio};
use crate::cgroup;
use crate::spec::bundle::merge_env;
use crate::spec::parts::{self, SpecExt};

/// The first argument of an exec shim. The container's directory follows.
pub(crate) const COMMAND: &str = "exec-shim-sealed";
/// Maximum payload of a frame, in bytes.
pub(crate) const MAX_FRAME: usize = 1 << 20;
/// Pipe capacity in bytes. Larger than the default 64 KiB, so that both ends run concurrently with
/// fewer wake-ups.
const PIPE_SIZE: i32 = 256 << 10;

/// The agent's request to the exec shim, which describes the process to run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecRequest {
    pub command: Vec<String>,
    pub env: Vec<String>,
    pub user: String,
    pub dir: String,
    pub tty: Option<(u16, u16)>,
    #[serde(default)]
    pub privileged: bool,
    /// Whether the process has no streams and keeps running without the agent.
    #[serde(default)]
    pub detached: bool,
}

/// Encodes one frame.
pub(crate) fn frame(kind: u8, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(5 + data.len());
    bytes.push(kind);
    bytes.extend_from_slice(&u32::try_from(data.len()).unwrap_or(u32::MAX).to_be_bytes());
    bytes.extend_from_slice(data);
    bytes
}

/// Removes and returns the first complete frame in `bytes`. Fails if the frame exceeds
/// [`MAX_FRAME`].
pub(crate) fn take_frame(bytes: &mut Vec<u8>) -> Result<Option<(u8, Vec<u8>)>, RequestError> {
    let Some(header) = bytes.get(..5) else {
        return Ok(None);
    };
    let kind = header[0];
    let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
    if length > MAX_FRAME {
        return Err(RequestError::FrameTooLong);
    }
    if bytes.len() < 5 + length {
        return Ok(None);
    }
    let data = bytes[5..5 + length].to_vec();
    bytes.drain(..5 + length);
    Ok(Some((kind, data)))
}

/// Returns the socket to the agent, which is this process's standard input.
fn agent() -> io::Result<UnixStream> {
    let agent = io::stdin().as_fd().try_clone_to_owned()?;
    Ok(UnixStream::from(agent))
}

fn failure_frame(reason: &str) -> Vec<u8> {
    frame(b'f', &reason.as_bytes()[..reason.floor_char_boundary(4096)])
}

pub(crate) fn run(dir: &Path) -> ExitCode {
    let Ok(mut agent) = agent() else {
        return ExitCode::FAILURE;
    };
    if stdio::null_stdio().is_err() {
        return ExitCode::FAILURE;
    }
    match ExecProcess::start(dir, &mut agent) {
        Ok((entered, streams)) => {
            // Ignore a send error: if the agent has exited, `serve` detects the closed socket.
            let _ = entered.hand_over(&agent, streams);
            if let Some(code) = entered.serve(&agent) {
                let _ = agent.write_all(&frame(b'x', &code.to_be_bytes()));
            }
            ExitCode::SUCCESS
        }
        Err(reason) => {
            let _ = agent.write_all(&failure_frame(&reason.to_string()));
            ExitCode::FAILURE
        }
    }
}

/// Kills an `exec` process and all its descendants in the container.
pub(crate) fn kill(group: &str, process: Process) -> io::Result<()> {
    kill_family(process, || cgroup::processes(group))
}

/// An `exec` process, which is a child of this shim.
struct ExecProcess {
    pid: i32,
    detached: bool,
    group: String,
    signals: SignalFd,
}

/// Reads the request, which is the agent's first frame.
fn request(agent: &mut UnixStream) -> Result<ExecRequest, ShimError> {
    let mut received = Vec::new();
    loop {
        if let Some((kind, data)) = take_frame(&mut received)? {
            if kind != b's' {
                return Err(RequestError::NoExec.into());
            }
            return serde_json::from_slice(&data)
                .map_err(|err| RequestError::InvalidExec(err).into());
        }
        let mut buffer = [0; 4096];
        match agent.read(&mut buffer) {
            Ok(0) => return Err(RequestError::NoExec.into()),
            Ok(n) => received.extend_from_slice(&buffer[..n]),
            Err(err) => return Err(cannot("read the exec request")(err)),
        }
    }
}

/// Applies the settings in `request` to `process`, a copy of the container's OCI process spec.
fn apply_request(
    process: &mut oci_spec::runtime::Process,
    request: &ExecRequest,
) -> Result<(), ShimError> {
    let env = process.env_mut().get_or_insert_default();
    if request.tty.is_some() && !env.iter().any(|entry| entry.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
    for entry in &request.env {
        merge_env(env, entry)?;
    }
    process.set_args(Some(request.command.clone()));
    if request.privileged {
        process
            .set_capabilities(Some(engine::all_capabilities()?))
            .set_apparmor_profile(None);
    }
    let terminal = request.tty.filter(|_| !request.detached);
    process.set_terminal(Some(terminal.is_some()));
    if let Some((rows, columns)) = terminal {
        parts::set_console_size(process, rows.into(), columns.into());
    }
    if !request.dir.is_empty() {
        process.set_cwd(request.dir.clone().into());
    }
    Ok(())
}

/// Returns the streams of a detached process.
fn null_streams() -> Result<Stdio3, ShimError> {
    let null = || {
        let null = fs::File::options().read(true).write(true).open("/dev/null");
        null.map(OwnedFd::from).map_err(cannot("open /dev/null"))
    };
    Ok(Stdio3::Pipes {
        stdin: null()?,
        stdout: null()?,
        stderr: null()?,
    })
}

/// Creates the three pipes. Returns the process's ends, and the shim's.
fn pipes() -> Result<(Stdio3, Vec<OwnedFd>), ShimError> {
    let pipe = || -> Result<(OwnedFd, OwnedFd), ShimError> {
        let (read, write) = stdio::pipe().map_err(cannot("create pipe"))?;
        // The kernel may refuse to enlarge the pipe if the user has many pipes. The pipe still
        // works, but more slowly.
        let _ = fcntl(&write, FcntlArg::F_SETPIPE_SZ(PIPE_SIZE));
        Ok((read, write))
    };
    let (stdin_end, stdin) = pipe()?;
    let (stdout, stdout_end) = pipe()?;
    let (stderr, stderr_end) = pipe()?;
    for end in [&stdin, &stdout, &stderr] {
        stdio::set_nonblocking(end).map_err(cannot("set up pipe"))?;
    }
    let theirs = Stdio3::Pipes {
        stdin: stdin_end,
        stdout: stdout_end,
        stderr: stderr_end,
    };
    Ok((theirs, vec![stdin, stdout, stderr]))
}

/// Calls `enter` with a console socket at `path`. Returns the process's ID and its terminal.
fn with_terminal(
    path: &Path,
    enter: impl FnOnce(Stdio3) -> Result<i32, ShimError>,
) -> Result<(i32, Vec<OwnedFd>), ShimError> {
    let console = stdio::listen(path).map_err(cannot("create console socket"))?;
    let pid = enter(Stdio3::Console(path.to_owned()));
    let _ = remove_tree(path);
    let pid = pid?;
    let terminal =
        stdio::receive_terminal(&console).map_err(cannot("receive the exec process's terminal"))?;
    stdio::set_nonblocking(&terminal).map_err(cannot("set up terminal"))?;
    Ok((pid, vec![terminal.into()]))
}

impl ExecProcess {
    /// Starts the process. Returns it with the shim's ends of its streams: stdin, stdout and
    /// stderr, or its terminal.
    fn start(dir: &Path, agent: &mut UnixStream) -> Result<(Self, Vec<OwnedFd>), ShimError> {
        nix::unistd::setsid().map_err(syscall_cannot("start a new session (setsid)"))?;
        let signals = children::become_reaper()?;
        let request = request(agent)?;
        let config = record::load(dir)?;
        let init =
            record::live_process(&config.run_dir.join(names::INIT)).ok_or(ShimError::NotRunning)?;
        let private = secret_env::private_bundle(&config, dir);
        if private.is_some() {
            secret_env::join_shim(&config)?;
        }
        if config.engine.is_some() {
            rootfs::unshare_mounts(Vec::new())?;
            engine::hide_hybrid_cgroups()?;
        }
        let mut spec = parts::read(private.as_deref().unwrap_or(dir))?;

        let mut user = config.user.clone();
        if !request.user.is_empty() {
            user.user.clone_from(&request.user);
        }
        let root = PathBuf::from(format!("/proc/{}/root", init.pid));
        let identity = rootfs::resolve_user(&root, &user)?;
        let mut process = spec.edit_process().clone();
        if let Some(aside) = &config.aside {
            process.set_cwd(aside.dir.clone());
        }
        apply_request(&mut process, &request)?;

        let own = std::process::id();
        let scratch_dir = private.as_ref().unwrap_or(&config.run_dir);
        let scratch = scratch_dir.join(format!("exec-{own}.json"));
        let (privileged, detached) = (request.privileged, request.detached);
        let enter = |stdio| {
            engine::enter(
                &config, dir, process, &identity, &scratch, stdio, privileged,
            )
        };
        let (pid, streams) = if detached {
            (enter(null_streams()?)?, Vec::new())
        } else if request.tty.is_some() {
            with_terminal(&config.run_dir.join(format!("exec-{own}.sock")), enter)?
        } else {
            let (theirs, ours) = pipes()?;
            (enter(theirs)?, ours)
        };
        let entered = Self {
            pid,
            detached,
            group: config.cgroup.clone(),
            signals,
        };
        Ok((entered, streams))
    }

    /// Sends the process's streams to the agent and closes the shim's copies.
    fn hand_over(&self, agent: &UnixStream, streams: Vec<OwnedFd>) -> io::Result<()> {
        // `Process::find` returns `None` if the process has already exited.
        let process = serde_json::to_vec(&Process::find(self.pid))?;
        let raw: Vec<i32> = streams.iter().map(AsRawFd::as_raw_fd).collect();
        let frame = frame(b'p', &process);
        let bytes = [IoSlice::new(&frame)];
        let rights = [ControlMessage::ScmRights(&raw)];
        let rights = if raw.is_empty() { &[][..] } else { &rights };
        let flags = MsgFlags::MSG_NOSIGNAL;
        sendmsg::<()>(agent.as_raw_fd(), &bytes, rights, flags, None)?;
        Ok(())
    }

    /// Waits for the process and returns its exit code, or `None` if the agent disconnects first.
    fn serve(&self, agent: &UnixStream) -> Option<i32> {
        let mut alone = false;
        loop {
            let mut fds = vec![PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
            if !alone {
                fds.push(PollFd::new(agent.as_fd(), PollFlags::POLLIN));
            }
            if poll(&mut fds, PollTimeout::NONE).is_err() {
                continue;
            }
            let ready = |fd: &PollFd<'_>| fd.revents().is_none_or(|events| !events.is_empty());
            let (signal, gone) = (ready(&fds[0]), fds.get(1).is_some_and(ready));
            if signal && let Some(code) = self.reap() {
                return Some(code);
            }
            if gone && self.detached {
                alone = true;
            } else if gone {
                // The agent sends nothing after its request, so a readable socket means EOF.
                self.abandon();
                return None;
            }
        }
    }

    fn reap(&self) -> Option<i32> {
        while let Ok(Some(_)) = self.signals.read_signal() {}
        let mut code = None;
        while let Some((pid, ended)) = children::reap(WaitPidFlag::WNOHANG) {
            if pid == self.pid {
                code = Some(ended);
            }
        }
        code
    }

    /// Kills the process after the agent has disconnected. It is an unreaped child, so its PID
    /// cannot have been reused.
    fn abandon(&self) {
        let process = Process::find(self.pid).unwrap_or(Process {
            pid: self.pid,
            start: 0,
        });
        let _ = kill(&self.group, process);
        // Reap the killed process here, because no process in the container would reap it.
        while let Some((pid, _)) = children::reap(WaitPidFlag::empty()) {
            if pid == self.pid {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_taken_whole_and_in_order() {
        let mut bytes = [frame(b'i', b"abc"), frame(b'c', b""), frame(b'i', b"x")].concat();
        bytes.pop();
        assert_eq!(
            take_frame(&mut bytes).unwrap(),
            Some((b'i', b"abc".to_vec()))
        );
        assert_eq!(take_frame(&mut bytes).unwrap(), Some((b'c', Vec::new())));
        assert_eq!(take_frame(&mut bytes).unwrap(), None);
        bytes.push(b'x');
        assert_eq!(take_frame(&mut bytes).unwrap(), Some((b'i', b"x".to_vec())));
    }

    #[test]
    fn an_endless_frame_is_refused() {
        assert!(take_frame(&mut vec![b'i', 0xff, 0, 0, 0]).is_err());
    }
}
