//! Nodes, services and overlay networks.

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn the_docker_command_drives_a_cluster() {
    let engine = Engine::start().await;
    let mode = std::fs::metadata(engine.socket())
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o660);
    let version = [
        "version",
        "--format",
        "{{.Server.APIVersion}} {{.Server.MinAPIVersion}}",
    ];
    assert_eq!(engine.docker(&version).await, "1.50 1.24");
    assert_eq!(
        engine.refused(&["node", "ls"]).await,
        "Error response from daemon: This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    );

    let made = engine.init().await;
    assert!(
        made.starts_with("Swarm initialized: current node ("),
        "{made}"
    );
    assert!(
        made.contains("docker swarm join --token SWMTKN-1-"),
        "{made}"
    );
    let again = engine.refused(&["swarm", "init"]).await;
    assert!(
        again.contains("This node is already part of a swarm. Use \"docker swarm leave\""),
        "{again}"
    );
    let node = [
        "node",
        "ls",
        "--format",
        "{{.Hostname}} {{.Status}} {{.ManagerStatus}} {{.Self}}",
    ];
    assert_eq!(engine.docker(&node).await, "h1 Ready Leader true");
    let info = [
        "info",
        "--format",
        "{{.Swarm.LocalNodeState}} {{.Swarm.Managers}} {{.Name}}",
    ];
    assert_eq!(engine.docker(&info).await, "active 1 h1");
    let token = engine
        .docker(&["swarm", "join-token", "-q", "worker"])
        .await;
    let rotated = engine
        .docker(&["swarm", "join-token", "--rotate", "-q", "worker"])
        .await;
    assert!(rotated.starts_with("SWMTKN-1-") && rotated != token);
    assert_eq!(
        engine
            .docker(&["swarm", "update", "--task-history-limit", "3"])
            .await,
        "Swarm updated."
    );
    engine
        .docker(&["node", "update", "--label-add", "zone=a", "h1"])
        .await;
    assert_eq!(
        engine
            .docker(&[
                "node",
                "inspect",
                "self",
                "--format",
                "{{.Spec.Labels.zone}}"
            ])
            .await,
        "a"
    );

    networks(&engine).await;
    services(&engine).await;

    let left = engine.docker(&["swarm", "leave", "--force"]).await;
    assert_eq!(left, "Node left the swarm.");
    assert_eq!(
        engine
            .docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"])
            .await,
        "inactive"
    );
    engine.stop().await;
}

async fn networks(engine: &Engine) {
    let id = engine
        .docker(&[
            "network",
            "create",
            "-d",
            "overlay",
            "--attachable",
            "--subnet",
            "10.50.1.0/24",
            "--label",
            "a=b",
            "my-net",
        ])
        .await;
    assert_eq!(id.len(), 25);
    let format =
        "{{.Id}} {{.Scope}} {{.Attachable}} {{(index .IPAM.Config 0).Subnet}} {{.Labels.a}}";
    assert_eq!(
        engine
            .docker(&["network", "inspect", "my-net", "--format", format])
            .await,
        format!("{id} swarm true 10.50.1.0/24 b")
    );
    let taken = engine
        .refused(&["network", "create", "-d", "overlay", "my-net"])
        .await;
    assert_eq!(
        taken,
        "Error response from daemon: network with name my-net already exists"
    );
    let list = [
        "network",
        "ls",
        "--filter",
        "driver=overlay",
        "--format",
        "{{.Name}}",
    ];
    assert_eq!(engine.docker(&list).await, "my-net");
    let missing = engine.refused(&["network", "inspect", "nosuch"]).await;
    assert!(missing.ends_with("network nosuch not found"), "{missing}");
}

async fn services(engine: &Engine) {
    // Without -d, the command returns once all tasks have been running for a while.
    let made = engine
        .docker(&[
            "service",
            "create",
            "--name",
            "web",
            "--replicas",
            "2",
            "--network",
            "my-net",
            "--update-monitor",
            "1s",
            "--label",
            "tier=front",
            "--env",
            "A=1",
            "--host",
            "db:10.0.0.9",
            "--no-resolve-image",
            "nginx:1",
        ])
        .await;
    assert!(made.contains("converged"), "{made}");
    let list = [
        "service",
        "ls",
        "--format",
        "{{.Name}} {{.Mode}} {{.Replicas}} {{.Image}}",
    ];
    assert_eq!(engine.docker(&list).await, "web replicated 2/2 nginx:1");
    let tasks = [
        "service",
        "ps",
        "web",
        "--format",
        "{{.Name}} {{.Node}} {{.DesiredState}}",
    ];
    assert_eq!(
        engine.docker(&tasks).await,
        "web.1 h1 Running\nweb.2 h1 Running"
    );
    let taken = engine
        .refused(&[
            "service",
            "create",
            "-d",
            "--no-resolve-image",
            "--name",
            "web",
            "nginx",
        ])
        .await;
    assert!(
        taken.contains("rpc error: code = AlreadyExists desc = name conflicts with an existing object: service web already exists"),
        "{taken}"
    );

    let version = [
        "service",
        "inspect",
        "web",
        "--format",
        "{{.Version.Index}}",
    ];
    let before = engine.docker(&version).await;
    let updated = engine
        .docker(&[
            "service",
            "update",
            "--env-add",
            "B=2",
            "--no-resolve-image",
            "web",
        ])
        .await;
    assert!(updated.contains("converged"), "{updated}");
    assert_ne!(engine.docker(&version).await, before);
    let env = [
        "service",
        "inspect",
        "web",
        "--format",
        "{{.Spec.TaskTemplate.ContainerSpec.Env}}",
    ];
    // The CLI sends the variables in arbitrary order.
    let both = engine.docker(&env).await;
    assert!(both.contains("A=1") && both.contains("B=2"), "{both}");
    engine.docker(&["service", "rollback", "-d", "web"]).await;
    assert_eq!(engine.docker(&env).await, "[A=1]");
    engine.docker(&["service", "scale", "-d", "web=3"]).await;
    let pretty = engine
        .docker(&["service", "inspect", "--pretty", "web"])
        .await;
    assert!(
        pretty.contains("Replicas:\t3") && pretty.contains("my-net"),
        "{pretty}"
    );

    let file = engine.dir.path().join("secret");
    std::fs::write(&file, "x").unwrap();
    let file = file.to_string_lossy();
    engine.docker(&["secret", "create", "s", &file]).await;
    let listed = engine
        .docker(&["secret", "ls", "--format", "{{.Name}}"])
        .await;
    assert_eq!(listed, "s");
    assert_eq!(engine.docker(&["secret", "rm", "s"]).await, "s");
    let in_use = engine.refused(&["network", "rm", "my-net"]).await;
    assert!(in_use.contains("is in use by service"), "{in_use}");
    assert_eq!(engine.docker(&["service", "rm", "web"]).await, "web");
    // The CLI truncates times to seconds, so end the range one second in the future.
    let events = [
        "events",
        "--since",
        "1h",
        "--until=-1s",
        "--filter",
        "type=service",
        "--format",
        "{{.Action}}",
    ];
    let events = engine.docker(&events).await;
    assert!(
        events.starts_with("create") && events.ends_with("remove"),
        "{events}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn service_writes_say_once_that_a_directory_holds_the_service() {
    let engine = Engine::start().await;
    engine.init().await;
    engine
        .runtime
        .change(|state| state.volumes = vec!["/data".to_owned()]);
    let warnings = async |command: &str| {
        let output = engine.output(&Vec::from_iter(command.split(' '))).await;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "docker {command}: {errors}");
        errors
    };
    let create = "service create -d --no-resolve-image --replicas 0 --name db postgres";
    assert!(!warnings(create).await.contains("VOLUME"));
    let said = warnings("service update -d --mount-add type=bind,src=/srv/db,dst=/d db").await;
    assert!(
        said.contains("service db: it now stays on its node"),
        "{said}"
    );
    let said = warnings("service update -d --env-add A=1 db").await;
    assert!(!said.contains("stays"), "{said}");
    engine.stop().await;
}
