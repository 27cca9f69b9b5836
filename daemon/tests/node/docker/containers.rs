//! Standalone containers.

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn the_docker_command_runs_containers() {
    let engine = Engine::start().await;
    let missing = engine
        .refused(&["run", "--pull", "never", "nginx", "serve"])
        .await;
    assert!(missing.contains("No such image: nginx"), "{missing}");
    engine.runtime.change(|state| {
        state.images.insert("nginx".to_owned());
    });

    let id = engine
        .docker(&[
            "run",
            "-d",
            "--name",
            "web",
            "-p",
            "8080:80",
            "-v",
            "data:/data",
            "-e",
            "A=1",
            "--label",
            "a=b",
            "nginx",
            "serve",
        ])
        .await;
    assert_eq!(id.len(), 64);
    let ps = [
        "ps",
        "--format",
        "{{.ID}} {{.Names}} {{.Image}} {{.State}} {{.Ports}} {{.Command}}",
    ];
    assert_eq!(
        engine.docker(&ps).await,
        format!(
            "{} web nginx running 0.0.0.0:8080->80/tcp, [::]:8080->80/tcp \"serve\"",
            &id[..12]
        )
    );
    let format = "{{.State.Running}} {{.Config.Env}} {{.HostConfig.NetworkMode}} {{.NetworkSettings.IPAddress}} {{(index .Mounts 0).Name}}";
    assert_eq!(
        engine.docker(&["inspect", "web", "--format", format]).await,
        "true [A=1] bridge 172.17.0.2 data"
    );
    assert_eq!(engine.docker(&["volume", "ls", "-q"]).await, "data");
    let running = engine.refused(&["rm", "web"]).await;
    assert!(
        running
            .contains("container is running: stop the container before removing or force remove"),
        "{running}"
    );
    let taken = engine
        .refused(&["create", "--name", "web", "nginx", "serve"])
        .await;
    assert!(taken.contains("is already in use by container"), "{taken}");
    assert_eq!(engine.docker(&["pause", "web"]).await, "web");
    assert_eq!(
        engine
            .docker(&["ps", "--filter", "status=paused", "-q"])
            .await,
        id[..12]
    );
    engine.docker(&["unpause", "web"]).await;
    assert_eq!(engine.docker(&["rename", "web", "api"]).await, "");
    assert_eq!(engine.docker(&["stop", "api"]).await, "api");
    let status = engine
        .docker(&["ps", "-a", "--format", "{{.Names}} {{.Status}}"])
        .await;
    assert!(status.starts_with("api Exited (143)"), "{status}");
    assert_eq!(engine.docker(&["rm", "-v", "api"]).await, "api");
    assert_eq!(engine.docker(&["ps", "-aq"]).await, "");

    // `run` waits for the container and exits with its exit code.
    engine.runtime.change(|state| state.exit_at_once = Some(7));
    let ended = engine.output(&["run", "--rm", "nginx", "false"]).await;
    assert_eq!(
        ended.status.code(),
        Some(7),
        "{}",
        String::from_utf8_lossy(&ended.stderr)
    );
    assert_eq!(engine.docker(&["ps", "-aq"]).await, "");

    let network = engine
        .docker(&["network", "create", "--subnet", "172.30.0.0/16", "mine"])
        .await;
    assert_eq!(network.len(), 64);
    let names = engine
        .docker(&["network", "ls", "--format", "{{.Name}}"])
        .await;
    for name in ["bridge", "host", "none", "mine"] {
        assert!(names.lines().any(|line| line == name), "{names}");
    }
    let fixed = engine.refused(&["network", "rm", "bridge"]).await;
    assert!(
        fixed.contains("bridge is a pre-defined network and cannot be removed"),
        "{fixed}"
    );
    assert_eq!(engine.docker(&["network", "rm", "mine"]).await, "mine");
    assert_eq!(engine.docker(&["volume", "rm", "data"]).await, "data");
    // `--until` has a resolution of seconds, so round up to include the current second.
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let until = (now + 1).to_string();
    let events = [
        "events",
        "--since",
        "1h",
        "--until",
        &until,
        "--filter",
        "container=web",
        "--format",
        "{{.Action}}",
    ];
    let events = engine.docker(&events).await;
    assert!(
        events.starts_with("create\nstart") || events.contains("start"),
        "{events}"
    );
    engine.stop().await;
}
