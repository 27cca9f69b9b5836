//! The process that stands between the agent and one container.
//!
//! The agent's program started again, single-threaded and small. It mounts the
//! root file system in a mount namespace of its own (nothing to unmount when it
//! is gone), makes the container, starts it when told to, writes its output to
//! log files and its end to a file. It outlives the agent and needs nothing from
//! it. Never speaks to a network.
//!
//! On its socket a client may send `start`, `signal N`, `resize ROWS COLUMNS`, `attach 0|1` or nothing; each command is
//! answered by one line, `ok [PID]` or `error REASON`. After `attach` the connection carries the container's streams
//! (`attached.rs`). The end of the stream means that the shim has ended, and so has the container.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::WaitPidFlag;
use nix::unistd::{ForkResult, fork};

use super::attached::{Input, Members};
use super::children::{self, become_reaper, in_child};
use super::engine::{self, Stdio3};
use super::record::{ShimConfig, load, names, write_exit, write_json};
use super::stdio::{listen, null_stdio, pipe, receive_terminal, set_nonblocking};
use super::{exec, files, rootfs, targets};
use crate::process::Process;
use crate::runtime::logs::file::{LogLimits, LogWriter, Splitter};
use crate::runtime::spec::devices;
use crate::runtime::spec::user::Credentials;
use crate::runtime::tree::remove_tree;
use crate::runtime::{Exit, cgroup};

/// Runs this process as a container's shim if it was started as one.
///
/// The first statement of `main` of every program that holds an `OciRuntime`,
/// before any thread is started: `if let Some(code) = reexec() { return code; }`.
/// Answers to the words `shim`, `shim-sealed`, `exec-shim` and `exec-shim-sealed` as
/// first argument; returns `None` for all others.
#[must_use]
pub fn reexec() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let word = args.next()?;
    let word = word.to_str()?;
    if !matches!(
        word,
        "shim" | "shim-sealed" | "exec-shim" | "exec-shim-sealed"
    ) {
        return None;
    }
    let (Some(dir), Some(run_dir), None) = (args.next(), args.next(), args.next()) else {
        eprintln!("{word} is started by the agent, not by hand");
        return Some(ExitCode::from(2));
    };
    let (dir, run_dir) = (PathBuf::from(dir), PathBuf::from(run_dir));
    Some(match word {
        "shim-sealed" => run(&dir),
        "exec-shim-sealed" => exec::run(&dir),
        _ => {
            let shared = match word {
                "shim" => rootfs::copy_shared(&dir),
                _ => Ok(Vec::new()),
            };
            let shared = match shared {
                Ok(shared) => shared,
                Err(reason) => {
                    println!("invalid {reason}");
                    return Some(ExitCode::FAILURE);
                }
            };
            // Returns only if it fails.
            let reason = seal(&format!("{word}-sealed"), &dir, &run_dir, &shared);
            let reason = format!("cannot start {word}: {reason}");
            match word {
                "exec-shim" => exec::refuse(&reason),
                _ => eprintln!("{reason}"),
            }
            ExitCode::FAILURE
        }
    })
}

/// Starts this program once more from a read-only mount that only it sees. A container can
/// reach the program of a process that enters it (`/proc/PID/exe`): writing there must fail.
/// Mounts of the old namespace go with it to their places.
fn seal(word: &str, dir: &Path, run_dir: &Path, shared: &[(OwnedFd, PathBuf)]) -> String {
    use std::os::unix::process::CommandExt;
    let private = || -> io::Result<PathBuf> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        for (tree, place) in shared {
            rootfs::put(tree, place)?;
        }
        Ok(run_dir.join(names::EXE))
    };
    let read_only = |target: &Path| -> io::Result<()> {
        use std::os::unix::fs::MetadataExt;
        // By its path: the running file itself is on a mount of the old namespace, which
        // cannot be bound into the new one.
        let path = fs::read_link("/proc/self/exe")?;
        let (own, there) = (fs::metadata("/proc/self/exe")?, fs::metadata(&path)?);
        if (own.dev(), own.ino()) != (there.dev(), there.ino()) {
            return Err(io::Error::other("another file has the program's name"));
        }
        File::create(target)?;
        let none = None::<&str>;
        mount(Some(&path), target, none, MsFlags::MS_BIND, none)?;
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        Ok(mount(none, target, none, flags, none)?)
    };
    let target = match private() {
        Ok(target) => target,
        Err(err) => return format!("make mount namespace: {err}"),
    };
    let (program, _keep) = match read_only(&target) {
        Ok(()) => (target, None),
        // A replaced program file has no name any more and cannot be mounted.
        Err(_) => match sealed_copy() {
            Ok(file) => (
                PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd())),
                Some(file),
            ),
            Err(err) => return format!("copy program: {err}"),
        },
    };
    let err = std::process::Command::new(program)
        .arg(word)
        .arg(dir)
        .arg(run_dir)
        .exec();
    format!("execute: {err}")
}

/// The program in memory that nobody can change.
fn sealed_copy() -> io::Result<File> {
    use nix::fcntl::{FcntlArg, SealFlag, fcntl};
    use nix::sys::memfd::{MFdFlags, memfd_create};
    let memory = memfd_create(c"shim", MFdFlags::MFD_ALLOW_SEALING | MFdFlags::MFD_CLOEXEC)?;
    let mut memory = File::from(memory);
    io::copy(&mut File::open("/proc/self/exe")?, &mut memory)?;
    let seals = SealFlag::F_SEAL_WRITE
        | SealFlag::F_SEAL_GROW
        | SealFlag::F_SEAL_SHRINK
        | SealFlag::F_SEAL_SEAL;
    fcntl(&memory, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(memory)
}

fn run(dir: &Path) -> ExitCode {
    // The agent waits for this process only until the real shim is on its own.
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
    // Known before anything may hang: whoever gives us up ends us by it.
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

/// Leads a session of its own from here on, and says which process it is.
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
    members: Members,
    /// None if it has no input and no terminal, or that is closed.
    input: Option<Input>,
    log: LogWriter,
}

/// Something that is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ready {
    Signals,
    Listener,
    Input,
    Output(usize),
    Client(usize),
    Member(usize),
}

/// How a conversation with a client goes on.
enum Said {
    More,
    /// It has gone or talks nonsense.
    End,
    /// It joins the container's streams.
    Attach {
        stdin: bool,
    },
}

/// Waiting agents and one that gives orders; more are turned away.
const MAX_CLIENTS: usize = 64;
const MAX_COMMAND: usize = 64;

impl<'a> Shim<'a> {
    fn prepare(config: &'a ShimConfig, dir: &'a Path) -> Result<Self, String> {
        let step = |what: &'static str| move |err: io::Error| format!("{what}: {err}");
        let signals = become_reaper()?;
        if config.engine.is_some() {
            engine::hide_hybrid_cgroups()?;
        }
        // Where they go depends on what they are.
        rootfs::mount_parts(&config.parts, &dir.join(names::PARTS))?;
        rootfs::mount_root(config, dir).map_err(|err| format!("make root file system: {err}"))?;
        if config.has_files {
            files::receive(&dir.join(names::FILES))?;
        }
        if let Some(pid) = config.shm_of {
            let shm = dir.join(names::SHM);
            in_child(|| rootfs::borrow_shm(pid, &shm))?;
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
            .map_err(step("make console socket"))?;
        let pid_file = config.run_dir.join(names::INIT_PID);
        let (mut outputs, mut input) = (Vec::new(), None);
        let stdio = if config.tty {
            Stdio3::Console(console_path.clone())
        } else {
            let (stdout, stdout_end) = pipe().map_err(step("make pipe"))?;
            let (stderr, stderr_end) = pipe().map_err(step("make pipe"))?;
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
                let (stdin, ours) = pipe().map_err(step("make pipe"))?;
                set_nonblocking(&ours).map_err(step("set up input"))?;
                input = Some(Input::new(ours.into(), false, true, config.stdin_once));
                stdin
            } else {
                // Programs may write to it as well, as to a terminal.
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
            // Process 1 inherits what is held back here, and what arrives before its program runs would be
            // dropped all the same: whoever looks must not take it for a program that listens.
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
            .ok_or("the container ended before it was started")?;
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
        let listener = listen(&config.run_dir.join(names::SOCKET)).map_err(step("make socket"))?;
        listener
            .set_nonblocking(true)
            .map_err(step("make socket"))?;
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
            members: Members::default(),
            input,
            log,
        })
    }

    /// Until the container has ended and that is written down.
    fn serve(&mut self) {
        // What a pipe holds.
        let mut buffer = vec![0; 64 << 10];
        while self.exit.is_none() {
            // From the back: what has ended is taken out.
            for ready in self.wait().into_iter().rev() {
                match ready {
                    Ready::Signals => self.reap(),
                    Ready::Listener => self.accept(),
                    // Below, as what has come just now.
                    Ready::Input => {}
                    Ready::Output(index) => {
                        if !self.pump(index, &mut buffer, 1) {
                            self.outputs.remove(index);
                        }
                    }
                    Ready::Client(index) => self.answer(index),
                    Ready::Member(index) => self.members.serve(index, &mut self.input),
                }
            }
        }
        if self.config.shared_pids {
            // Nothing else ends them.
            let _ = cgroup::kill(&self.config.cgroup);
        }
        // All writers died with the container's PID namespace; what they wrote is in the pipes.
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
        self.members.finish(exit.code);
    }

    /// What has something, in the order of [`Ready`].
    fn wait(&mut self) -> Vec<Ready> {
        let held_up = self.members.hold_up();
        self.members.part(&mut self.input);
        self.input.take_if(|input| !input.flush());
        let input = self.input.as_ref().filter(|input| input.waits());
        let poll_in = |fd| PollFd::new(fd, PollFlags::POLLIN);
        let mut asked = vec![
            (Ready::Signals, poll_in(self.signals.as_fd())),
            (Ready::Listener, poll_in(self.listener.as_fd())),
        ];
        asked.extend(input.map(|input| (Ready::Input, input.polled())));
        if held_up.is_none() {
            let outputs = self.outputs.iter().enumerate();
            asked.extend(outputs.map(|(at, one)| (Ready::Output(at), poll_in(one.file.as_fd()))));
        }
        let clients = self.clients.iter().enumerate();
        asked.extend(clients.map(|(at, one)| (Ready::Client(at), poll_in(one.stream.as_fd()))));
        let members = self.members.polled(input.is_some()).enumerate();
        asked.extend(members.map(|(at, fd)| (Ready::Member(at), fd)));
        let (names, mut fds): (Vec<Ready>, Vec<PollFd<'_>>) = asked.into_iter().unzip();
        let timeout = held_up.and_then(|time| PollTimeout::try_from(time).ok());
        if poll(&mut fds, timeout.unwrap_or(PollTimeout::NONE)).is_err() {
            return Vec::new();
        }
        let has = |fd: &PollFd<'_>| fd.revents().is_none_or(|events| !events.is_empty());
        let ready = names.into_iter().zip(&fds).filter(|(_, fd)| has(fd));
        ready.map(|(name, _)| name).collect()
    }

    fn accept(&mut self) {
        if let Ok((stream, _)) = self.listener.accept()
            && self.clients.len() + self.members.count() < MAX_CLIENTS
            && stream.set_nonblocking(true).is_ok()
        {
            self.clients.push(Client {
                stream,
                pending: Vec::new(),
            });
        }
    }

    fn answer(&mut self, index: usize) {
        match self.command(index) {
            Said::More => {}
            Said::End => drop(self.clients.remove(index)),
            Said::Attach { stdin } => {
                let client = self.clients.remove(index);
                self.members.add(client.stream, stdin, client.pending);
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

    /// Copies at most `rounds` buffers of output to the log. `false` when the stream has ended.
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
                    self.members.send(kind, &buffer[..n]);
                    true
                }
                Err(err) if err.kind() == io::ErrorKind::Interrupted => true,
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => return true,
                // A terminal whose other side is closed says EIO.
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

    fn command(&mut self, index: usize) -> Said {
        let mut buffer = [0; MAX_COMMAND];
        match self.clients[index].stream.read(&mut buffer) {
            Ok(n) if n > 0 => self.clients[index].pending.extend_from_slice(&buffer[..n]),
            Err(err) if err.kind() == io::ErrorKind::WouldBlock => return Said::More,
            _ => return Said::End,
        }
        while let Some(end) = self.clients[index]
            .pending
            .iter()
            .position(|byte| *byte == b'\n')
        {
            let line: Vec<u8> = self.clients[index].pending.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line).into_owned();
            let attach = line.trim_end().strip_prefix("attach ");
            let answer = match self.obey(line.trim_end()) {
                Ok(said) => format!("ok {said}\n"),
                Err(reason) => format!("error {}\n", reason.replace('\n', " ")),
            };
            if self.clients[index]
                .stream
                .write_all(answer.as_bytes())
                .is_err()
            {
                return Said::End;
            }
            if let Some(stdin) = attach {
                return Said::Attach {
                    stdin: stdin == "1",
                };
            }
        }
        match self.clients[index].pending.len() <= MAX_COMMAND {
            true => Said::More,
            false => Said::End,
        }
    }

    fn obey(&mut self, line: &str) -> Result<String, String> {
        match line.split_once(' ') {
            None if line == "start" => {
                if !self.started {
                    // Written first: whoever finds it knows that the program may have run.
                    File::create(self.dir.join(names::BEGUN))
                        .and_then(|_| remove_tree(&self.dir.join(names::EXIT)))
                        .map_err(|err| format!("mark started: {err}"))?;
                    File::create(self.config.run_dir.join(names::STARTED))
                        .map_err(|err| format!("mark started: {err}"))?;
                    in_child(|| engine::start(self.config))?;
                    self.started = true;
                }
                Ok(self.init.pid.to_string())
            }
            // The caller does it.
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
                // Our unreaped child: the number cannot belong to anybody else.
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

/// Fills in what only the mounted root can tell. Returns who the container's first process is.
fn complete_spec(config: &ShimConfig, dir: &Path) -> Result<Credentials, String> {
    let path = dir.join("config.json");
    let text = fs::read(&path).map_err(|err| format!("read config.json: {err}"))?;
    let mut spec: serde_json::Value =
        serde_json::from_slice(&text).map_err(|err| format!("read config.json: {err}"))?;
    let root = dir.join(names::ROOTFS);
    let identity = rootfs::resolve_user(&root, &config.user)?;
    let process = &mut spec["process"];
    // libcontainer's process stays root until it has done the rest.
    if config.engine.is_some() {
        process["user"] = identity.to_json();
    }
    targets::prepare(&root, dir, &mut spec)?;
    if config.engine.is_none() {
        super::bound_dev::stage(&mut spec);
    }
    rootfs::complete(&root)?;
    // libcontainer would not say which one is missing.
    for namespace in spec["linux"]["namespaces"].as_array().into_iter().flatten() {
        if let Some(path) = namespace["path"].as_str() {
            fs::metadata(path).map_err(|err| format!("namespace {path}: {err}"))?;
        }
    }
    fs::write(&path, spec.to_string()).map_err(|err| format!("write {}: {err}", path.display()))?;
    Ok(identity)
}

/// Where libcontainer does not: with the unified cgroup hierarchy alone.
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
