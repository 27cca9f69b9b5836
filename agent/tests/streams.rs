//! What is read and written, and what never answers. Needs root.

#![allow(clippy::disallowed_methods, reason = "tests may panic")]

mod support;

use std::time::Duration;

use futures::StreamExt as _;
use support::{Host, eventually, is_alive};
use swarm_agent::runtime::{
    ContainerConfig, LogLine, LogOptions, OciRuntime, Runtime as _, RuntimeError,
};

/// A program that never answers, as one that waits for a dead file server.
#[tokio::test]
async fn a_container_that_cannot_be_made_in_time_holds_up_nobody() {
    use std::os::unix::fs::PermissionsExt;
    let mut host = Host::new();
    let image = host.serve_busybox();
    let working = host.runtime();
    working.pull(&image, None).await.unwrap();
    let stuck = host.dir.path().join("stuck");
    let pid = host.dir.path().join("pid");
    let script = format!("#!/bin/sh\necho $$ > {}\nexec sleep 1000\n", pid.display());
    std::fs::write(&stuck, script).unwrap();
    std::fs::set_permissions(&stuck, std::fs::Permissions::from_mode(0o755)).unwrap();
    host.config.shim_exe = stuck;
    host.config.make_within = Duration::from_millis(300);
    let runtime = host.runtime();
    let mut config = host.container(&image, &["true"]);
    config.spec.mounts.push(swarm_proto::v1::Mount {
        r#type: swarm_proto::v1::MountType::Bind.into(),
        source: "/mnt/dead".into(),
        target: "/x".into(),
        ..Default::default()
    });
    let refused = runtime.create(&config).await.unwrap_err().to_string();
    assert!(
        refused.contains("not made within 0.3 s") && refused.contains("/mnt/dead"),
        "{refused}"
    );
    // Nothing is left of it, and images are collected.
    assert_eq!(runtime.list().await.unwrap(), []);
    runtime.collect_garbage(&[]).await.unwrap();
    // It may not even have come so far as to say who it is.
    let pid = std::fs::read_to_string(pid).unwrap_or_default();
    let pid = pid.trim().parse().ok();
    eventually("it has ended", || !pid.is_some_and(is_alive));
}

#[tokio::test]
async fn the_log_of_a_removed_container_is_kept_until_it_is_dropped() {
    let host = Host::new();
    let runtime = host.runtime();
    let script = "echo out; echo err >&2; exit 1";
    let config = host.container(&host.serve_busybox(), &["sh", "-c", script]);
    runtime.pull(&config.spec.image, None).await.unwrap();
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    runtime.wait(&config.owner).await.unwrap();
    let task = swarm_proto::v1::Task {
        id: config.owner.to_string(),
        service_id: "s".into(),
        slot: 1,
        ..Default::default()
    };
    runtime.keep_log(&task).await.unwrap();
    // Between the two steps, after them, and after a restart.
    assert_eq!(lines(&runtime, &config).await, ["err\n", "out\n"]);
    runtime.remove(&config.owner).await.unwrap();
    assert_eq!(lines(&runtime, &config).await, ["err\n", "out\n"]);
    let runtime = host.runtime();
    assert_eq!(lines(&runtime, &config).await, ["err\n", "out\n"]);
    assert_eq!(runtime.kept_logs(), std::slice::from_ref(&task));
    runtime.drop_logs(&[task.id]).await.unwrap();
    let options = LogOptions::default();
    let gone = runtime.logs(&config.owner, options).await.err();
    assert!(matches!(gone, Some(RuntimeError::NotFound(_))), "{gone:?}");
}

/// What the container has said, in the order of the alphabet.
async fn lines(runtime: &OciRuntime, config: &ContainerConfig) -> Vec<String> {
    let log = runtime.logs(&config.owner, LogOptions::default());
    let text = |line: Result<LogLine, _>| String::from_utf8(line.unwrap().data.into()).unwrap();
    let mut lines: Vec<String> = log.await.unwrap().map(text).collect().await;
    lines.sort();
    lines
}
