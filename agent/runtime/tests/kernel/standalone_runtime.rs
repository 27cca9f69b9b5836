//! Tests of the runtime's standalone container operations on a real kernel: restart, attach, pause
//! and file access. Needs root.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use swarm_proto::ContainerId;
use swarm_proto::v1::{CpuMemoryOptions, Mount, PathList, ResourceRequirements, Resources, Ulimit};
use swarm_runtime::standalone::{ByteStream, ChangeKind, StandaloneRuntime, UnpackOptions};
use swarm_runtime::{
    ContainerConfig, ContainerState, ExecConfig, ExecInput, ExecOutput, ExecSession, OciRuntime,
    Runtime, RuntimeError,
};
use swarm_sys::owner::Owner;

use crate::support::{Host, eventually, exec, exec_with, is_alive, output};

/// Creates a standalone container that runs `script`, without starting it.
async fn create_rootfs(
    host: &Host,
    runtime: &OciRuntime,
    script: &str,
    change: impl FnOnce(&mut ContainerConfig),
) -> ContainerConfig {
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let mut config = host.container(&image, &["sh", "-c", script]);
    config.owner = Owner::Container(ContainerId::random());
    change(&mut config);
    runtime.create_rootfs(&config).await.unwrap();
    config
}

async fn start(runtime: &OciRuntime, config: &ContainerConfig) -> i32 {
    runtime.prepare_start(config).await.unwrap();
    runtime.start(&config.owner).await.unwrap()
}

async fn ended(runtime: &OciRuntime, config: &ContainerConfig) -> i32 {
    runtime.wait(&config.owner).await.unwrap().code
}

/// Reads the session to its end. Returns the output and the exit code.
async fn read_to_exit(session: &mut ExecSession) -> (String, Option<i32>) {
    let mut text = String::new();
    loop {
        match session.output.recv().await {
            Some(ExecOutput::Stdout(data) | ExecOutput::Stderr(data)) => {
                text.push_str(&String::from_utf8_lossy(&data));
            }
            Some(ExecOutput::Exit(code)) => return (text, Some(code)),
            None => return (text, None),
        }
    }
}

async fn read_until(session: &mut ExecSession, word: &str) -> String {
    let mut text = String::new();
    while !text.contains(word) {
        match session.output.recv().await {
            Some(ExecOutput::Stdout(data) | ExecOutput::Stderr(data)) => {
                text.push_str(&String::from_utf8_lossy(&data));
            }
            other => panic!("{other:?} after {text:?}, before {word:?}"),
        }
    }
    text
}

async fn send_input(session: &ExecSession, text: &str) {
    let text = Bytes::copy_from_slice(text.as_bytes());
    session.input.send(ExecInput::Stdin(text)).await.unwrap();
}

#[tokio::test]
async fn a_container_starts_again_with_its_files_and_its_log() {
    let host = Host::new();
    let runtime = host.runtime();
    let script = "echo x >> /kept; wc -l < /kept; cat /etc/hosts; exit 3";
    let mut config = create_rootfs(&host, &runtime, script, |_| {}).await;
    let state = runtime.list().await.unwrap()[0].state.clone();
    assert_eq!(state, ContainerState::Created);
    assert!(runtime.wait(&config.owner).await.is_err());
    config.etc_hosts = "first\n".into();
    start(&runtime, &config).await;
    assert_eq!(ended(&runtime, &config).await, 3);
    // Simulate a reboot and a new agent.
    drop(runtime);
    fs::remove_dir_all(&host.config.run).unwrap();
    let runtime = host.runtime();
    let found = &runtime.list().await.unwrap()[0];
    assert_eq!(found.owner, config.owner);
    assert!(matches!(found.state, ContainerState::Exited(exit) if exit.code == 3));
    config.etc_hosts = "second\n".into();
    start(&runtime, &config).await;
    assert_eq!(ended(&runtime, &config).await, 3);
    assert_eq!(output(&runtime, &config).await, "1\nfirst\n2\nsecond\n");
    // Preparing a start that never happens keeps the previous exit status.
    runtime.prepare_start(&config).await.unwrap();
    runtime.prepare_start(&config).await.unwrap();
    assert!(matches!(
        runtime.list().await.unwrap()[0].state,
        ContainerState::Exited(exit) if exit.code == 3
    ));
    runtime.remove(&config.owner).await.unwrap();
    assert_eq!(runtime.list().await.unwrap(), []);
    assert_eq!(host.processes(), [0; 0]);
}

#[tokio::test]
async fn a_client_attached_before_the_start_and_the_log_get_all_output() {
    let host = Host::new();
    let runtime = host.runtime();
    let script = "echo begin; cat; echo end";
    let config = create_rootfs(&host, &runtime, script, |config| {
        config.host.open_stdin = true;
        config.host.stdin_once = true;
    })
    .await;
    let mut first = runtime.attach(&config.owner, true).await.unwrap();
    let mut other = runtime.attach(&config.owner, false).await.unwrap();
    send_input(&first, "hello\n").await;
    first.input.send(ExecInput::Close).await.unwrap();
    start(&runtime, &config).await;
    let expected = ("begin\nhello\nend\n".to_owned(), Some(0));
    assert_eq!(read_to_exit(&mut first).await, expected);
    assert_eq!(read_to_exit(&mut other).await, expected);
    assert_eq!(output(&runtime, &config).await, expected.0);
}

#[tokio::test]
async fn a_slow_client_blocks_neither_the_container_nor_other_clients() {
    let host = Host::new();
    let runtime = host.runtime();
    let script = "head -c 20000000 /dev/zero | tr '\\0' x; echo; echo end";
    let config = create_rootfs(&host, &runtime, script, |_| {}).await;
    let mut lazy = runtime.attach(&config.owner, false).await.unwrap();
    let mut other = runtime.attach(&config.owner, false).await.unwrap();
    start(&runtime, &config).await;
    let (text, code) = read_to_exit(&mut other).await;
    assert_eq!((text.len(), code), (20_000_005, Some(0)));
    assert_eq!(ended(&runtime, &config).await, 0);
    runtime.remove(&config.owner).await.unwrap();
    // The slow client gets all output, even after the container is removed.
    let (text, code) = read_to_exit(&mut lazy).await;
    assert_eq!((text.len(), code), (20_000_005, Some(0)));
}

#[tokio::test]
async fn a_terminal_can_be_reattached_after_an_agent_restart() {
    let host = Host::new();
    let runtime = host.runtime();
    let config = create_rootfs(&host, &runtime, "exec sh", |config| {
        config.spec.tty = true;
        config.host.open_stdin = true;
        config.host.stdin_once = true;
    })
    .await;
    let mut session = runtime.attach(&config.owner, true).await.unwrap();
    let pid = start(&runtime, &config).await;
    runtime.resize(&config.owner, 31, 101).await.unwrap();
    send_input(&session, "stty size; test -t 0 && echo term''inal\n").await;
    let text = read_until(&mut session, "terminal").await;
    assert!(text.contains("31 101"), "{text}");
    drop(session);
    drop(runtime);
    let runtime = host.runtime();
    let mut session = runtime.attach(&config.owner, true).await.unwrap();
    assert_eq!(session.pid, pid);
    session.input.send(ExecInput::Resize(10, 20)).await.unwrap();
    send_input(&session, "stty size; exit 4\n").await;
    let (text, code) = read_to_exit(&mut session).await;
    assert!(text.contains("10 20"), "{text}");
    assert_eq!(code, Some(4));
}

#[tokio::test]
async fn a_container_is_paused_limited_measured_and_killed() {
    let host = Host::new();
    let runtime = host.runtime();
    let script = "while :; do echo tick; sleep 0.01; done";
    let config = create_rootfs(&host, &runtime, script, |_| {}).await;
    let owner = &config.owner;
    assert!(matches!(
        runtime.pause(owner).await,
        Err(RuntimeError::Conflict(_))
    ));
    start(&runtime, &config).await;
    runtime.pause(owner).await.unwrap();
    assert!(runtime.is_paused(owner).await.unwrap());
    let before = output(&runtime, &config).await.len();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(output(&runtime, &config).await.len(), before);
    runtime.unpause(owner).await.unwrap();
    assert!(!runtime.is_paused(owner).await.unwrap());
    let resources = ResourceRequirements {
        limits: Some(Resources {
            nano_cpus: 500_000_000,
            memory_bytes: 64 << 20,
        }),
        pids_limit: 50,
        ..ResourceRequirements::default()
    };
    let more = CpuMemoryOptions {
        cpu_shares: 512,
        ..CpuMemoryOptions::default()
    };
    runtime.update(owner, &resources, &more).await.unwrap();
    let stats = runtime.stats(owner).await.unwrap();
    let usage = runtime.usage(owner).await.unwrap();
    assert!(usage.cpu.total >= stats.cpu.total && usage.memory.usage > 0);
    assert!(usage.memory.details.keys().eq(stats.memory.details.keys()));
    assert!(usage.links.keys().eq(stats.links.keys()));
    assert_eq!((stats.memory.limit, stats.pids_limit), (64 << 20, 50));
    assert!(stats.cpu.total > 0 && stats.cpu.machine > stats.cpu.total);
    assert!(stats.pids >= 1 && stats.memory.usage > 0);
    let unlimited = CpuMemoryOptions {
        cpu_quota: -1,
        ..CpuMemoryOptions::default()
    };
    let none = ResourceRequirements::default();
    runtime.update(owner, &none, &unlimited).await.unwrap();
    let read = "cd /sys/fs/cgroup; cat pids.max pids/pids.max cpu.max cpu/cpu.cfs_quota_us 2>&-";
    let (_, text) = exec(&runtime, &config, &["sh", "-c", read]).await;
    assert!(
        matches!(&*text, "max\n-1\n" | "max\nmax 100000\n"),
        "{text}"
    );
    let table = runtime.top(owner, &[]).await.unwrap();
    let command = table
        .titles
        .iter()
        .position(|title| title == "CMD")
        .unwrap();
    assert!(table.processes[0][command].contains("sh -c"), "{table:?}");
    // SIGKILL also kills a paused container.
    runtime.pause(owner).await.unwrap();
    runtime.kill(owner, libc::SIGKILL).await.unwrap();
    assert_eq!(ended(&runtime, &config).await, 137);
    assert!(runtime.kill(owner, libc::SIGTERM).await.is_err());
}

#[tokio::test]
async fn an_exec_can_be_privileged_or_detached() {
    let host = Host::new();
    let runtime = host.runtime();
    let config = create_rootfs(&host, &runtime, "sleep 1000", |_| {}).await;
    start(&runtime, &config).await;
    let command = |script: &str| ["sh", "-c", script].map(str::to_owned).to_vec();
    let capabilities = "grep -E 'CapEff|Seccomp:' /proc/self/status";
    let privileged = ExecConfig {
        command: command(capabilities),
        privileged: true,
        ..ExecConfig::default()
    };
    let (_, plain) = exec(&runtime, &config, &["sh", "-c", capabilities]).await;
    let (_, all) = exec_with(&runtime, &config, privileged, b"").await;
    let own = fs::read_to_string("/proc/self/status").unwrap();
    let own = own.lines().find(|line| line.starts_with("CapEff")).unwrap();
    assert!(all.contains(own) && !plain.contains(own), "{all}{plain}");
    assert!(plain.contains("Seccomp:\t2"), "{plain}");

    let detached = ExecConfig {
        command: command("echo lost; sleep 1000"),
        detached: true,
        ..ExecConfig::default()
    };
    let session = runtime.exec(&config.owner, detached).await.unwrap();
    let pid = session.pid;
    assert!(pid > 0 && is_alive(pid));
    drop(session);
    drop(runtime);
    let runtime = host.runtime();
    let (_, text) = exec(&runtime, &config, &["ps"]).await;
    assert!(text.contains("sleep 1000") && is_alive(pid), "{text}");
    let short = ExecConfig {
        command: command("exit 9"),
        detached: true,
        ..ExecConfig::default()
    };
    let mut session = runtime.exec(&config.owner, short).await.unwrap();
    assert_eq!(read_to_exit(&mut session).await, (String::new(), Some(9)));
    runtime.remove(&config.owner).await.unwrap();
    eventually("the detached process has ended", || !is_alive(pid));
}

fn archive(files: &[(&str, &str)]) -> ByteStream {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o640);
        header.set_uid(5);
        header.set_gid(6);
        archive
            .append_data(&mut header, path, text.as_bytes())
            .unwrap();
    }
    let bytes = Bytes::from(archive.into_inner().unwrap());
    Box::pin(futures::stream::iter([Ok(bytes)]))
}

async fn unpacked(mut stream: ByteStream) -> Vec<(String, String)> {
    let mut bytes = Vec::new();
    while let Some(piece) = stream.next().await {
        bytes.extend_from_slice(&piece.unwrap());
    }
    let mut archive = tar::Archive::new(bytes.as_slice());
    let entries = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap().to_string_lossy().into_owned();
        let mut bytes = Vec::new();
        std::io::Read::read_to_end(&mut entry, &mut bytes).unwrap();
        (path, String::from_utf8_lossy(&bytes).into_owned())
    });
    entries.collect()
}

#[tokio::test]
async fn cp_works_on_running_and_stopped_containers_and_never_escapes() {
    let host = Host::new();
    let runtime = host.runtime();
    let volume = host.dir.path().join("volume");
    fs::create_dir(&volume).unwrap();
    let outside = host.dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    let script = format!("ln -s {} /way-out; sleep 1000", outside.display());
    let source = volume.to_string_lossy().into_owned();
    let config = create_rootfs(&host, &runtime, &script, |config| {
        config.spec.mounts.push(swarm_proto::v1::Mount {
            r#type: swarm_proto::v1::MountType::Bind.into(),
            source,
            target: "/data".into(),
            ..Default::default()
        });
    })
    .await;
    let owner = &config.owner;
    let options = UnpackOptions::default();
    let files = archive(&[("one", "1"), ("sub/two", "22")]);
    runtime
        .write_archive(owner, "/data", options, files)
        .await
        .unwrap();
    assert_eq!(fs::read_to_string(volume.join("sub/two")).unwrap(), "22");
    for runs in [false, true] {
        if runs {
            start(&runtime, &config).await;
            let (_, text) = exec(
                &runtime,
                &config,
                &[
                    "sh",
                    "-c",
                    "until [ -L /way-out ]; do :; done; stat -c '%u %g %a' /data/one",
                ],
            )
            .await;
            assert_eq!(text, "5 6 640\n");
        }
        let (stat, stream) = runtime.read_archive(owner, "/data/sub").await.unwrap();
        assert_eq!(
            (stat.name.as_str(), stat.mode & libc::S_IFMT),
            ("sub", libc::S_IFDIR)
        );
        let files = unpacked(stream).await;
        let own = |path: &str, text: &str| (path.to_owned(), text.to_owned());
        assert_eq!(files, [own("sub/", ""), own("sub/two", "22")]);
        assert!(matches!(
            runtime.stat(owner, "/data/none").await,
            Err(RuntimeError::NoSuchPath(_))
        ));
    }
    // The symlink resolves inside the container, where its target does not exist.
    let files = archive(&[("evil", "x")]);
    let refused = runtime
        .write_archive(owner, "/way-out", options, files)
        .await;
    assert!(refused.is_err());
    let files = archive(&[("way-out/evil", "x")]);
    runtime
        .write_archive(owner, "/", options, files)
        .await
        .unwrap();
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    let strict = UnpackOptions {
        keep_kinds: true,
        ..options
    };
    let refused = runtime
        .write_archive(owner, "/", strict, archive(&[("data", "x")]))
        .await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("cannot overwrite directory")
    );
    let all = unpacked(runtime.export(owner).await.unwrap()).await;
    assert!(all.iter().any(|(path, _)| path == "bin/busybox"));

    let changes = runtime.changes(owner).await.unwrap();
    let of = |path: &str| {
        let found = changes.iter().find(|change| change.path == Path::new(path));
        found.map(|change| change.kind)
    };
    assert_eq!(of("/way-out"), Some(ChangeKind::Added), "{changes:?}");
    assert_eq!(of("/etc/hosts"), None, "{changes:?}");
    assert_eq!(of("/.dockerenv"), None, "{changes:?}");
    let (own, whole) = runtime.sizes(owner).await.unwrap();
    assert!(whole > own && whole > 100_000);
}

#[tokio::test]
async fn an_empty_volume_is_populated_from_the_image() {
    let host = Host::new();
    let runtime = host.runtime();
    let config = create_rootfs(&host, &runtime, "true", |_| {}).await;
    let volume = host.dir.path().join("volume");
    fs::create_dir(&volume).unwrap();
    let fill_part = async |target: &str, sub_path: &str| {
        let fill = swarm_runtime::Fill {
            target: target.to_owned(),
            name: "volume".to_owned(),
            volume: volume.clone(),
            sub_path: sub_path.to_owned(),
        };
        runtime.fill_volume(&config.owner, &fill).await
    };
    let fill = async |target: &str| fill_part(target, "").await;
    fill_part("/bin", "missing").await.unwrap();
    fill("/none").await.unwrap();
    assert_eq!(fs::read_dir(&volume).unwrap().count(), 0);
    fill("/bin").await.unwrap();
    assert!(volume.join("busybox").exists());
    let count = fs::read_dir(&volume).unwrap().count();
    fill("/").await.unwrap();
    assert_eq!(fs::read_dir(&volume).unwrap().count(), count);
    fs::create_dir(volume.join("part")).unwrap();
    fill_part("/bin", "part").await.unwrap();
    assert!(volume.join("part/busybox").exists());
}

#[tokio::test]
async fn host_options_take_effect_in_the_container() {
    let host = Host::new();
    let runtime = host.runtime();
    let run = async |script: &str, change: &dyn Fn(&mut ContainerConfig)| {
        let config = create_rootfs(&host, &runtime, script, |config| change(config)).await;
        start(&runtime, &config).await;
        ended(&runtime, &config).await;
        let text = output(&runtime, &config).await;
        runtime.remove(&config.owner).await.unwrap();
        text
    };
    let script = "ulimit -n; ulimit -Hc; df -k /dev/shm | awk 'END { print $2 }'; \
                  cat /proc/sys/kernel/msgmax /proc/sys/net/ipv4/ip_forward; cat /proc/self/oom_score_adj; \
                  grep NoNewPrivs /proc/self/status";
    let text = run(script, &|config| {
        let limit = |name: &str, soft, hard| Ulimit {
            name: name.into(),
            soft,
            hard,
        };
        config.host.ulimits = vec![limit("nofile", 100, 200), limit("core", 0, 0)];
        config.host.shm_size = 10 << 20;
        config
            .host
            .sysctls
            .insert("kernel.msgmax".into(), "7000".into());
        config
            .host
            .sysctls
            .insert("net.ipv4.ip_forward".into(), "1".into());
        config.host.oom_score_adj = 300;
        config.host.security_options = vec!["no-new-privileges".into()];
    })
    .await;
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        lines,
        ["100", "0", "10240", "7000", "1", "300", "NoNewPrivs:\t1"]
    );
    let script = "test -w /sys && mount -t tmpfs none /mnt && echo mounted; test -c /dev/loop-control -o -c /dev/kmsg && echo devices; grep Seccomp: /proc/self/status";
    let text = run(script, &|config| config.host.privileged = true).await;
    assert!(
        text.contains("devices") && text.contains("Seccomp:\t0"),
        "{text}"
    );
    let text = run(
        "for kind in uts ipc net pid; do readlink /proc/self/ns/$kind; done",
        &|config| {
            config.host.uts_mode = "host".into();
            config.host.ipc_mode = "host".into();
            config.host.pid_mode = "host".into();
            config.netns = Default::default();
        },
    )
    .await;
    let own = ["uts", "ipc", "net", "pid"]
        .map(|kind| fs::read_link(format!("/proc/self/ns/{kind}")).unwrap());
    let own: Vec<&str> = own.iter().map(|link| link.to_str().unwrap()).collect();
    assert_eq!(text.lines().collect::<Vec<_>>(), own);

    let refused = async |change: &dyn Fn(&mut ContainerConfig)| {
        let mut config = host.container(&host.serve_busybox(), &["true"]);
        config.owner = Owner::Container(ContainerId::random());
        change(&mut config);
        let refused = runtime.create_rootfs(&config).await.unwrap_err();
        assert!(refused.is_fatal(), "{refused}");
        refused.to_string()
    };
    let text = refused(&|config| {
        config
            .host
            .sysctls
            .insert("kernel.panic".into(), "1".into());
    });
    assert!(text.await.contains("not in a separate kernel namespace"));
    let text = refused(&|config| config.host.security_options = vec!["x".into()]).await;
    assert!(text.contains("invalid --security-opt"), "{text}");
    assert_eq!(runtime.list().await.unwrap(), []);
}

#[tokio::test]
async fn tmpfs_options_and_system_paths_apply_at_every_start() {
    let host = Host::new();
    let runtime = host.runtime();
    let script = "busybox cp /bin/busybox /tmp/stat; /tmp/stat -c '%u:%g %a' /tmp; wc -c </etc/passwd; \
                  grep -c ' /proc/' /proc/mounts; grep -c ' /sys/fs/cgroup [a-z2]* rw' /proc/mounts";
    let config = create_rootfs(&host, &runtime, script, |config| {
        let options = "exec,uid=7,gid=8,mode=750,size=10%,nr_inodes=1k,noatime,rshared,sync";
        config.spec.mounts = vec![Mount::tmpfs("/tmp", options).unwrap()];
        let paths = vec!["/etc/passwd".into()];
        config.host.masked_paths = Some(PathList { paths });
        config.host.readonly_paths = Some(PathList::default());
        config.host.security_options = vec!["writable-cgroups".into()];
    })
    .await;
    for _ in 0..2 {
        start(&runtime, &config).await;
        ended(&runtime, &config).await;
    }
    assert_eq!(
        output(&runtime, &config).await,
        "7:8 750\n0\n0\n1\n".repeat(2)
    );
}

#[tokio::test]
async fn containers_can_share_pid_and_ipc_namespaces() {
    let host = Host::new();
    let runtime = host.runtime();
    let script = "echo secret > /dev/shm/note; exec sleep 1000";
    let one = create_rootfs(&host, &runtime, script, |_| {}).await;
    start(&runtime, &one).await;
    let with = format!("container:{}", one.owner);
    let script = "until cat /dev/shm/note 2>/dev/null; do :; done; ps | grep -c 'sleep 100[0]'";
    let other = create_rootfs(&host, &runtime, script, |config| {
        config.host.ipc_mode.clone_from(&with);
        config.host.pid_mode = with;
    })
    .await;
    start(&runtime, &other).await;
    assert_eq!(ended(&runtime, &other).await, 0);
    assert_eq!(output(&runtime, &other).await, "secret\n1\n");
}
