//! Stacks: deploying a Compose file as a whole, start order and undo.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};

use crate::support::Commands as _;

/// Returns a Compose file in which a job waits for a healthy database, and a web server for the
/// job.
fn file(images: (&str, &str), pages: &str) -> String {
    let (busybox, nginx) = images;
    format!(
        r#"x-limits: &small
  deploy: {{resources: {{limits: {{memory: 64M}}}}}}
services:
  db:
    <<: *small
    image: {busybox}
    init: true
    command: ["sh", "-c", "sleep 1; touch /data/ready; sleep 1000000"]
    healthcheck: {{test: test -e /data/ready, interval: 200ms, start_period: 1m}}
    volumes: ["data:/data"]
    secrets: [password]
  fill:
    image: {busybox}
    command: sh -c 'test -e /data/ready && cat /settings >/data/filled'
    volumes: ["data:/data"]
    configs: [{{source: settings, target: /settings}}]
    depends_on: {{db: {{condition: service_healthy}}}}
    deploy: {{mode: replicated-job}}
  web:
    image: {nginx}
    ports: ["8080:80"]
    environment: {{PAGES: "{pages}"}}
    depends_on: {{fill: {{condition: service_completed_successfully}}}}
volumes: {{data: }}
secrets: {{password: {{environment: SHOP_PASSWORD}}}}
configs: {{settings: {{content: "pages={pages}"}}}}
"#
    )
}

#[test]
fn stack_starts_in_order_and_is_updated_and_undone_as_a_whole() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let (busybox, nginx) = (busybox(), nginx());
    let write = |pages: &str| {
        let text = file((&busybox, &nginx), pages);
        std::fs::write(swarm_lab::host_dir("h1").join("run/shop.yaml"), text)
    };
    let stack = |words: &str| {
        let command = format!("cd /run/swarm && SHOP_PASSWORD=hunter2 swarm stack {words} >&2");
        cluster.attempt("h1", &["sh", "-c", &command])
    };
    write("10")?;
    let (code, planned) = stack("deploy -c shop.yaml --dry-run shop")?;
    ensure!(
        code == Some(0) && planned.contains("create service shop_web"),
        "{planned}"
    );
    let (_, none) = stack("ls --format '{{.Name}}'")?;
    ensure!(none.is_empty(), "a dry run has made something: {none}");
    let (code, output) = stack("deploy -c shop.yaml --detach=false shop")?;
    ensure!(
        code == Some(0) && output.contains("Creating service shop_web"),
        "{output}"
    );
    let filled = cluster.host_sh("h1", "cat /var/lib/swarm/volumes/shop_data/_data/filled || find / -name filled 2>/dev/null | head -n 1 | xargs cat")?;
    ensure!(filled.trim() == "pages=10", "{filled}");
    // Each service has one task: none started before its dependencies and failed.
    let tasks = cluster.cli("h1", "stack ps --format {{.Name}} shop")?;
    ensure!(tasks.lines().count() == 3, "{tasks}");

    write("20")?;
    let (code, output) = stack("deploy -c shop.yaml --detach=false shop")?;
    let changes = [
        "Updating config shop_settings (data)",
        "Updating service shop_web (env): replaces tasks",
    ];
    ensure!(
        code == Some(0) && changes.iter().all(|change| output.contains(change)),
        "{output}"
    );
    let (code, output) = stack("rollback shop")?;
    ensure!(
        code == Some(0) && output.contains("Updating service shop_web (env)"),
        "{output}"
    );
    let env = cluster.cli(
        "h1",
        "service inspect --format {{.Spec.TaskTemplate.ContainerSpec.Env}} shop_web",
    )?;
    ensure!(env.contains("PAGES=10"), "{env}");
    let (_, history) = stack("history --format '{{.Deployment}} {{.Note}}' shop")?;
    ensure!(
        history == "3 takes back 2\n2 taken back by 3\n1 \n",
        "{history:?}"
    );

    // An unsupported key is reported with its line, and nothing changes.
    let text = file((&busybox, &nginx), "30").replace(
        "    init: true\n",
        "    init: true\n    storage_opt: {size: 1g}\n",
    );
    std::fs::write(swarm_lab::host_dir("h1").join("run/shop.yaml"), text)?;
    let (code, output) = stack("deploy -c shop.yaml shop")?;
    ensure!(
        code == Some(1) && output.contains("shop.yaml:8") && output.contains("storage_opt"),
        "{output}"
    );
    let (code, output) = stack("rm --detach=false shop")?;
    ensure!(
        code == Some(0) && output.contains("Removing network shop_default"),
        "{output}"
    );
    let left = cluster.cli(
        "h1",
        "network ls -q --filter label=com.docker.stack.namespace=shop",
    )?;
    ensure!(left.is_empty(), "{left}");
    Ok(())
}

/// Deploys typical published stacks unmodified, and checks that each works.
#[test]
fn typical_published_stacks_work() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    let there = swarm_lab::host_dir("h1").join("run/stacks");
    let cases = concat!(env!("CARGO_MANIFEST_DIR"), "/cases/stacks");
    let copied = std::process::Command::new("cp")
        .args(["-r", cases])
        .arg(&there)
        .status()?;
    ensure!(copied.success(), "copying {cases}: {copied}");
    let mut names = Vec::new();
    for entry in std::fs::read_dir(cases)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    ensure!(names.len() >= 10, "{names:?}");
    for name in &names {
        let deploy = format!(
            "cd /run/swarm/stacks/{name} && if [ -e before ]; then bash -e before; fi && swarm stack deploy -d -c compose.yaml {name}"
        );
        cluster.host_sh("h1", &deploy)?;
    }
    for name in &names {
        let check = format!("cd /run/swarm/stacks/{name} && bash -eo pipefail check >&2");
        wait_until(
            // All stacks start at once, so the first one may wait for the work of all.
            WAIT_TIMEOUT * 7,
            &format!("the stack {name} does its work"),
            || cluster.host_sh("h1", &check).map(Some),
        )
        .with_context(|| {
            let tasks_and_logs = format!(
                "swarm stack ps --no-trunc {name}
                 swarm stack services -q {name} | xargs -n 1 swarm service logs -n 10 2>&1"
            );
            cluster
                .host_sh("h1", &tasks_and_logs)
                .unwrap_or_else(|error| error.to_string())
        })?;
    }
    for name in &names {
        cluster.cli("h1", &format!("stack rm {name}"))?;
    }
    let left = cluster.cli("h1", "service ls -q")?;
    ensure!(left.is_empty(), "{left}");
    Ok(())
}
