//! The container shim: the process that supervises one container.
//!
//! The shim is the agent's binary re-executed as a small, single-threaded process. It mounts the
//! root file system in a private mount namespace (so nothing needs unmounting when it exits),
//! creates the container, starts it on command, and writes its output and exit status to files. It
//! outlives the agent and does not depend on it. The shim never uses the network.
//!
//! A client of its socket may send `start`, `signal N`, `resize ROWS COLUMNS`, `attach 0|1` or
//! nothing. Each command gets a one-line response, `ok [PID]` or `error REASON`. After `attach`,
//! the connection carries the container's streams (`attached.rs`). EOF means that the shim and the
//! container have exited.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::WaitPidFlag;
use nix::unistd::{ForkResult, fork};
use swarm_sys::process::Process;

use super::attached::{AttachedClients, Input};
use super::children::{self, become_reaper, in_child};
use super::engine::{self, Stdio3};
use super::record::{ShimConfig, load, names, write_exit, write_json};
use super::stdio::{listen, null_stdio, pipe, receive_terminal, set_nonblocking};
use super::{files, mount_points, rootfs};
use crate::logs::file::{LogLimits, LogWriter, Splitter};
use crate::spec::devices;
use crate::spec::user::Credentials;
use crate::tree::remove_tree;
use crate::{Exit, cgroup};

/// Runs the shim for the container in `dir`.
pub(super) fn run(dir: &Path) -> ExitCode {
    // Daemonise: the agent waits only for the parent process.
    // SAFETY: the process has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Parent { .. }) => return ExitCode::SUCCESS,
        Ok(ForkResult::Child) => {}
        Err(err) => {
            eprintln!("fork: {err}");
            return ExitCode::FAILURE;
        }
    }
    let config = match load(dir) {
        Ok(config) => config,
        Err(reason) => {
            println!("error {reason}");
            return ExitCode::FAILURE;
        }
    };
    // Record the PID before any step that can hang, so that the agent can kill this process after a
    // timeout.
    if let Err(reason) = register(&config) {
        println!("error {reason}");
        return ExitCode::FAILURE;
    }
    if let Some(missing) = config.binds.iter().find(|path| !Path::new(path).exists()) {
        println!("invalid bind source path does not exist: {missing}");
        return ExitCode::FAILURE;
    }
    match Shim::prepare(&config, dir) {
        Ok(mut shim) => {
            println!("ok {}", shim.init.pid);
            let _ = io::stdout().flush();
            let _ = null_stdio();
            shim.serve();
            ExitCode::SUCCESS
        }
        Err(reason) => {
            println!("error {}", reason.replace('\n', " "));
            ExitCode::FAILURE
        }
    }
}

/// Starts a new session and writes the shim's PID file.
fn register(config: &ShimConfig) -> Result<(), String> {
    nix::unistd::setsid().map_err(|err| format!("start session: {err}"))?;
    let own = Process::find(nix::unistd::getpid().as_raw()).ok_or("no /proc")?;
    write_json(&config.run_dir.join(names::SHIM), &own).map_err(|err| format!("write PID: {err}"))
}

/// One stream of the container's output.
struct Output {
    file: File,
    stderr: bool,
    splitter: Splitter,
}

struct Client {
    stream: UnixStream,
    pending: Vec<u8>,
}

struct Shim<'a> {
    config: &'a ShimConfig,
    dir: &'a Path,
    init: Process,
    started: bool,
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

/// The state of a client connection after reading from it.
enum ClientState {
    More,
    /// The client has disconnected or sent an invalid command.
    End,
    /// The client has requested to attach to the container's streams.
    Attach {
        stdin: bool,
    },
}

/// Maximum number of connections, attached clients included. Further connections are closed.
const MAX_CLIENTS: usize = 64;
const MAX_COMMAND: usize = 64;

impl<'a> Shim<'a> {
    fn prepare(config: &'a ShimConfig, dir: &'a Path) -> Result<Self, String> {
        let step = |what: &'static str| move |err: io::Error| format!("{what}: {err}");
        let signals = become_reaper()?;
        if config.engine.is_some() {
            engine::hide_hybrid_cgroups()?;
        }
        // Mount subpaths first: the type of each mount point depends on whether its source is a
        // file or a directory.
        rootfs::mount_subpaths(&config.parts, &dir.join(names::PARTS))?;
        rootfs::mount_root(config, dir).map_err(|err| format!("mount root file system: {err}"))?;
        if config.has_files {
            files::receive(&dir.join(names::FILES))?;
        }
        if let Some(pid) = config.shm_of {
            let shm = dir.join(names::SHM);
            in_child(|| rootfs::mount_shm_of(pid, &shm))?;
        }
        let limits = LogLimits {
            max_bytes: config.log_max_bytes,
            max_files: config.log_max_files,
        };
        let log = LogWriter::open(&dir.join(names::LOG), limits).map_err(step("open log"))?;

        let console_path = config.run_dir.join("console.sock");
        let console = config
            .tty
            .then(|| listen(&console_path))
            .transpose()
            .map_err(step("create console socket"))?;
        let pid_file = config.run_dir.join(names::INIT_PID);
        let (mut outputs, mut input) = (Vec::new(), None);
        let stdio = if config.tty {
            Stdio3::Console(console_path.clone())
        } else {
            let (stdout, stdout_end) = pipe().map_err(step("create pipe"))?;
            let (stderr, stderr_end) = pipe().map_err(step("create pipe"))?;
            outputs.push(Output {
                file: stdout.into(),
                stderr: false,
                splitter: Splitter::default(),
            });
            outputs.push(Output {
                file: stderr.into(),
                stderr: true,
                splitter: Splitter::default(),
            });
            let stdin = if config.open_stdin {
                let (stdin, ours) = pipe().map_err(step("create pipe"))?;
                set_nonblocking(&ours).map_err(step("set up input"))?;
                input = Some(Input::new(ours.into(), false, true, config.stdin_once));
                stdin
            } else {
                // Open `/dev/null` for writing too, because some programs write to standard input
                // as if it were a terminal.
                let null = File::options().read(true).write(true).open("/dev/null");
                null.map_err(step("open /dev/null"))?.into()
            };
            Stdio3::Pipes {
                stdin,
                stdout: stdout_end,
                stderr: stderr_end,
            }
        };
        let made = in_child(|| {
            // Clear the signal mask, because the container's PID 1 inherits it. The agent treats a
            // process that blocks the stop signal as ready to handle it (see
            // `signal_readiness.rs`), but signals sent before the container's program runs are
            // lost.
            let none = SigSet::empty();
            none.thread_set_mask()
                .map_err(|err| format!("set up signals: {err}"))?;
            let identity = complete_spec(config, dir)?;
            engine::create(config, dir, identity, &pid_file, stdio)?;
            restrict_devices(config, dir)?;
            match config.swap {
                Some(bytes) => cgroup::limit_swap(&config.cgroup, bytes),
                None => Ok(()),
            }
        });
        if let Err(reason) = made {
            let _ = cgroup::kill(&config.cgroup);
            while children::reap(WaitPidFlag::empty()).is_some() {}
            let _ = cgroup::remove(&config.cgroup);
            let _ = remove_tree(&config.engine_root.join(&config.id));
            return Err(reason);
        }
        let init = Process::find(engine::read_pid(&pid_file)?)
            .ok_or("the container exited before it was started")?;
        if let Some(console) = console {
            let file = receive_terminal(&console).map_err(step("get terminal"))?;
            let terminal = file.try_clone().map_err(step("get terminal"))?;
            input = Some(Input::new(terminal, true, config.open_stdin, false));
            outputs.push(Output {
                file,
                stderr: false,
                splitter: Splitter::default(),
            });
            let _ = fs::remove_file(&console_path);
        }
        for output in &outputs {
            set_nonblocking(&output.file).map_err(step("set up output"))?;
        }
        write_json(&config.run_dir.join(names::INIT), &init).map_err(step("write PID"))?;
        let listener =
            listen(&config.run_dir.join(names::SOCKET)).map_err(step("create socket"))?;
        listener
            .set_nonblocking(true)
            .map_err(step("create socket"))?;
        File::create(dir.join(names::READY)).map_err(step("mark ready"))?;
        Ok(Self {
            config,
            dir,
            init,
            started: false,
            exit: None,
            signals,
            listener,
            clients: Vec::new(),
            outputs,
            attached: AttachedClients::default(),
            input,
            log,
        })
    }

    /// Runs the event loop until the container has exited and its exit status is recorded.
    fn serve(&mut self) {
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
        if self.config.shared_pids {
            // Without a private PID namespace, the other processes outlive the init process.
            let _ = cgroup::kill(&self.config.cgroup);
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
            oom_killed: cgroup::oom_killed(&self.config.cgroup),
        };
        let _ = write_exit(self.dir, exit);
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
        match self.command(index) {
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
            if pid == self.init.pid {
                self.exit = Some(code);
            }
        }
    }

    /// Copies at most `rounds` buffers of output to the log and the attached clients. Returns
    /// `false` at EOF.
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

    fn command(&mut self, index: usize) -> ClientState {
        let mut buffer = [0; MAX_COMMAND];
        match self.clients[index].stream.read(&mut buffer) {
            Ok(n) if n > 0 => self.clients[index].pending.extend_from_slice(&buffer[..n]),
            Err(err) if err.kind() == io::ErrorKind::WouldBlock => return ClientState::More,
            _ => return ClientState::End,
        }
        while let Some(end) = self.clients[index]
            .pending
            .iter()
            .position(|byte| *byte == b'\n')
        {
            let line: Vec<u8> = self.clients[index].pending.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line).into_owned();
            let attach = line.trim_end().strip_prefix("attach ");
            let response = match self.execute(line.trim_end()) {
                Ok(value) => format!("ok {value}\n"),
                Err(reason) => format!("error {}\n", reason.replace('\n', " ")),
            };
            if self.clients[index]
                .stream
                .write_all(response.as_bytes())
                .is_err()
            {
                return ClientState::End;
            }
            if let Some(stdin) = attach {
                return ClientState::Attach {
                    stdin: stdin == "1",
                };
            }
        }
        match self.clients[index].pending.len() <= MAX_COMMAND {
            true => ClientState::More,
            false => ClientState::End,
        }
    }

    fn execute(&mut self, line: &str) -> Result<String, String> {
        match line.split_once(' ') {
            None if line == "start" => {
                if !self.started {
                    // Create the marker files before starting, so that the program cannot run
                    // without being recorded as started.
                    File::create(self.dir.join(names::EVER_STARTED))
                        .and_then(|_| remove_tree(&self.dir.join(names::EXIT)))
                        .map_err(|err| format!("mark started: {err}"))?;
                    File::create(self.config.run_dir.join(names::STARTED))
                        .map_err(|err| format!("mark started: {err}"))?;
                    in_child(|| engine::start(self.config))?;
                    self.started = true;
                }
                Ok(self.init.pid.to_string())
            }
            // The caller turns the connection into an attach session.
            Some(("attach", _)) => Ok(String::new()),
            Some(("resize", size)) => {
                let size = size.split_once(' ');
                let size = size.and_then(|(r, c)| Some((r.parse().ok()?, c.parse().ok()?)));
                let (rows, columns) = size.ok_or_else(|| "bad size".to_owned())?;
                if let Some(input) = &self.input {
                    input.resize(rows, columns);
                }
                Ok(String::new())
            }
            Some(("signal", number)) => {
                let number: i32 = number.parse().map_err(|_| "bad signal".to_owned())?;
                // The process is an unreaped child, so its PID cannot have been reused.
                // SAFETY: sends a signal; invalid numbers are refused by the kernel.
                match unsafe { libc::kill(self.init.pid, number) } {
                    0 => Ok(String::new()),
                    _ => Err(io::Error::last_os_error().to_string()),
                }
            }
            _ => Err("unknown command".to_owned()),
        }
    }
}

fn now_nanos() -> i128 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    i128::try_from(since.as_nanos()).unwrap_or(i128::MAX)
}

/// Completes the OCI spec with the values that need the mounted root file system. Returns the
/// credentials of the init process.
fn complete_spec(config: &ShimConfig, dir: &Path) -> Result<Credentials, String> {
    let path = dir.join("config.json");
    let text = fs::read(&path).map_err(|err| format!("read config.json: {err}"))?;
    let mut spec: serde_json::Value =
        serde_json::from_slice(&text).map_err(|err| format!("read config.json: {err}"))?;
    let root = dir.join(names::ROOTFS);
    let identity = rootfs::resolve_user(&root, &config.user)?;
    let process = &mut spec["process"];
    // With libcontainer, the process stays root and switches user later, in `entry.rs`.
    if config.engine.is_some() {
        process["user"] = identity.to_json();
    }
    mount_points::prepare(&root, dir, &mut spec)?;
    if config.engine.is_none() {
        super::bound_dev::stage(&mut spec);
    }
    rootfs::complete(&root)?;
    // Check that each namespace exists, because libcontainer's error would not name the missing
    // one.
    for namespace in spec["linux"]["namespaces"].as_array().into_iter().flatten() {
        if let Some(path) = namespace["path"].as_str() {
            fs::metadata(path).map_err(|err| format!("namespace {path}: {err}"))?;
        }
    }
    fs::write(&path, spec.to_string()).map_err(|err| format!("write {}: {err}", path.display()))?;
    Ok(identity)
}

/// Restricts device access on hosts with only cgroup v2, because libcontainer does not enforce the
/// device rules there.
fn restrict_devices(config: &ShimConfig, dir: &Path) -> Result<(), String> {
    match cgroup::unified(&config.cgroup) {
        Some(group) if config.engine.is_none() => {
            let path = dir.join("config.json");
            let text = fs::read(&path).map_err(|err| format!("read {}: {err}", path.display()))?;
            let spec: serde_json::Value = serde_json::from_slice(&text)
                .map_err(|err| format!("read {}: {err}", path.display()))?;
            devices::restrict(&group, &spec["linux"]["resources"]["devices"])
        }
        _ => Ok(()),
    }
}
