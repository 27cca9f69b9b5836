//! Test fixtures: generated images, and a host with a registry to run them on.

// Each test binary uses only part of this module.
#![allow(dead_code, unused_imports)]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::StreamExt;
use serde_json::{Value, json};
use swarm_proto::TaskId;
use swarm_proto::v1::{ContainerSpec, HostOptions, ResourceRequirements};
use swarm_runtime::{
    ContainerConfig, ExecConfig, ExecInput, ExecOutput, Exit, LogOptions, OciRuntime, Runtime,
    RuntimeConfig,
};
use swarm_sys::owner::Owner;
pub use swarm_test_registry::{Fault, Layer, Registry, architecture, digest};

/// Returns the path of a program of the workspace. Test binaries are in a directory below it.
pub fn program(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let mut candidates = test.ancestors().map(|dir| dir.join(name));
    let found = candidates.find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("{name} is not built"))
}

/// A builder of valid and malicious tar archives.
pub struct Tar(tar::Builder<Vec<u8>>);

impl Tar {
    pub fn new() -> Self {
        Self(tar::Builder::new(Vec::new()))
    }

    fn header(kind: tar::EntryType, mode: u32, size: usize) -> tar::Header {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(size as u64);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1_700_000_000);
        header
    }

    /// Appends an entry with its name unvalidated, including any `..`.
    fn raw(mut self, mut header: tar::Header, name: &str, data: &[u8]) -> Self {
        assert!(name.len() < 100);
        header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_cksum();
        self.0.append(&header, data).unwrap();
        self
    }

    pub fn dir(self, name: &str, mode: u32) -> Self {
        self.raw(Self::header(tar::EntryType::Directory, mode, 0), name, &[])
    }

    pub fn file(self, name: &str, mode: u32, data: &[u8]) -> Self {
        self.raw(
            Self::header(tar::EntryType::Regular, mode, data.len()),
            name,
            data,
        )
    }

    pub fn owned(self, name: &str, uid: u64, data: &[u8]) -> Self {
        let mut header = Self::header(tar::EntryType::Regular, 0o644, data.len());
        header.set_uid(uid);
        self.raw(header, name, data)
    }

    pub fn link(self, kind: tar::EntryType, name: &str, target: &str) -> Self {
        let mut header = Self::header(kind, 0o777, 0);
        header.set_link_name_literal(target).unwrap();
        self.raw(header, name, &[])
    }

    pub fn symlink(self, name: &str, target: &str) -> Self {
        self.link(tar::EntryType::Symlink, name, target)
    }

    pub fn hardlink(self, name: &str, target: &str) -> Self {
        self.link(tar::EntryType::Link, name, target)
    }

    pub fn device(self, kind: tar::EntryType, name: &str, major: u32, minor: u32) -> Self {
        let mut header = Self::header(kind, 0o666, 0);
        header.set_device_major(major).unwrap();
        header.set_device_minor(minor).unwrap();
        self.raw(header, name, &[])
    }

    pub fn owned_dir(self, name: &str, mode: u32, uid: u64) -> Self {
        let mut header = Self::header(tar::EntryType::Directory, mode, 0);
        header.set_uid(uid);
        header.set_gid(uid);
        self.raw(header, name, &[])
    }

    pub fn finish(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

const APPLETS: [&str; 31] = [
    "sh", "cat", "echo", "sleep", "id", "env", "ls", "stat", "true", "false", "kill", "mkdir",
    "mount", "seq", "touch", "grep", "stty", "pwd", "hostname", "ps", "dd", "unshare", "test",
    "rm", "ln", "head", "tr", "wc", "df", "awk", "readlink",
];

/// Builds a layer with the host's busybox, its libraries and the usual system files.
pub fn busybox() -> Vec<u8> {
    let busybox = ["/bin/busybox", "/usr/bin/busybox"]
        .into_iter()
        .find(|path| Path::new(path).exists())
        .expect("these tests need Debian's busybox: apt-get install busybox");
    let mut tar = Tar::new();
    for dir in [
        "bin", "etc", "dev", "proc", "sys", "tmp", "root", "lib", "lib64",
    ] {
        tar = tar.dir(dir, if dir == "tmp" { 0o1777 } else { 0o755 });
    }
    tar = tar
        .file(
            "etc/passwd",
            0o644,
            b"root:x:0:0:root:/root:/bin/sh\nweb:x:1234:1235::/tmp:/bin/sh\n",
        )
        .file(
            "etc/group",
            0o644,
            b"root:x:0:\nweb:x:1235:\nmore:x:1300:web\n",
        )
        .file("bin/busybox", 0o755, &fs::read(busybox).unwrap());
    for applet in APPLETS {
        tar = tar.symlink(&format!("bin/{applet}"), "busybox");
    }
    let ldd = std::process::Command::new("ldd")
        .arg(busybox)
        .output()
        .unwrap();
    let mut dirs = vec![String::from("lib"), String::from("lib64")];
    for word in String::from_utf8_lossy(&ldd.stdout).split_whitespace() {
        if !word.starts_with('/') {
            continue;
        }
        let target = word.trim_start_matches('/');
        let mut parents: Vec<&Path> = Path::new(target).ancestors().skip(1).collect();
        parents.pop();
        for parent in parents.into_iter().rev() {
            let parent = parent.to_string_lossy().into_owned();
            if !dirs.contains(&parent) {
                tar = tar.dir(&parent, 0o755);
                dirs.push(parent);
            }
        }
        tar = tar.file(target, 0o755, &fs::read(word).unwrap());
    }
    tar.finish()
}

/// A runtime with its own directories, cgroups and network namespace. Dropping it cleans everything
/// up, even after a failed test.
pub struct Host {
    pub dir: tempfile::TempDir,
    pub registry: Registry,
    pub config: RuntimeConfig,
    pub netns: PathBuf,
}

impl Host {
    pub fn new() -> Self {
        assert!(
            nix::unistd::geteuid().is_root(),
            "these tests make containers: run them as root"
        );
        let dir = tempfile::tempdir().unwrap();
        let registry = Registry::start();
        let mut config = RuntimeConfig::new(dir.path().join("lib"), dir.path().join("run"));
        config.insecure_registries = vec![registry.address.clone()];
        config.images.retry_pause = Duration::from_millis(10);
        config.shim_exe = program("swarm-shim");
        config.cgroup_parent = format!("swarm-test-{}", TaskId::random());
        let netns = dir.path().join("netns");
        fs::File::create(&netns).unwrap();
        let target = netns.clone();
        std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let own = format!("/proc/self/task/{}/ns/net", nix::unistd::gettid());
            let none = None::<&str>;
            let bind = nix::mount::MsFlags::MS_BIND;
            nix::mount::mount(Some(own.as_str()), &target, none, bind, none).unwrap();
        })
        .join()
        .unwrap();
        Self {
            dir,
            registry,
            config,
            netns,
        }
    }

    pub fn runtime(&self) -> OciRuntime {
        OciRuntime::new(self.config.clone()).unwrap()
    }

    /// Serves the busybox image. Returns its reference.
    pub fn serve_busybox(&self) -> String {
        let layer = Layer::gzip(&busybox());
        self.registry
            .put_image("busybox", json!({ "Cmd": ["/bin/sh"] }), &[layer])
            .0
    }

    pub fn container(&self, image: &str, command: &[&str]) -> ContainerConfig {
        let id = TaskId::random();
        ContainerConfig {
            log: None,
            name: format!("test.1.{id}"),
            spec: ContainerSpec {
                image: image.to_owned(),
                command: command.iter().map(|&word| word.to_owned()).collect(),
                ..ContainerSpec::default()
            },
            resources: ResourceRequirements::default(),
            host: HostOptions::default(),
            hostname: id[..12].to_owned(),
            netns: self.netns.clone(),
            etc_hosts: "127.0.0.1 localhost\n".into(),
            resolv_conf: "nameserver 127.0.0.11\n".into(),
            files: Vec::new(),
            filled: Vec::new(),
            reserved: Vec::new(),
            owner: Owner::Task(id),
        }
    }

    pub fn cgroups(&self) -> Vec<PathBuf> {
        let points = fs::read_to_string("/proc/self/mountinfo").unwrap();
        points
            .lines()
            .filter(|line| line.contains(" - cgroup"))
            .filter_map(|line| line.split(' ').nth(4))
            .map(|point| Path::new(point).join(&self.config.cgroup_parent))
            .filter(|dir| dir.is_dir())
            .collect()
    }

    /// Returns the PIDs of the live shims and containers recorded in the run directory.
    pub fn processes(&self) -> Vec<i32> {
        let mut pids = Vec::new();
        for task in fs::read_dir(&self.config.run)
            .into_iter()
            .flatten()
            .flatten()
        {
            for name in ["shim.pid", "init.json"] {
                if let Ok(text) = fs::read(task.path().join(name))
                    && let Ok(value) = serde_json::from_slice::<Value>(&text)
                    && let Some(pid) = value["pid"].as_i64()
                    && is_alive(pid as i32)
                {
                    pids.push(pid as i32);
                }
            }
        }
        pids
    }
}

pub fn is_alive(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

/// Waits until `fact` holds. Panics after 30 seconds.
#[track_caller]
pub fn eventually(what: &str, mut fact: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !fact() {
        assert!(Instant::now() < deadline, "never came true: {what}");
        std::thread::yield_now();
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Creates and starts a container and waits for it to exit. Returns its exit status and output.
pub async fn run(runtime: &OciRuntime, config: &ContainerConfig) -> (Exit, String) {
    runtime.create(config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    let exit = runtime.wait(&config.owner).await.unwrap();
    (exit, output(runtime, config).await)
}

/// Returns the container's whole log.
pub async fn output(runtime: &OciRuntime, config: &ContainerConfig) -> String {
    let mut lines = runtime
        .logs(&config.owner, LogOptions::default())
        .await
        .unwrap();
    let mut text = String::new();
    while let Some(line) = lines.next().await {
        text.push_str(&String::from_utf8_lossy(&line.unwrap().data));
    }
    text
}

/// Runs a process in a running container. Returns its exit code and output.
pub async fn exec_with(
    runtime: &OciRuntime,
    config: &ContainerConfig,
    exec: ExecConfig,
    input: &[u8],
) -> (i32, String) {
    let mut session = runtime.exec(&config.owner, exec).await.unwrap();
    if !input.is_empty() {
        session
            .input
            .send(ExecInput::Stdin(input.to_vec().into()))
            .await
            .unwrap();
        session.input.send(ExecInput::Close).await.unwrap();
    }
    let mut text = String::new();
    while let Some(output) = session.output.recv().await {
        match output {
            ExecOutput::Stdout(data) | ExecOutput::Stderr(data) => {
                text.push_str(&String::from_utf8_lossy(&data));
            }
            ExecOutput::Exit(code) => return (code, text),
        }
    }
    panic!("no exit code after: {text}");
}

/// Like [`exec_with`], for a plain command without input.
pub async fn exec(
    runtime: &OciRuntime,
    config: &ContainerConfig,
    command: &[&str],
) -> (i32, String) {
    let command = command.iter().map(|&word| word.to_owned()).collect();
    exec_with(
        runtime,
        config,
        ExecConfig {
            command,
            ..ExecConfig::default()
        },
        b"",
    )
    .await
}

fn walk(dir: &Path, visit: &mut dyn FnMut(&Path)) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            walk(&entry.path(), visit);
        }
    }
    visit(dir);
}

impl Drop for Host {
    fn drop(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            for group in self.cgroups() {
                walk(&group, &mut |dir| {
                    for pid in fs::read_to_string(dir.join("cgroup.procs"))
                        .unwrap_or_default()
                        .lines()
                    {
                        let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap_or(i32::MAX));
                        let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
                    }
                    let _ = fs::remove_dir(dir);
                });
            }
            for pid in self.processes() {
                let _ = nix::sys::signal::kill(
                    nix::unistd::Pid::from_raw(pid),
                    nix::sys::signal::Signal::SIGKILL,
                );
            }
            if (self.cgroups().is_empty() && self.processes().is_empty())
                || Instant::now() > deadline
            {
                break;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        let _ = nix::mount::umount2(&self.netns, nix::mount::MntFlags::MNT_DETACH);
    }
}
