//! Tests of the environment and confinement inside a container, which must match Docker Engine and
//! never be weaker. Needs root.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use swarm_proto::v1::{Mount, MountType, Resources};
use swarm_runtime::{ContainerConfig, ExecConfig, OciEngine, OciRuntime, Runtime};

use crate::support::{Host, Layer, Tar, busybox, exec, exec_with, run};

/// Runs a script in a container configured by `change`, and returns its output.
async fn run_script(
    host: &Host,
    runtime: &OciRuntime,
    script: &str,
    change: impl FnOnce(&mut ContainerConfig),
) -> String {
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let mut config = host.container(&image, &["sh", "-c", script]);
    change(&mut config);
    let (_, text) = run(runtime, &config).await;
    text
}

/// Runs a script by `exec` in a container configured by `change`, and returns its output.
async fn exec_script(
    host: &Host,
    runtime: &OciRuntime,
    script: &str,
    tty: bool,
    change: impl FnOnce(&mut ContainerConfig),
) -> String {
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let mut config = host.container(&image, &["sleep", "1000"]);
    change(&mut config);
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    let entered = ExecConfig {
        command: ["sh", "-c", script].map(String::from).to_vec(),
        tty: tty.then_some((24, 80)),
        ..ExecConfig::default()
    };
    let (_, text) = exec_with(runtime, &config, entered, b"").await;
    runtime.remove(&config.owner).await.unwrap();
    text
}

fn bind(source: &Path, target: &str) -> Mount {
    Mount {
        r#type: MountType::Bind.into(),
        source: source.to_str().unwrap().into(),
        target: target.into(),
        ..Mount::default()
    }
}

fn tmpfs(target: &str) -> Mount {
    Mount {
        r#type: MountType::Tmpfs.into(),
        target: target.into(),
        ..Mount::default()
    }
}

/// Returns the built-in OCI runtime and `runc`.
fn engines() -> [OciEngine; 2] {
    [OciEngine::Builtin, OciEngine::Path("/usr/sbin/runc".into())]
}

#[tokio::test]
async fn no_limit_can_be_lifted_from_inside() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let mut config = host.container(&image, &["sleep", "1000"]);
    config.resources.limits = Some(Resources {
        nano_cpus: 500_000_000,
        memory_bytes: 64 << 20,
    });
    config.resources.pids_limit = 50;
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    let limits = || -> Vec<(String, String)> {
        let mut found = Vec::new();
        for group in host.cgroups() {
            let group = group.join(config.owner.as_str());
            for file in fs::read_dir(&group).into_iter().flatten().flatten() {
                let name = file.file_name().into_string().unwrap();
                assert!(!file.file_type().unwrap().is_dir(), "new group {name}");
                if name.contains("limit") || name.contains("max") || name.contains("quota") {
                    let text = fs::read_to_string(file.path()).unwrap_or_default();
                    if !name.contains("usage") && !name.contains("peak") {
                        found.push((name, text));
                    }
                }
            }
        }
        found.sort();
        found
    };
    let before = limits();
    let value = |name: &str| {
        let found = before.iter().find(|(other, _)| other == name);
        found.map(|(_, text)| text.trim().to_owned())
    };
    // The swap limit equals the memory limit. Cgroup v1 reports their sum.
    let swap = value("memory.memsw.limit_in_bytes").or_else(|| value("memory.swap.max"));
    let swap = swap.expect("this kernel counts swap");
    assert!(["134217728", "67108864"].contains(&swap.as_str()), "{swap}");
    let script = "for f in $(busybox find /sys/fs/cgroup /proc/1/root/sys/fs/cgroup -type f); do \
          for v in -1 max 1000000000; do (echo $v > $f) 2>/dev/null && echo wrote $f; done; done; \
        for d in $(busybox find /sys/fs/cgroup -type d); do mkdir $d/new 2>/dev/null && echo made $d/new; done; \
        mkdir /tmp/g; for o in remount,rw remount,bind,rw; do for d in /sys /sys/fs/cgroup /sys/fs/cgroup/*; do \
          mount -o $o $d 2>/dev/null && echo mounted $d; done; done; \
        mount --bind /sys/fs/cgroup /tmp/g 2>/dev/null && echo bound; \
        mount -t cgroup -o memory x /tmp/g 2>/dev/null && echo again; \
        mount -t cgroup2 x /tmp/g 2>/dev/null && echo again; \
        unshare -Ur true 2>/dev/null && echo unshared; \
        test $(busybox find /sys/fs/cgroup -type f | busybox wc -l) -gt 10 && echo done";
    let (_, text) = exec(&runtime, &config, &["sh", "-c", script]).await;
    assert_eq!(text, "done\n");
    assert_eq!(limits(), before);
}

#[tokio::test]
async fn a_process_has_exactly_the_groups_of_its_user() {
    for engine in engines() {
        let mut host = Host::new();
        host.config.oci_runtime = engine.clone();
        let runtime = host.runtime();
        let script = "grep -E '^(Uid|Gid|Groups)' /proc/self/status; echo $HOME";
        for (user, more, uid, gid, groups, home) in [
            ("", None, 0, 0, "0", "/root"),
            ("1234:1234", None, 1234, 1234, "1234", "/tmp"),
            ("web", None, 1234, 1235, "1235 1300", "/tmp"),
            ("4321", Some("more"), 4321, 0, "0 1300", "/"),
        ] {
            let change = |config: &mut ContainerConfig| {
                config.spec.user = user.into();
                config.spec.groups = more.into_iter().map(str::to_owned).collect();
            };
            let expected = format!(
                "Uid:\t{uid}\t{uid}\t{uid}\t{uid}\nGid:\t{gid}\t{gid}\t{gid}\t{gid}\nGroups:\t{groups}\n{home}\n"
            );
            let first = run_script(&host, &runtime, script, change).await;
            let entered = exec_script(&host, &runtime, script, false, change).await;
            for text in [first, entered] {
                assert_eq!(text.replace(" \n", "\n"), expected, "{user:?} {engine:?}");
            }
        }
    }
}

#[tokio::test]
async fn every_user_may_open_the_standard_streams_by_name() {
    let script = "echo 1 > /dev/stdout; echo 2 > /dev/stderr; echo 3 >> /proc/self/fd/1; echo 4 >> /dev/fd/2; \
        echo 5 1<> /dev/stdout >&1; (exec 3< /dev/stdin) && echo 6";
    for engine in engines() {
        let mut host = Host::new();
        host.config.oci_runtime = engine.clone();
        let runtime = host.runtime();
        for (user, tty) in [("", false), ("web", false), ("77:88", false), ("web", true)] {
            let change = |config: &mut ContainerConfig| {
                config.spec.user = user.into();
                config.spec.tty = tty;
            };
            let first = run_script(&host, &runtime, script, change).await;
            let entered = exec_script(&host, &runtime, script, tty, change).await;
            for text in [first, entered] {
                let mut lines: Vec<&str> = text.lines().collect();
                lines.sort_unstable();
                assert_eq!(
                    lines,
                    ["1", "2", "3", "4", "5", "6"],
                    "{user:?} {tty} {engine:?}"
                );
            }
        }
        // Many servers start as root and open their logs after switching user.
        let script = "busybox chroot /host setpriv --reuid 65534 --regid 65534 --clear-groups \
            sh -c 'echo dropped > /proc/self/fd/1; echo too > /proc/self/fd/2'";
        let text = run_script(&host, &runtime, script, |config| {
            config.spec.mounts.push(bind(Path::new("/"), "/host"));
        })
        .await;
        assert!(
            text.contains("dropped\n") && text.contains("too\n"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_working_directory_is_made_below_a_mount_and_where_the_root_is_read_only() {
    for engine in engines() {
        let mut host = Host::new();
        host.config.oci_runtime = engine.clone();
        let runtime = host.runtime();
        for (dir, read_only) in [
            ("/data/a/b", false),
            ("/data/a/b", true),
            ("/new/dir", true),
        ] {
            let change = |config: &mut ContainerConfig| {
                config.spec.dir = dir.into();
                config.spec.user = "web".into();
                config.spec.read_only = read_only;
                config.spec.mounts.push(tmpfs("/data"));
            };
            let text = run_script(&host, &runtime, "pwd; stat -c '%u %g %a' .", change).await;
            assert_eq!(text, format!("{dir}\n0 0 755\n"), "{read_only} {engine:?}");
            let text = exec_script(&host, &runtime, "pwd; touch /x", false, change).await;
            let denied = if read_only { "Read-only" } else { "denied" };
            assert!(text.starts_with(dir) && text.contains(denied), "{text}");
        }
    }
}

#[tokio::test]
async fn a_read_only_bind_covers_what_is_mounted_below_it_and_follows_no_host() {
    let host = Host::new();
    let source = host.dir.path().join("source");
    fs::create_dir_all(source.join("below")).unwrap();
    let none = None::<&str>;
    let below = source.join("below");
    nix::mount::mount(
        none,
        &below,
        Some("tmpfs"),
        nix::mount::MsFlags::empty(),
        none,
    )
    .unwrap();
    let runtime = host.runtime();
    let script = "touch /data/x && echo wrote; touch /data/below/x && echo wrote below; \
        grep /data /proc/self/mountinfo | grep -E 'master|shared'; echo done";
    let text = run_script(&host, &runtime, script, |config| {
        let mut mount = bind(&source, "/data");
        mount.read_only = true;
        config.spec.mounts.push(mount);
    })
    .await;
    nix::mount::umount2(&below, nix::mount::MntFlags::MNT_DETACH).unwrap();
    assert_eq!(text.matches("Read-only file system").count(), 2, "{text}");
    // No other output, in whichever order the two streams arrived.
    assert_eq!(text.lines().count(), 3, "{text}");
}

#[tokio::test]
async fn programs_get_dockers_default_environment() {
    // A strict umask, as an administrator may set for swarmd. Each test runs in its own process.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, 1000, hard).unwrap();
    let host = Host::new();
    let runtime = host.runtime();
    let script = "stat -c '%n %s %a' /.dockerenv; busybox readlink /etc/mtab; ulimit -n; ulimit -Hn; umask; \
        cat /proc/self/oom_score_adj; echo x >&0 && echo both; grep SigIgn /proc/self/status; \
        grep ' /sys ' /proc/self/mountinfo | grep -c 'ro,.* - sysfs sysfs ro'";
    // The second runtime starts after the first has raised the process's soft limit.
    let again = host.runtime();
    let text = run_script(&host, &again, script, |_| {}).await;
    let entered = exec_script(&host, &again, "ulimit -n; ulimit -Hn", false, |_| {}).await;
    drop(runtime);
    let (_, permitted) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    let files = permitted.min(1_048_576);
    assert_eq!(entered, format!("{files}\n{files}\n"));
    let expected = format!(
        "/.dockerenv 0 755\n/proc/mounts\n{files}\n{files}\n0022\n0\nboth\nSigIgn:\t0000000000000000\n1\n"
    );
    assert_eq!(text, expected);
}

type Change<'a> = Box<dyn Fn(&mut ContainerConfig) + 'a>;

#[tokio::test]
async fn creation_errors_name_the_path_and_cause() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let file = host.dir.path().join("file");
    fs::write(&file, "").unwrap();
    let cases: [(&str, Change<'_>, &[&str]); 6] = [
        (
            "a directory over a file",
            Box::new(|config| {
                config
                    .spec
                    .mounts
                    .push(bind(host.dir.path(), "/etc/passwd"))
            }),
            &["/etc/passwd", "Not a directory"],
        ),
        (
            "a file over a directory",
            Box::new(|config| config.spec.mounts.push(bind(&file, "/tmp"))),
            &["/tmp", "is a directory in the image"],
        ),
        (
            "a mount below a file",
            Box::new(|config| config.spec.mounts.push(tmpfs("/etc/passwd/x"))),
            &["/etc/passwd/x", "Not a directory"],
        ),
        (
            "a working directory that is a file",
            Box::new(|config| config.spec.dir = "/etc/passwd".into()),
            &["/etc/passwd", "Not a directory"],
        ),
        (
            "no network",
            Box::new(|config| config.netns = "/run/none".into()),
            &["/run/none", "No such file or directory"],
        ),
        (
            "no user",
            Box::new(|config| config.spec.user = "nobody2".into()),
            &["nobody2", "no matching entries in passwd file"],
        ),
    ];
    for (what, change, words) in cases {
        let mut config = host.container(&image, &["true"]);
        change(&mut config);
        let text = runtime.create(&config).await.unwrap_err().to_string();
        for word in words {
            assert!(text.contains(word), "{what}: {word} not in: {text}");
        }
    }
}

#[tokio::test]
async fn no_working_directory_leads_out_of_the_container() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let config = host.container(&image, &["sleep", "1000"]);
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    // These descriptors may be host directories that are open while a process enters the container.
    for number in 3..20 {
        let dir = format!("/proc/self/fd/{number}");
        let mut first = host.container(&image, &["true"]);
        first.spec.dir.clone_from(&dir);
        let refused = runtime.create(&first).await.unwrap_err().to_string();
        assert!(refused.contains(&dir), "{refused}");
        let entered = ExecConfig {
            command: vec!["pwd".into()],
            dir,
            ..ExecConfig::default()
        };
        let (code, text) = exec_with(&runtime, &config, entered, b"").await;
        assert_eq!(code, 126, "{text}");
    }
}

#[tokio::test]
async fn other_users_of_the_host_find_nothing_of_a_container() {
    let host = Host::new();
    // An earlier release left /var/lib/swarm and /run/swarm world-readable.
    for dir in [host.dir.path(), &host.config.root, &host.config.run] {
        fs::create_dir_all(dir).unwrap();
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let runtime = host.runtime();
    let script = "echo said; echo written > /tmp/file; cat /etc/hosts; exec sleep 1000";
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let mut config = host.container(&image, &["sh", "-c", script]);
    config.spec.user = "web".into();
    config.spec.env = vec!["PASSWORD=secret".into()];
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    let (_, text) = exec(&runtime, &config, &["sh", "-c", "cat /etc/hosts; id -u"]).await;
    assert!(
        text.contains("localhost") && text.ends_with("1234\n"),
        "{text}"
    );
    assert_eq!(
        fs::metadata(&host.config.run).unwrap().mode() & 0o777,
        0o700
    );
    for user in [65534, 1234] {
        let found = std::process::Command::new("find")
            .args([host.config.root.join("containers"), host.config.run.clone()])
            .args(["-mindepth", "1"])
            .uid(user)
            .gid(user)
            .current_dir("/")
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&found.stdout), "", "{user}");
        assert!(!found.stderr.is_empty(), "the walk came that far");
    }
}

#[tokio::test]
async fn the_image_configuration_applies_unless_overridden() {
    let host = Host::new();
    let runtime = host.runtime();
    let config = json!({
        "Env": ["HOME=/data", "PATH=/bin"],
        "Shell": ["/bin/ash", "-c"],
        "Healthcheck": { "Test": ["CMD-SHELL", "test -e /up"], "Interval": 2_000_000_000_u64, "Retries": 5 },
    });
    let layers = [Layer::gzip(&busybox())];
    let (image, _) = host.registry.put_image("configured", config, &layers);
    runtime.pull(&image, None).await.unwrap();
    let health = runtime.image_health(&image).await.unwrap().unwrap();
    assert_eq!(health.test, ["CMD", "/bin/ash", "-c", "test -e /up"]);
    assert_eq!((health.interval.unwrap().seconds, health.retries), (2, 5));

    let config = host.container(&image, &["sleep", "1000"]);
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    let home = |user: &str, env: &str| ExecConfig {
        command: ["sh", "-c", "echo $HOME"].map(String::from).to_vec(),
        user: user.into(),
        env: vec![env.into()],
        ..ExecConfig::default()
    };
    for (user, env, expected) in [
        ("", "A=1", "/data"),
        ("web", "A=1", "/data"),
        ("web", "HOME", "/tmp"),
        ("web", "HOME=", "/tmp"),
    ] {
        let (_, text) = exec_with(&runtime, &config, home(user, env), b"").await;
        assert_eq!(text.trim(), expected, "{user:?} {env}");
    }
}

#[tokio::test]
async fn an_exec_leaves_no_files_and_reports_any_exit_code() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let config = host.container(&image, &["sleep", "1000"]);
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    let files = || {
        let mut found = Vec::new();
        let mut todo = vec![host.config.run.clone()];
        while let Some(dir) = todo.pop() {
            for entry in fs::read_dir(dir).unwrap().flatten() {
                if entry.file_type().unwrap().is_dir() {
                    todo.push(entry.path());
                }
                found.push(entry.path());
            }
        }
        found.sort();
        found
    };
    let before = files();
    // Signal 35 is a real-time signal, for which libraries have no name.
    for (script, code) in [("kill -35 $$", 163), ("kill -9 $$", 137), ("exit 3", 3)] {
        assert_eq!(exec(&runtime, &config, &["sh", "-c", script]).await.0, code);
    }
    assert_eq!(files(), before);
    let mut config = host.container(&image, &["sh", "-c", "kill -35 $$"]);
    config.spec.init = true;
    assert_eq!(run(&runtime, &config).await.0.code, 163);
}

#[tokio::test]
async fn a_program_that_the_kernel_cannot_run_is_named() {
    let host = Host::new();
    let runtime = host.runtime();
    let files = Tar::new()
        .file("bin/text", 0o755, b"echo run by a shell\n")
        .file("bin/script", 0o755, b"#!/not/there\n");
    let layers = [Layer::gzip(&busybox()), Layer::gzip(&files.finish())];
    let (image, _) = host.registry.put_image("odd", json!({}), &layers);
    runtime.pull(&image, None).await.unwrap();
    for (program, expected) in [
        ("text", "exec text: exec format error\n"),
        (
            "/bin/script",
            "exec /bin/script: no such file or directory\n",
        ),
    ] {
        let (exit, text) = run(&runtime, &host.container(&image, &[program])).await;
        assert_eq!((exit.code, text.as_str()), (255, expected));
    }
}
