//! Stack files written for `docker stack deploy`: what is dropped with a warning, and where errors
//! point.

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

/// Deploys a service `s_a` with the further `lines`. Returns the exit status and all output.
fn deploy(cluster: &Cluster, flags: &str, lines: &str) -> Result<(Option<i32>, String)> {
    let text = format!("services:\n  a:\n    image: nginx\n    scale: 0\n{lines}");
    std::fs::write(cluster.dir("h1").join("s.yaml"), text)?;
    let command = format!("swarm stack deploy {flags} -c s.yaml s >&2");
    cluster.attempt("h1", &command)
}

#[test]
fn denied_privileges_are_dropped_and_a_manager_s_error_names_its_line() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let is_privileged = || {
        let shown = cluster.cli("h1", "service inspect s_a");
        shown.map(|shown| shown.contains("\"Privileged\": true"))
    };
    let lines = "    privileged: true\n    ports: ['20000-21000:20000-21000/udp']\n";
    for flags in ["--dry-run", "--detach"] {
        let (code, output) = deploy(&cluster, flags, lines)?;
        let warning = "s.yaml:5: services.a.privileged: is ignored";
        ensure!(code == Some(0) && output.contains(warning), "{output}");
    }
    ensure!(!is_privileged()?);
    cluster.cli("h1", "cluster update --allow privileged")?;
    let (code, output) = deploy(&cluster, "--detach", lines)?;
    ensure!(code == Some(0) && is_privileged()?, "{output}");

    for (lines, place) in [
        ("    hostname: a..b\n", "s.yaml:5: services.a.hostname: "),
        (
            "    deploy:\n      placement:\n        constraints:\n          - node.role=manager\n",
            "s.yaml:8: services.a.deploy.placement.constraints: ",
        ),
        (
            "    secrets: [key]\nsecrets: {key: {external: true}}\n",
            "s.yaml:5: services.a.secrets: ",
        ),
    ] {
        let (code, output) = deploy(&cluster, "--dry-run", lines)?;
        ensure!(code == Some(1) && output.contains(place), "{output}");
    }
    Ok(())
}

#[test]
#[ignore = "needs docker"]
fn stack_file_sets_the_network_policy() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let deploy = |command: &str, options: &str| {
        let services = "{web: {image: nginx, deploy: {replicas: 0}}}";
        let file = format!(
            "{{version: '3.8', services: {services}, networks: {{default: {{driver_opts: {{{options}}}}}}}}}"
        );
        cluster.script(
            "h1",
            &format!("echo \"{file}\" | {command} stack deploy -d -c - shop"),
        )
    };
    let has = |rules: &str| {
        let shown = cluster.cli("h1", "network inspect -f '{{json .Policy}}' shop_default")?;
        let has = |rule| shown.replace("\\u003e", ">").contains(rule);
        ensure!(
            ["a->web:80", "b->web", "c->web"]
                .iter()
                .all(|rule| has(rule) == rules.contains(rule)),
            "{shown}"
        );
        Ok(())
    };
    deploy("docker", "swarm.allow: 'a->web:80, b->web'")?;
    has("a->web:80 b->web")?;
    deploy("swarm", "swarm.allow: 'c->web'")?;
    has("c->web")?;
    cluster.cli("h1", "stack rollback shop")?;
    has("a->web:80 b->web")?;
    deploy("swarm", "")?;
    has("a->web:80 b->web")?;
    ensure!(deploy("swarm", "swarm.allow: web").is_err());
    Ok(())
}

#[test]
#[ignore = "needs docker"]
fn redeploying_the_same_file_with_either_cli_replaces_nothing() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let file = "{version: '3.8',
        services: {web: {image: nginx, secrets: [key], configs: [page]}, plain: {image: nginx, networks: [own]}},
        networks: {own: {external: true, name: host}},
        secrets: {key: {file: ./key}}, configs: {page: {file: ./page}}}";
    cluster.script(
        "h1",
        &format!("echo a | tee key >page; echo \"{file}\" >c.yml"),
    )?;
    let deploy = |command: &str| {
        let line = format!("{command} stack deploy --detach=false -c c.yml shop");
        cluster.script("h1", &format!("{line} >&2 && swarm stack ps -q shop"))
    };
    let tasks = deploy("swarm")?;
    for command in ["docker", "docker", "swarm"] {
        assert_eq!(deploy(command)?, tasks, "{command}");
    }
    cluster.script("h1", "echo b >key")?;
    let refused = deploy("docker").expect_err("Docker's secrets never change");
    ensure!(
        refused.to_string().contains("only updates to Labels"),
        "{refused}"
    );
    Ok(())
}

#[test]
fn a_rename_without_prune_is_refused() -> Result<()> {
    let cluster = Cluster::up(1)?;
    for (name, volume, flags, is_refused) in [
        ("db", "rows", "--detach", false),
        ("postgres", "rows", "--dry-run", true),
        ("postgres", "rows", "--detach", true),
        ("postgres", "rows", "--dry-run --prune", false),
        ("postgres", "other", "--dry-run", false),
    ] {
        let service = format!("{{image: postgres, volumes: ['{volume}:/data']}}");
        let file = format!("{{services: {{{name}: {service}}}, volumes: {{{volume}: }}}}");
        let script = format!("echo \"{file}\" | swarm stack deploy {flags} -c - shop");
        let (code, errors) = cluster.attempt("h1", &script)?;
        let has_edits = errors.contains("with --prune") && errors.contains("consistency=overlap");
        ensure!(
            code == Some(i32::from(is_refused)) && has_edits == is_refused,
            "{script}: {errors}"
        );
    }
    Ok(())
}

#[test]
fn a_restriction_that_the_cluster_cannot_apply_fails_the_deployment() -> Result<()> {
    let cluster = Cluster::up(1)?;
    cluster.cli("h1", "network create -d overlay open")?;
    cluster.cli("h1", "network create -d overlay --internal closed")?;
    cluster.cli("h1", "cluster update --allow privileged")?;
    let external =
        |name| format!("networks: {{default: {{name: {name}, external: true, internal: true}}}}");
    for (lines, error) in [
        (&*external("open"), "open is not internal"),
        (
            "    security_opt: [apparmor=strict]",
            "--allow security-opt",
        ),
        (
            "    privileged: true\n    cap_drop: [ALL]",
            "s.yaml:6: services.a.cap_drop: ",
        ),
        (
            "    network_mode: none\n    x-routes: ['a.example:80']",
            "cannot have routes",
        ),
    ] {
        let (code, output) = deploy(&cluster, "--detach", lines)?;
        ensure!(code == Some(1) && output.contains(error), "{output}");
    }
    let (code, output) = deploy(&cluster, "--detach", &external("closed"))?;
    ensure!(code == Some(0), "{output}");
    for (command, error) in [
        (
            "service update --network-add none s_a",
            "cannot be combined",
        ),
        (
            "service create --network none --network host nginx",
            "cannot be combined",
        ),
        (
            "service create --network none -p 80:80 nginx",
            "cannot publish",
        ),
        (
            "service create --security-opt label=level:s0:c1 nginx",
            "no SELinux labels",
        ),
        (
            "network create -d overlay -o com.docker.network.bridge.enable_icc=false n",
            "swarm.allow",
        ),
    ] {
        let (code, output) = cluster.attempt("h1", &format!("swarm {command}"))?;
        ensure!(code == Some(1) && output.contains(error), "{output}");
    }
    Ok(())
}
