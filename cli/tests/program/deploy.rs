//! `swarm deploy`: what it finds by itself, its defaults, and the tables that show its stack.

use std::fs;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

const FILE: &str = "services:
  storefront:
    image: registry.example.com/a-long-team-name/storefront:2026-01-02.${BUILD}
    env_file: app.env
    ports: ['8080:80', '5433:5432']
    volumes: ['./site.conf:/etc/site.conf:ro']
    deploy: {update_config: {monitor: 1ms}}
";

/// Writes a project into the directory "My.Shop" of h1.
fn write_project(cluster: &Cluster) -> Result<()> {
    let dir = cluster.dir("h1").join("My.Shop");
    fs::create_dir_all(dir.join("src"))?;
    for (name, text) in [
        ("compose.yaml", FILE),
        (
            "compose.override.yaml",
            "services: {storefront: {hostname: overridden}}",
        ),
        (".env", "BUILD=7"),
        (
            "app.env",
            "GREETING=\"Hello there\" # shown on the first page",
        ),
        ("site.conf", ""),
    ] {
        fs::write(dir.join(name), text)?;
    }
    Ok(())
}

#[test]
fn deploy_finds_the_project_waits_and_ends_with_its_urls() -> Result<()> {
    let cluster = Cluster::up(1)?;
    write_project(&cluster)?;
    let deploy = |flags: &str| {
        let script = format!("cd My.Shop/src; swarm deploy --resolve-image never {flags}");
        cluster.script("h1", &script)
    };
    let plan: serde_json::Value = serde_json::from_str(&deploy("--dry-run --format json")?)?;
    ensure!(plan.to_string().contains("myshop_storefront"), "{plan}");

    let output = deploy("2>&1")?;
    ensure!(
        output.contains("deployment 1 of myshop succeeded"),
        "{output}"
    );
    ensure!(
        output.contains("myshop_storefront: http://127.0.0.1:8080\n"),
        "{output}"
    );
    ensure!(
        !output.contains("docker stack") && !output.contains("configs"),
        "{output}"
    );
    let spec = cluster.cli("h1", "service inspect myshop_storefront")?;
    for text in ["overridden", "2026-01-02.7", "GREETING=Hello there\""] {
        ensure!(spec.contains(text), "{text}: {spec}");
    }
    for line in [
        "service ls",
        "stack services myshop",
        "stack ps myshop",
        "stack history myshop",
        "node ls",
    ] {
        let on_terminal = format!("script -qec 'swarm {line} 2>/dev/null' /dev/null </dev/null");
        let table = cluster.script("h1", &on_terminal)?;
        ensure!(table.lines().count() > 1, "{table}");
        ensure!(table.lines().all(|it| it.chars().count() <= 100), "{table}");
        for flags in ["", "--format table"] {
            let piped = cluster.cli("h1", &format!("{line} {flags}"))?;
            assert_eq!(piped.lines().count(), 2, "{piped}");
        }
    }
    for line in ["stack history myshop", "node ls"] {
        let table = cluster.cli("h1", line)?;
        ensure!(table.lines().all(|it| it.chars().count() <= 100), "{table}");
    }
    assert_eq!(
        cluster.cli("h1", "service ls | grep 8080 | awk '{print $2, $3, $5}'")?,
        "myshop_storefront replicated registry.example.com/a-long-team-name/storefront:2026-01-02.7\n"
    );
    cluster.cli("h1", "stack rm myshop")?;
    let named = deploy("--dry-run other")?;
    ensure!(named.contains("create service other_storefront"), "{named}");
    Ok(())
}

#[test]
fn a_found_project_gets_its_variables_from_a_pipe() -> Result<()> {
    let cluster = Cluster::up(1)?;
    write_project(&cluster)?;
    let piped = "cd My.Shop/src; echo BUILD=9 | swarm";
    let config = cluster.script("h1", &format!("{piped} stack config --env-file /dev/stdin"))?;
    let deploy = format!("{piped} deploy --detach --resolve-image never --env-file /dev/stdin");
    cluster.script("h1", &deploy)?;
    let spec = cluster.cli("h1", "service inspect myshop_storefront")?;
    for text in [config, spec] {
        ensure!(
            text.contains("2026-01-02.9") && text.contains("overridden"),
            "{text}"
        );
    }
    Ok(())
}

#[test]
fn the_name_and_the_variables_follow_the_shell_as_in_compose() -> Result<()> {
    let cluster = Cluster::up(1)?;
    write_project(&cluster)?;
    cluster.script(
        "h1",
        "ln -s My.Shop current; echo COMPOSE_PROJECT_NAME=live >live.env; echo BUILD=1 >build.env",
    )?;
    for (start, expected) in [
        ("cd current;", "current"),
        ("cd current/src;", "current"),
        ("cd My.Shop; PWD=/ ", "myshop"),
        (
            "cd current; COMPOSE_ENV_FILES=../build.env,../live.env",
            "live",
        ),
        (
            "cd My.Shop; (echo; echo COMPOSE_PROJECT_NAME=other) >>.env;",
            "other",
        ),
        (
            "cd My.Shop; BUILD=1 COMPOSE_DISABLE_ENV_FILE=true",
            "myshop",
        ),
    ] {
        let script = format!("{start} swarm deploy --dry-run --resolve-image never");
        let plan = cluster.script("h1", &script)?;
        let step = format!("create service {expected}_storefront");
        ensure!(plan.contains(&step), "{start}: {plan}");
    }
    Ok(())
}

#[test]
fn only_deploy_rolls_back_by_default() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let deploy = |command: &str, role: &str| {
        let deploy = format!(
            "{{placement: {{constraints: [node.role=={role}]}}, update_config: {{monitor: 1ms}}}}"
        );
        let file = format!("{{name: shop, services: {{web: {{image: nginx, deploy: {deploy}}}}}}}");
        let script = format!("echo '{file}' | swarm {command} -c - --resolve-image never");
        let (code, errors) = cluster.attempt("h1", &script)?;
        let has_it = cluster
            .cli("h1", "service inspect -f '{{json .Spec}}' shop_web")?
            .contains(role);
        anyhow::Ok((code, has_it, errors))
    };
    assert_eq!(deploy("deploy", "manager")?.0, Some(0));
    for (command, code, stays) in [
        ("deploy --timeout 1s", 1, false),
        ("deploy --timeout 1s --rollback-on-failure=false", 1, true),
        ("deploy --detach", 0, true),
        ("stack deploy shop", 0, true),
    ] {
        let (found, has_it, errors) = deploy(command, "worker")?;
        assert_eq!((found, has_it), (Some(code), stays), "{command}: {errors}");
    }
    Ok(())
}

#[test]
fn a_relative_bind_mount_gets_a_warning_if_it_may_leave_the_machine() -> Result<()> {
    let cluster = Cluster::up(2)?;
    write_project(&cluster)?;
    let dry_run = "cd My.Shop; swarm deploy --dry-run --resolve-image never";
    let (_, errors) = cluster.attempt("h1", dry_run)?;
    ensure!(
        errors.contains("compose.yaml:6: ") && errors.contains("`configs`"),
        "{errors}"
    );
    let device = "{services: {web: {image: nginx, volumes: [conf:/conf]}}, volumes: {conf: {driver_opts: {type: none, o: bind, device: ./conf}}}}";
    let script = format!("echo '{device}' | swarm deploy -c - --dry-run --resolve-image never a");
    let (_, errors) = cluster.attempt("h1", &script)?;
    ensure!(errors.contains("`configs`"), "{errors}");
    let pinned =
        "services: {storefront: {deploy: {placement: {constraints: [node.hostname == h1]}}}}";
    fs::write(
        cluster.dir("h1").join("My.Shop/compose.override.yaml"),
        pinned,
    )?;
    let (code, errors) = cluster.attempt("h1", dry_run)?;
    ensure!(code == Some(0) && !errors.contains("`configs`"), "{errors}");

    let (_, errors) = cluster.attempt("h1", "swarm node ps")?;
    ensure!(errors.contains("only h1, one of 2 nodes"), "{errors}");

    for (line, expected) in [
        ("up -d", "`swarm deploy`"),
        ("compose up", "`swarm deploy`"),
        ("rollback shop", "`swarm stack rollback"),
        ("stack deploy shop", "--compose-file"),
        ("stack logs absent", "nothing found in stack"),
    ] {
        let (code, errors) = cluster.attempt("h1", &format!("swarm {line}"))?;
        ensure!(
            code == Some(1) && errors.contains(expected),
            "{line}: {errors}"
        );
    }
    Ok(())
}

#[test]
fn every_deployment_names_its_files() -> Result<()> {
    let cluster = Cluster::up(1)?;
    write_project(&cluster)?;
    let both = "compose.yaml, compose.override.yaml, with variables from .env";
    for (command, named) in [
        ("deploy", format!("myshop, from {both}")),
        ("deploy --quiet staging", format!("staging, from {both}")),
        (
            "stack deploy -c compose.yaml staging",
            "staging, from compose.yaml, with variables from .env".to_owned(),
        ),
    ] {
        let script = format!("cd My.Shop; swarm {command} --dry-run --resolve-image never 2>&1");
        let output = cluster.script("h1", &script)?;
        ensure!(output.starts_with(&format!("Stack {named}\n")), "{output}");
    }
    Ok(())
}

#[test]
fn a_file_that_cannot_be_read_fails_every_command() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let attempt = |change: &str, command: &str| {
        cluster.attempt("h1", "rm -rf My.Shop")?;
        write_project(&cluster)?;
        cluster.attempt("h1", &format!("cd My.Shop; {change}; swarm {command} >&2"))
    };
    let deploy = "deploy --detach --resolve-image never";
    for (change, error) in [
        ("printf '\\nrotated in January' >>.env", ".env:2: "),
        ("printf 'A=\\351' >.env", ".env:1: this line is not valid"),
        ("ln -sf gone .env", ".env: this file is a symbolic link"),
        ("rm .env; ln -s .env .env", ".env: this file cannot be read"),
        ("ln -sf gone compose.override.yaml", "is a symbolic link"),
        ("mkdir compose.override.yml", "is a directory"),
        ("ln -s gone src/compose.yaml; cd src", "is a symbolic link"),
        ("ln -s gone src/.env; cd src", "is a symbolic link"),
        ("export BUILD=$(printf '\\351')", "BUILD is not valid UTF-8"),
        ("export COMPOSE_DISABLE_ENV_FILE=yes", "true or false"),
        (
            "echo 'include: [{path: site.conf, project_directory: gone}]' >>compose.yaml",
            "must be a directory",
        ),
    ] {
        for command in [deploy, "stack config"] {
            let (code, output) = attempt(change, command)?;
            ensure!(
                code == Some(1) && output.contains(error),
                "{change}: {output}"
            );
        }
    }
    assert_eq!(cluster.cli("h1", "service ls -q")?, "");
    for harmless in [
        "rm .env; mkdir .env; export BUILD=1",
        "ln -s gone b.env; sed -i 's/app.env/[{path: b.env, required: false}]/' compose.yaml",
    ] {
        let (code, output) = attempt(harmless, deploy)?;
        ensure!(code == Some(0), "{harmless}: {output}");
    }
    Ok(())
}

#[test]
fn pruning_keeps_what_any_profile_declares() -> Result<()> {
    const FILE: &str = "services:
  web: {image: nginx, scale: 0}
  worker: {image: nginx, scale: 0, profiles: [jobs], networks: [queue], secrets: [key], configs: [page]}
  old: {image: nginx, scale: 0, profiles: [jobs]}
networks: {queue: {}}
secrets: {key: {environment: PATH}}
configs: {page: {content: a}}";
    let cluster = Cluster::up(1)?;
    let deploy = |text: &str, flags: &str| {
        fs::write(cluster.dir("h1").join("compose.yaml"), text)?;
        cluster.cli("h1", &format!("deploy --resolve-image never {flags} shop"))
    };
    let objects = || {
        let list = "for kind in service network secret config; do swarm $kind ls --format '{{.Name}}'; done";
        cluster.script("h1", &format!("{list} | grep shop_ | sort | xargs"))
    };
    deploy(FILE, "--profile jobs")?;
    let shorter = FILE.replace("  old:", "  # old:");
    let plan = deploy(&shorter, "--prune --dry-run")?;
    let removals = Vec::from_iter(plan.lines().filter(|line| line.starts_with("remove")));
    assert_eq!(removals, ["remove service shop_old"]);
    ensure!(
        plan.contains("shop_worker (its profile is not enabled)"),
        "{plan}"
    );
    deploy(&shorter, "--prune")?;
    let all = "shop_default shop_key shop_page shop_queue shop_web shop_worker\n";
    assert_eq!(objects()?, all);
    // The deployed worker still uses the objects that the file has renamed.
    let renamed = shorter.replace("key", "token").replace("queue", "bus");
    deploy(&renamed, "--prune")?;
    assert_eq!(objects()?, all);
    Ok(())
}

#[test]
fn network_mode_bridge_does_not_take_a_deployed_service_off_its_network() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let deploy = |keys: &str| {
        let file = format!("services: {{db: {{image: redis, {keys}}}}}");
        let command = "swarm stack deploy --resolve-image never -c - shop";
        cluster.attempt("h1", &format!("echo '{file}' | {command}"))
    };
    ensure!(deploy("")?.0 == Some(0));
    let (code, error) = deploy("network_mode: bridge")?;
    ensure!(code == Some(1) && error.contains("--network-rm"), "{error}");
    cluster.cli("h1", "service update -d --network-rm shop_default shop_db")?;
    let (code, error) = deploy("network_mode: bridge")?;
    ensure!(code == Some(0), "{error}");
    // The other modes say clearly what is meant.
    for keys in ["", "network_mode: none", "", "network_mode: host"] {
        let (code, error) = deploy(keys)?;
        ensure!(code == Some(0), "{keys}: {error}");
    }
    Ok(())
}

#[test]
fn switching_profiles_starts_no_second_writer() -> Result<()> {
    const FILE: &str = "services:
  kv: {image: redis, profiles: [stable], volumes: ['data:/data']}
  kvnext: {image: redis, profiles: [next], volumes: ['data:/data']}
volumes: {data: {}}";
    let cluster = Cluster::up(1)?;
    fs::write(cluster.dir("h1").join("compose.yaml"), FILE)?;
    let deploy = "swarm deploy --detach --resolve-image never --prune shop --profile";
    cluster.script("h1", &format!("{deploy} stable"))?;
    let (code, error) = cluster.attempt("h1", &format!("{deploy} next"))?;
    let advice = "swarm service rm shop_kv";
    ensure!(code == Some(1) && error.contains(advice), "{error}");
    cluster.script("h1", &format!("{advice} && {deploy} next"))?;
    Ok(())
}
