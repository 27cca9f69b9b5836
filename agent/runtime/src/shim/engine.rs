//! Creates, starts and enters containers, using libcontainer or an external OCI runtime such as
//! `runc`.
//!
//! libcontainer forks and clones, so this code runs only in single-threaded processes (the shims).
//! This module adds two features to libcontainer: cached seccomp filters (also applied to `exec`
//! processes), and Docker's exit codes.

use std::ffi::CString;
use std::fs::{self};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use nix::NixPath as _;
use nix::sys::signal::{SigSet, SigmaskHow};
use oci_spec::runtime::{Capability, LinuxCapabilities, LinuxSeccomp, Process, Spec, User};
use swarm_proto::errors::chain;
use swarm_sys::tree::remove_tree;

use super::bound_dev;
use super::children::exit_now;
use super::entry::{self, DeferredSetup, Entry};
use super::error::{ProgramError, ShimError, cannot, cannot_at, syscall_cannot};
use super::error_reports::{self, Reports};
use super::record::{ShimConfig, names};
use super::secret_env::private_bundle;
use super::stdio::resize;
use crate::spec::capabilities::capabilities;
use crate::spec::host;
use crate::spec::parts::{SpecExt, bounding_set, capability_sets};
use crate::spec::seccomp::UNCONFINED;
use crate::spec::user::Credentials;

/// The standard streams of a process: three pipes, or the console socket that receives its
/// terminal.
pub(crate) enum Stdio3 {
    Pipes {
        stdin: OwnedFd,
        stdout: OwnedFd,
        stderr: OwnedFd,
    },
    Console(PathBuf),
}

/// Creates the container without starting its program, and writes its PID to `pid_file`.
pub(crate) fn create(
    config: &ShimConfig,
    dir: &Path,
    identity: Credentials,
    pid_file: &Path,
    stdio: Stdio3,
) -> Result<(), ShimError> {
    let bundle = private_bundle(config, dir).unwrap_or_else(|| dir.to_owned());
    if let Some(program) = &config.engine {
        let mut command = engine_command(program, config);
        command
            .args(["create", "--bundle"])
            .arg(bundle)
            .arg("--pid-file")
            .arg(pid_file);
        attach(&mut command, stdio);
        return run(command.arg(&config.id), config);
    }
    let (entry, aside) = entry(config, dir, identity, None)?;
    let reports = Reports::collect()?;
    let builder = builder(config, &config.engine_root)?
        .with_pid_file(Some(pid_file))?
        .with_executor(Launcher {
            entry,
            first: Some(aside.read_only),
        });
    attach_builder(builder, stdio)
        .as_init(bundle)
        .with_systemd(false)
        .with_detach(true)
        .build()
        .map(drop)
        .map_err(|err| ShimError::InChild(reports.explain(&chain(&err))))
}

/// Starts the program of a created container.
pub(crate) fn start(config: &ShimConfig) -> Result<(), ShimError> {
    if let Some(program) = &config.engine {
        let mut command = engine_command(program, config);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        return run(command.arg("start").arg(&config.id), config);
    }
    let mut container = Container::load(config.engine_root.join(&config.id))?;
    Ok(container.start()?)
}

/// Starts a process inside a running container as the user `identity`, and returns its PID.
/// `process` is derived from the OCI spec in `dir`. `scratch` is a path for a temporary file. If
/// `privileged` is set, the process keeps its capabilities and has no seccomp filter.
pub(crate) fn enter(
    config: &ShimConfig,
    dir: &Path,
    mut process: Process,
    identity: &Credentials,
    scratch: &Path,
    stdio: Stdio3,
    privileged: bool,
) -> Result<i32, ShimError> {
    let pid_file = scratch.with_extension("pid");
    let result = if let Some(program) = &config.engine {
        process.set_user(identity.to_oci());
        write_process(scratch, &process)?;
        let mut command = engine_command(program, config);
        command.args(["exec", "--detach", "--process"]).arg(scratch);
        command.arg("--pid-file").arg(&pid_file);
        attach(&mut command, stdio);
        run(command.arg(&config.id), config).and_then(|()| read_pid(&pid_file))
    } else {
        process.set_user(User::default());
        let (cwd, own) = defer_process_setup(&mut process);
        write_process(scratch, &process)?;
        let (mut entry, _) = entry(config, dir, identity.clone(), Some(cwd))?;
        if privileged {
            entry.filter = UNCONFINED.to_vec();
            entry.capabilities = own;
        }
        let reports = Reports::collect()?;
        // Give libcontainer a temporary copy of the container's state files, because each exec
        // leaves sockets behind in their directory.
        let root = scratch.with_extension("engine");
        let (from, to) = (config.engine_root.join(&config.id), root.join(&config.id));
        let copy = |name| fs::copy(from.join(name), to.join(name));
        let copied = fs::create_dir_all(&to)
            .and_then(|()| copy("state.json"))
            .and_then(|_| copy("youki_config.json"));
        let entered = copied
            .map_err(cannot("copy the container's state"))
            .and_then(|_| builder(config, &root))
            .and_then(|builder| {
                let builder = builder.with_executor(Launcher { entry, first: None });
                attach_builder(builder, stdio)
                    .as_tenant()
                    .with_process(Some(scratch))
                    .with_detach(true)
                    .build()
                    .map(|(pid, _)| pid.as_raw())
                    .map_err(|err| ShimError::InChild(reports.explain(&chain(&err))))
            });
        let _ = remove_tree(&root);
        entered
    };
    let _ = fs::remove_file(scratch);
    let _ = fs::remove_file(&pid_file);
    result
}

pub(crate) fn read_pid(file: &Path) -> Result<i32, ShimError> {
    let text = fs::read_to_string(file).map_err(cannot("read the PID file"))?;
    text.trim()
        .parse()
        .map_err(|_| ShimError::InvalidPid(text.clone()))
}

fn write_process(path: &Path, process: &Process) -> Result<(), ShimError> {
    let json = serde_json::to_vec(process).map_err(std::io::Error::other);
    let json = json.map_err(cannot("encode the OCI process spec"))?;
    fs::write(path, json).map_err(cannot_at("write", path))
}

fn builder(config: &ShimConfig, root: &Path) -> Result<ContainerBuilder, ShimError> {
    let builder = ContainerBuilder::new(config.id.clone(), SyscallType::default());
    Ok(builder.with_root_path(root)?)
}

fn attach_builder(builder: ContainerBuilder, stdio: Stdio3) -> ContainerBuilder {
    match stdio {
        Stdio3::Pipes {
            stdin,
            stdout,
            stderr,
        } => builder
            .with_stdin(stdin)
            .with_stdout(stdout)
            .with_stderr(stderr),
        Stdio3::Console(path) => builder.with_console_socket(Some(path)),
    }
}

fn engine_command(program: &Path, config: &ShimConfig) -> Command {
    use std::os::unix::process::CommandExt;
    let mut command = Command::new(program);
    command.arg("--root").arg(&config.engine_root);
    command.arg("--log").arg(engine_log(config));
    // SAFETY: only async-signal-safe calls, in a single-threaded process.
    unsafe {
        command.pre_exec(|| {
            reset_signals();
            Ok(())
        });
    }
    command
}

/// Unmounts the cgroup v2 hierarchy in the shim's mount namespace on a hybrid host. Containers use
/// v1 there, and crun otherwise fails with "cgroups in hybrid mode not supported".
pub(crate) fn hide_hybrid_cgroups() -> Result<(), ShimError> {
    use nix::mount::{MntFlags, umount2};
    use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
    let unified = "/sys/fs/cgroup/unified";
    let is_unified =
        |path: &str| statfs(path).is_ok_and(|fs| fs.filesystem_type() == CGROUP2_SUPER_MAGIC);
    if is_unified("/sys/fs/cgroup") || !is_unified(unified) {
        return Ok(());
    }
    umount2(unified, MntFlags::MNT_DETACH).map_err(syscall_cannot("unmount /sys/fs/cgroup/unified"))
}

fn engine_log(config: &ShimConfig) -> PathBuf {
    config
        .run_dir
        .join(format!("engine-{}.log", std::process::id()))
}

fn attach(command: &mut Command, stdio: Stdio3) {
    match stdio {
        Stdio3::Pipes {
            stdin,
            stdout,
            stderr,
        } => {
            command.stdin(stdin).stdout(stdout).stderr(stderr);
        }
        Stdio3::Console(path) => {
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            command.arg("--console-socket").arg(path);
        }
    }
}

fn run(command: &mut Command, config: &ShimConfig) -> Result<(), ShimError> {
    let status = command
        .status()
        .map_err(|err| ShimError::RunEngine(command.get_program().to_owned(), err))?;
    let log = engine_log(config);
    let output = fs::read_to_string(&log).unwrap_or_default();
    let _ = fs::remove_file(&log);
    if status.success() {
        return Ok(());
    }
    let last = output
        .lines()
        .rfind(|line| !line.trim().is_empty())
        .unwrap_or("no reason given");
    Err(ShimError::EngineFailed {
        program: command.get_program().to_owned(),
        status,
        last_log_line: last.to_owned(),
    })
}

/// Resets all signal actions and the signal mask, so that programs do not inherit swarmd's.
fn reset_signals() {
    // Use the raw syscall, because libc refuses to change the two signals that it reserves. An
    // all-zero `sigaction` struct selects the default action.
    let default = [0u64; 8];
    for signal in 1..=64 {
        // SAFETY: the default action runs none of our code. The call fails harmlessly for SIGKILL
        // and SIGSTOP.
        unsafe {
            let none = std::ptr::null_mut::<u64>();
            libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), none, 8);
        }
    }
    let _ = nix::sys::signal::sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None);
}

/// Moves the settings that [`Entry`] applies itself out of the OCI spec, so that libcontainer skips
/// them. Returns the seccomp filter (`None` allows all system calls) and the other settings. Unlike
/// libcontainer, `Entry` also applies them to `exec` processes, reports clear errors, and uses a
/// cached seccomp filter.
pub(crate) fn take_deferred_setup(spec: &mut Spec) -> (Option<LinuxSeccomp>, DeferredSetup) {
    let filter = spec.edit_linux().seccomp_mut().take();
    let (dir, capabilities) = defer_process_setup(spec.edit_process());
    let mut read_only = false;
    if let Some(root) = spec.root_mut() {
        read_only = root.readonly() == Some(true);
        root.set_readonly(Some(false));
    }
    (
        filter,
        DeferredSetup {
            capabilities,
            dir,
            read_only,
        },
    )
}

/// Changes `process` to start in `/` with the extra capabilities that setup needs ([`NEEDED`]).
/// Returns the original working directory and capabilities, which [`Entry`] applies after setup.
fn defer_process_setup(process: &mut Process) -> (PathBuf, LinuxCapabilities) {
    let (dir, mut set) = (process.cwd().clone(), bounding_set(process));
    let own = capability_sets(&set);
    set.extend(NEEDED);
    process
        .set_cwd("/".into())
        .set_capabilities(Some(capability_sets(&set)));
    (dir, own)
}

/// Capabilities that [`Entry`] needs during setup. They are dropped before the container's program
/// runs, unless the container has them anyway.
const NEEDED: [Capability; 7] = [
    Capability::Chown,
    Capability::DacOverride,
    Capability::Fowner,
    Capability::Setgid,
    Capability::Setpcap,
    Capability::Setuid,
    Capability::SysAdmin,
];

/// Returns all capabilities of this process, in the format of an OCI spec's `process.capabilities`.
pub(crate) fn all_capabilities() -> Result<LinuxCapabilities, ShimError> {
    let all = capabilities(&["ALL".to_owned()], &[], host::capabilities()?)?;
    Ok(capability_sets(&all))
}

/// Builds the final setup ([`Entry`]) for a process that runs as the user `identity`. `dir` is its
/// working directory; `None` uses the container's.
fn entry(
    config: &ShimConfig,
    container: &Path,
    identity: Credentials,
    dir: Option<PathBuf>,
) -> Result<(Entry, DeferredSetup), ShimError> {
    let aside = config.aside.clone();
    let aside = aside.ok_or(ShimError::OutdatedRecord)?;
    let path = container.join(names::FILTER);
    let filter = fs::read(&path).map_err(cannot_at("read", &path))?;
    let entry = Entry {
        identity,
        dir: dir.unwrap_or_else(|| aside.dir.clone()),
        filter,
        capabilities: aside.capabilities.clone(),
    };
    Ok((entry, aside))
}

/// The libcontainer executor: finishes the setup and executes the container's program.
#[derive(Clone)]
struct Launcher {
    entry: Entry,
    /// `Some(read_only)` for the container's init process, where `read_only` refers to the root
    /// file system. `None` for an `exec` process.
    first: Option<bool>,
}

impl Launcher {
    /// Sets up the init process just before its program runs, while a failure can still be reported
    /// as a failure to create the container.
    fn prepare(&self, spec: &Spec, read_only: bool) -> Result<(), ShimError> {
        let mut entered = self.entry.enter_dir(true);
        entry::finish_mounts(spec, read_only)?;
        if bound_dev::reveal(spec)? {
            // Enter the working directory again, because it may be inside the `/dev` that was just
            // replaced.
            entered = self.entry.enter_dir(true);
        }
        let process = spec.process().as_ref();
        let name = process
            .and_then(|process| process.args().as_ref())
            .and_then(|args| args.first())
            .ok_or(ProgramError::NoCommand)?;
        let path = process
            .and_then(|process| process.env().as_ref())
            .and_then(|env| env.iter().find_map(|entry| entry.strip_prefix("PATH=")))
            .unwrap_or_default();
        if entered.is_ok() && find_program(name, path).is_none() {
            let error = match Path::new(name).metadata() {
                Ok(meta) if name.contains('/') && meta.is_dir() => {
                    ProgramError::IsDirectory(name.clone())
                }
                Ok(_) if name.contains('/') => ProgramError::NotExecutable(name.clone()),
                _ => ProgramError::NotFound(name.clone()),
            };
            return Err(error.into());
        }
        self.entry.confine(entered)
    }
}

/// Finds an executable in `path`, or relative to the current directory if `name` contains a slash.
fn find_program(name: &str, path: &str) -> Option<PathBuf> {
    let is_program = |path: &PathBuf| {
        use std::os::unix::fs::PermissionsExt;
        path.metadata()
            .is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
    };
    if name.contains('/') {
        Some(name.into()).filter(is_program)
    } else {
        path.split(':')
            .map(|dir| Path::new(dir).join(name))
            .find(is_program)
    }
}

impl Executor for Launcher {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let Some(read_only) = self.first else {
            // Skip validation for an `exec` process, which reports failures later by its exit code.
            return Ok(());
        };
        self.prepare(spec, read_only).map_err(|error| {
            let reason = error.to_string();
            error_reports::report(&reason);
            ExecutorValidationError::ArgValidationError(reason)
        })
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let args = spec
            .process()
            .as_ref()
            .and_then(|process| process.args().clone());
        let args: Vec<CString> = args
            .unwrap_or_default()
            .into_iter()
            .filter_map(|arg| CString::new(arg).ok())
            .collect();
        if args.is_empty() {
            return Err(ExecutorError::InvalidArg);
        }
        let process = spec.process().as_ref();
        if let Some(size) = process.and_then(Process::console_size) {
            // Set the terminal size now, so that the program sees the right size from the start.
            let fits = |length: u64| u16::try_from(length).unwrap_or(u16::MAX);
            resize(&std::io::stdin(), fits(size.height()), fits(size.width()));
        }
        // Unless the spec sets `HOME`, use the home of the container's user. libcontainer has set
        // it to root's, because this process was root until now.
        let has_home = |env: &Vec<String>| {
            let mut homes = env.iter().filter_map(|entry| entry.strip_prefix("HOME="));
            homes.any(|home| !home.is_empty())
        };
        if !process.is_some_and(|process| process.env().as_ref().is_some_and(has_home)) {
            // SAFETY: this process has one thread.
            unsafe { std::env::set_var("HOME", &self.entry.identity.home) };
        }
        // Do not leak the shim's descriptors into the container.
        // SAFETY: descriptors above 2 are not used by this process any more.
        unsafe { libc::close_range(3, u32::MAX, 0) };
        if self.first.is_none()
            && let Err(reason) = self.entry.confine(self.entry.enter_dir(false))
        {
            eprintln!("cannot enter the container: {reason}");
            exit_now(126);
        }
        run_program(&args, self.first.is_some())
    }
}

/// Executes the program. On failure, exits as in Docker: the init process with 255, and an `exec`
/// process with 127 if the program does not exist, or else 126.
fn run_program(args: &[CString], is_first: bool) -> ! {
    reset_signals();
    let name = args[0].to_string_lossy();
    let path = std::env::var("PATH").unwrap_or_default();
    let program = match find_program(&name, &path) {
        None if !name.contains('/') => Err(nix::Error::ENOENT),
        found => Ok(found.unwrap_or_else(|| name.as_ref().into())),
    };
    // Avoid `execvp`, which passes files of unknown format, such as binaries for other
    // architectures, to a shell.
    let run = |path: PathBuf| path.with_nix_path(|path| nix::unistd::execv(path, args))?;
    let err = match program.and_then(run) {
        Err(err) => err,
        Ok(never) => never,
    };
    // Use Docker's wording, because users search for this message.
    eprintln!("exec {name}: {}", err.desc().to_lowercase());
    exit_now(match err {
        _ if is_first => 255,
        nix::Error::ENOENT => 127,
        _ => 126,
    })
}
