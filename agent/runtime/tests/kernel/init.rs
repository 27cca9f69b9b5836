//! Containers with `--init`.

use std::fs;
use std::time::Duration;

use serde_json::json;
use swarm_proto::v1::{Mount, MountType};
use swarm_runtime::{ContainerConfig, OciEngine, Runtime};

use crate::runtime::{start, wait_for_line};
use crate::support::{Host, Layer, Tar, busybox, exec, output, run};

fn with_init(host: &Host, image: &str, command: &[&str]) -> ContainerConfig {
    let mut config = host.container(image, command);
    config.spec.init = true;
    config
}

/// Serves busybox with a further layer.
fn serve(host: &Host, files: Tar) -> String {
    let layers = [Layer::gzip(&busybox()), Layer::gzip(&files.finish())];
    host.registry.put_image("init", json!({}), &layers).0
}

#[tokio::test]
async fn pid_1_is_a_program_of_the_container_and_shows_nothing_of_the_host() {
    let script = r#"
        echo logged >/proc/1/fd/1
        tr '\0' '\n' </proc/1/environ | grep COLOR
        tr '\0' ' ' </proc/1/cmdline | head -c 26; echo
        cat /proc/1/comm; readlink /proc/1/exe; echo $(ls /proc/1/fd)
        awk '$6 ~ "^/" && !seen[$6]++ { print $6 }' /proc/1/maps
        awk '/docker-init/ { print $4, $5, substr($6, 1, 2) }' /proc/1/mountinfo
        rights() { grep -E '^(Uid|Gid|Groups|Cap|Seccomp|NoNewPrivs)' /proc/$1/status; }
        test "$(rights 1)" = "$(rights $$)" && echo same rights"#;
    let expected = "logged\nCOLOR=red\n/sbin/docker-init -- sh -c\n\
        docker-init\n/usr/sbin/docker-init\n0 1 2\n/usr/sbin/docker-init\n\
        /docker-init /usr/sbin/docker-init ro\nsame rights\n";
    for engine in [OciEngine::Builtin, OciEngine::Path("/usr/sbin/runc".into())] {
        let mut host = Host::new();
        host.config.oci_runtime = engine;
        let runtime = host.runtime();
        let image = serve(&host, Tar::new().symlink("sbin", "usr/sbin"));
        runtime.pull(&image, None).await.unwrap();
        for user in ["root", "web"] {
            let mut config = with_init(&host, &image, &["sh", "-c", script]);
            config.spec.user = user.to_owned();
            config.spec.env = vec!["COLOR=red".to_owned()];
            config.spec.read_only = true;
            assert_eq!(run(&runtime, &config).await.1, expected, "{user}");
        }
    }
}

#[tokio::test]
async fn the_command_is_found_and_ends_as_with_dockers_init() {
    let host = Host::new();
    let runtime = host.runtime();
    let files = Tar::new()
        .file("usr/bin/text", 0o644, b"")
        .file("bin/text", 0o755, b"echo $0 $1; exit 4\n")
        .file("usr/bin/denied", 0o644, b"");
    let image = serve(&host, files);
    runtime.pull(&image, None).await.unwrap();
    let orphan = "pid=$(sleep 0 & echo $!); while test -e /proc/$pid; do sleep 0.01; done";
    let wait = "while :; do sleep 0.01; done";
    let cases: [(&[&str], i32, &str); 7] = [
        (&["text", "one"], 4, "/bin/text one\n"),
        (
            &["nil"],
            127,
            "exec nil failed: No such file or directory\n",
        ),
        (&["denied"], 126, "exec denied failed: Permission denied\n"),
        (&["/etc"], 126, "exec /etc failed: Permission denied\n"),
        (&["sh", "-c", orphan], 0, ""),
        (
            &["sh", "-c", &format!("kill -ABRT 1; kill 1; {wait}")],
            143,
            "",
        ),
        (
            &["grep", "SigBlk", "/proc/self/status"],
            0,
            "\t0000000000000000\n",
        ),
    ];
    for (command, code, ending) in cases {
        let (exit, text) = run(&runtime, &with_init(&host, &image, command)).await;
        assert!(
            exit.code == code && text.ends_with(ending),
            "{command:?}: {exit:?} {text}"
        );
    }
    let in_foreground = "{ print $5 == $1, $8 == $1 }";
    let mut config = with_init(&host, &image, &["awk", in_foreground, "/proc/self/stat"]);
    config.spec.tty = true;
    assert_eq!(run(&runtime, &config).await.1.trim(), "1 1");
}

#[tokio::test]
async fn a_variable_sends_signals_to_the_whole_process_group() {
    let host = Host::new();
    let runtime = host.runtime();
    // The outer shell runs its trap only after the inner one has ended.
    let script = "trap 'exit 9' TERM; sh -c 'trap \"echo inner; exit\" TERM; echo ready; while :; do sleep 0.01; done'";
    let mut config = with_init(&host, &host.serve_busybox(), &["sh", "-c", script]);
    config.spec.env = vec!["TINI_KILL_PROCESS_GROUP=1".to_owned()];
    start(&runtime, &config).await;
    wait_for_line(&runtime, &config, "ready").await;
    let stopped = runtime.stop(&config.owner, Duration::from_secs(20)).await;
    assert_eq!(stopped.unwrap().code, 9);
    assert!(output(&runtime, &config).await.contains("inner"));
}

#[tokio::test]
async fn each_container_has_its_own_copy_and_a_mount_at_sbin_is_left_alone() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    let sbin = tempfile::tempdir().unwrap();
    let mut devices = Vec::new();
    for target in ["/sbin", "/other"] {
        let mut config = with_init(&host, &image, &["sh", "-c", "echo ready; sleep 1000"]);
        config.spec.mounts.push(Mount {
            r#type: MountType::Bind.into(),
            source: sbin.path().display().to_string(),
            target: target.to_owned(),
            ..Mount::default()
        });
        start(&runtime, &config).await;
        wait_for_line(&runtime, &config, "ready").await;
        let (code, device) = exec(&runtime, &config, &["stat", "-Lc%d", "/proc/1/exe"]).await;
        assert_eq!(code, 0, "{device}");
        devices.push(device);
    }
    assert_ne!(devices[0], devices[1]);
    assert_eq!(fs::read_dir(sbin.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_shared_pid_namespace_gets_no_init() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    let mut config = with_init(&host, &image, &["sh", "-c", "echo $$; ls /sbin"]);
    config.host.pid_mode = "host".to_owned();
    let pid = start(&runtime, &config).await;
    runtime.wait(&config.owner).await.unwrap();
    let text = output(&runtime, &config).await;
    assert!(text.lines().any(|line| line == pid.to_string()), "{text}");
    assert!(!text.contains("docker-init"), "{text}");
}
