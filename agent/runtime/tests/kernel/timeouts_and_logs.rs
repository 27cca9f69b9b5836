//! Tests of the container creation timeout and of retained logs. Needs root.

use std::time::Duration;

use futures::StreamExt as _;
use swarm_runtime::{ContainerConfig, LogLine, LogOptions, OciRuntime, Runtime as _, RuntimeError};

use crate::support::{Host, eventually, is_alive};

/// Uses a shim that never responds, like one that is blocked on a dead file server.
#[tokio::test]
async fn a_hanging_container_creation_times_out_and_blocks_nothing() {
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
    host.config.create_timeout = Duration::from_millis(300);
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
        refused.contains("timed out after 0.3 s") && refused.contains("/mnt/dead"),
        "{refused}"
    );
    // No container remains, and garbage collection still works.
    assert_eq!(runtime.list().await.unwrap(), []);
    runtime.collect_garbage(&[]).await.unwrap();
    // The shim may have been killed before it wrote its PID.
    let pid = std::fs::read_to_string(pid).unwrap_or_default();
    let pid = pid.trim().parse().ok();
    eventually("it has ended", || !pid.is_some_and(is_alive));
}

#[tokio::test]
async fn the_log_of_a_removed_container_is_retained_until_it_is_dropped() {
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
    runtime.retain_log(&task, None).await.unwrap();
    // Check after retaining the log, after removing the container, and after a restart.
    assert_eq!(lines(&runtime, &config).await, ["err\n", "out\n"]);
    runtime.remove(&config.owner).await.unwrap();
    assert_eq!(lines(&runtime, &config).await, ["err\n", "out\n"]);
    let runtime = host.runtime();
    assert_eq!(lines(&runtime, &config).await, ["err\n", "out\n"]);
    let logs = runtime.retained_logs().unwrap();
    assert_eq!(logs.pinned(), std::slice::from_ref(&task));
    logs.remove_services(vec![task.service_id]).await.unwrap();
    let options = LogOptions::default();
    let gone = runtime.logs(&config.owner, options).await.err();
    assert!(matches!(gone, Some(RuntimeError::NotFound(_))), "{gone:?}");
}

/// Returns the container's log lines, sorted.
async fn lines(runtime: &OciRuntime, config: &ContainerConfig) -> Vec<String> {
    let log = runtime.logs(&config.owner, LogOptions::default());
    let text = |line: Result<LogLine, _>| String::from_utf8(line.unwrap().data.into()).unwrap();
    let mut lines: Vec<String> = log.await.unwrap().map(text).collect().await;
    lines.sort();
    lines
}
