//! Starts the processes that hold a lab's namespaces, and finds all processes in those namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::unistd::Pid;
use rustix::process::{PidfdFlags, pidfd_open};

use super::{lab_name, wait_until};

/// In the environment of a process that holds namespaces: the name of its lab.
const HOLDER_VARIABLE: &str = "SWARM_LAB_HOLDER";

/// Whether [`hold`] has started this process for this lab.
pub(super) fn is_holder(pid: i32) -> bool {
    let mark = format!("{HOLDER_VARIABLE}={}", lab_name());
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environment
        .split(|&byte| byte == 0)
        .any(|entry| entry == mark.as_bytes())
}

/// Starts a process that sleeps in namespaces of its own, with `binds` (source, target) mounted.
pub(super) fn hold(hostname: &str, binds: &[(PathBuf, PathBuf)]) -> Result<i32> {
    let in_run = mount_points_in_run(binds)?;
    let binds: Vec<(CString, CString)> = binds
        .iter()
        .map(|(source, target)| Ok((c_path(source)?, c_path(target)?)))
        .collect::<Result<_>>()?;
    let name = hostname.to_owned();
    let mut command = Command::new("sleep");
    command
        .env(HOLDER_VARIABLE, lab_name())
        .arg("infinity")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    // SAFETY: between fork and exec only system calls are made, on strings made before.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::setsid()?;
            unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
            nix::unistd::sethostname(&name)?;
            let none: Option<&str> = None;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
            // Match systemd's default, so that containers can share mounts with their host.
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SHARED, none)?;
            let (tmpfs, mode) = (Some("tmpfs"), Some("mode=755"));
            mount(tmpfs, "/run", tmpfs, MsFlags::empty(), mode)?;
            for (path, is_dir) in &in_run {
                let mode = Mode::from_bits_truncate(0o755);
                if *is_dir {
                    nix::unistd::mkdir(path.as_c_str(), mode)?
                } else {
                    mknod(path.as_c_str(), SFlag::S_IFREG, mode, 0)?
                }
            }
            for (source, target) in &binds {
                mount(
                    Some(source.as_c_str()),
                    target.as_c_str(),
                    none,
                    MsFlags::MS_BIND,
                    none,
                )?;
            }
            Ok(())
        });
    }
    // spawn returns only after the child's exec: the namespaces are there then.
    let child = command
        .spawn()
        .with_context(|| format!("making the namespaces of {hostname}"))?;
    let pid = i32::try_from(child.id())?;
    reap_later(child);
    Ok(pid)
}

/// Returns the paths that the targets of `binds` need in an empty `/run`, parents first, and whether
/// each is a directory. `/etc/resolv.conf` may be a link into `/run`.
fn mount_points_in_run(binds: &[(PathBuf, PathBuf)]) -> Result<Vec<(CString, bool)>> {
    let mut paths = std::collections::BTreeMap::new();
    for (source, target) in binds {
        let target = target.canonicalize().unwrap_or_else(|_| target.clone());
        let is_in_run = |path: &&Path| path.parent().is_some_and(|dir| dir.starts_with("/run"));
        for path in target.ancestors().filter(is_in_run) {
            paths.insert(c_path(path)?, path != target || source.is_dir());
        }
    }
    Ok(paths.into_iter().collect())
}

/// Makes `command` start in the namespaces of process `holder`.
pub(super) fn enter(command: &mut Command, holder: i32) -> Result<()> {
    let open = |kind: &str| {
        fs::File::open(format!("/proc/{holder}/ns/{kind}"))
            .with_context(|| format!("the lab's process {holder} is gone; run `deploy/lab down`"))
    };
    let (net, uts, mnt) = (open("net")?, open("uts")?, open("mnt")?);
    // SAFETY: setns is a system call; the files stay open in the closure.
    unsafe {
        command.pre_exec(move || {
            for (file, flag) in [
                (&net, CloneFlags::CLONE_NEWNET),
                (&uts, CloneFlags::CLONE_NEWUTS),
                (&mnt, CloneFlags::CLONE_NEWNS),
            ] {
                setns(file, flag)?;
            }
            Ok(())
        });
    }
    // The working directory is the host's own after entering its mounts.
    command.current_dir("/");
    // Cargo's search path for libraries would slow down the start of every program.
    command.env_remove("LD_LIBRARY_PATH");
    Ok(())
}

/// Runs a script in the namespaces of process `holder`, and returns its output.
pub(super) fn run_script(holder: i32, script: &str) -> Result<String> {
    let mut command = Command::new("sh");
    enter(&mut command, holder)?;
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    let output = command.args(["-c", script]).output()?;
    ensure!(
        output.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Collects the exit status so that no zombie stays while this process lives.
pub(super) fn reap_later(
    mut child: std::process::Child,
) -> JoinHandle<std::io::Result<ExitStatus>> {
    std::thread::spawn(move || child.wait())
}

/// Whether a process exists and has at least one thread that has not exited.
#[must_use]
pub fn alive(pid: i32) -> bool {
    // The state of the process is that of its first thread; the others may still hold
    // its sockets. A pidfd is readable when all have ended.
    let fd = rustix::process::Pid::from_raw(pid)
        .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    let Some(fd) = fd else {
        return false;
    };
    let mut polled = [PollFd::new(fd.as_fd(), PollFlags::POLLIN)];
    !matches!(poll(&mut polled, PollTimeout::ZERO), Ok(ready) if ready > 0)
}

/// A namespace that the process is in, while there is one.
fn namespace(pid: i32, kind: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok()
}

/// Namespaces by name. Each is held open, because the kernel reuses the names of freed namespaces.
pub(super) type Namespaces = BTreeMap<PathBuf, File>;

/// The namespaces of the lab that are held.
pub(super) fn namespaces_of(holders: &[i32]) -> Result<Namespaces> {
    let mut namespaces = Namespaces::new();
    for &holder in holders {
        for kind in ["net", "mnt"] {
            if let Some(name) = namespace(holder, kind)
                && let Ok(file) = File::open(format!("/proc/{holder}/ns/{kind}"))
            {
                namespaces.insert(name, file);
            }
        }
        // Include the sandboxes, to find containers whose shim has exited.
        if let Ok(entries) = fs::read_dir(format!("/proc/{holder}/root/run/swarm/netns")) {
            for entry in entries.flatten() {
                if let Ok(file) = File::open(entry.path())
                    && let Ok(meta) = file.metadata()
                {
                    namespaces.insert(PathBuf::from(format!("net:[{}]", meta.ino())), file);
                }
            }
        }
    }
    for own in ["net", "mnt"] {
        if let Some(own) = namespace(i32::try_from(std::process::id())?, own) {
            namespaces.remove(&own);
        }
    }
    Ok(namespaces)
}

/// Every process that is in one of the namespaces, or descends from one that is.
pub(super) fn processes_in(namespaces: &Namespaces) -> Result<BTreeSet<i32>> {
    let mut parents = BTreeMap::new();
    let mut found: BTreeSet<i32> = BTreeSet::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse::<i32>().ok())
        else {
            continue;
        };
        if !alive(pid) {
            continue;
        }
        if ["net", "mnt"]
            .iter()
            .any(|kind| namespace(pid, kind).is_some_and(|ns| namespaces.contains_key(&ns)))
        {
            found.insert(pid);
        }
        if let Ok(stat) = fs::read_to_string(format!("/proc/{pid}/stat"))
            && let Some(end) = stat.rfind(')')
            && let Some(parent) = stat[end + 2..]
                .split(' ')
                .nth(1)
                .and_then(|p| p.parse::<i32>().ok())
        {
            parents.insert(pid, parent);
        }
    }
    loop {
        let more: Vec<i32> = parents
            .iter()
            .filter(|(pid, parent)| found.contains(parent) && !found.contains(pid))
            .map(|(pid, _)| *pid)
            .collect();
        if more.is_empty() {
            return Ok(found);
        }
        found.extend(more);
    }
}

/// Sends SIGSTOP to the holder and every process in its namespaces.
pub(super) fn stop_all(holder: i32) -> Result<()> {
    for pid in processes_in(&namespaces_of(&[holder])?)? {
        // It may have exited.
        let _ = kill(Pid::from_raw(pid), Signal::SIGSTOP);
    }
    Ok(())
}

/// Sends SIGTERM to every process in the holder's namespaces except the holder, and waits up to
/// `limit` for them to exit.
pub(super) fn terminate_all(holder: i32, limit: Duration) -> Result<()> {
    let mut processes = processes_in(&namespaces_of(&[holder])?)?;
    processes.remove(&holder);
    for &pid in &processes {
        // It may have exited.
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    }
    // A process may ignore the signal.
    let _ = wait_until(limit, "the processes have ended", || {
        Ok((!processes.iter().any(|&pid| alive(pid))).then_some(()))
    });
    Ok(())
}

/// Kills the holders and every process in their namespaces.
pub(super) fn kill_all(holders: &[i32]) -> Result<()> {
    // Processes may fork while being killed, so repeat until none is left. Keep the namespaces open
    // meanwhile: they identify the processes after the holders have died.
    let mut namespaces = Namespaces::new();
    wait_until(Duration::from_secs(20), "the processes have ended", || {
        namespaces.append(&mut namespaces_of(holders)?);
        let processes = processes_in(&namespaces)?;
        for &pid in &processes {
            kill_even_if_paused(pid);
        }
        Ok(processes.is_empty().then_some(()))
    })
}

/// With cgroup v1, a process in a paused container takes no signal until it is thawed.
fn kill_even_if_paused(pid: i32) {
    // It may have exited.
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let freezer = cgroups.lines().find_map(|it| it.split_once(":freezer:"));
    if let Some((_, path)) = freezer {
        let state = format!("/sys/fs/cgroup/freezer{path}/freezer.state");
        if fs::read_to_string(&state).is_ok_and(|it| it.trim() != "THAWED") {
            let _ = fs::write(state, "THAWED");
        }
    }
}

/// Removes a cgroup and its children from every hierarchy.
pub(super) fn remove_cgroups(name: &str) -> Result<()> {
    let name = name.trim_start_matches('/');
    fn remove(dir: &Path) -> std::io::Result<()> {
        for entry in fs::read_dir(dir)?.flatten() {
            if entry.file_type()?.is_dir() {
                remove(&entry.path())?;
            }
        }
        // A container that was being made when its swarmd was killed is in no namespace known to be the lab's.
        let processes = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        for pid in processes.lines().filter_map(|line| line.parse().ok()) {
            if pid > 0 {
                kill_even_if_paused(pid);
            }
        }
        fs::remove_dir(dir)
    }
    let Ok(hierarchies) = fs::read_dir("/sys/fs/cgroup") else {
        return Ok(());
    };
    let mut dirs: Vec<PathBuf> = hierarchies.flatten().map(|e| e.path().join(name)).collect();
    dirs.push(Path::new("/sys/fs/cgroup").join(name));
    for dir in dirs.iter().filter(|dir| dir.is_dir()) {
        // A cgroup stays busy until the kernel has let go of the last process.
        wait_until(
            Duration::from_secs(10),
            &format!("{} is removed", dir.display()),
            || Ok(remove(dir).map(Some)?),
        )?;
    }
    Ok(())
}

fn c_path(path: &Path) -> Result<CString> {
    Ok(CString::new(path.as_os_str().as_encoded_bytes())?)
}
