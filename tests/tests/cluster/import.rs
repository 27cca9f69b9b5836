//! `swarm import` beside a real Docker Swarm, following docs/migrating.md.

use anyhow::Result;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::engine::Engine;
use swarm_tests::lab::{REGISTRY, host_dir, wait_until};

use crate::support::Commands as _;

/// Uses host-mode ports and `dnsrr`, so that Docker needs no IPVS. Nothing ties `db` to its node.
const STACK: &str = "
version: '3.8'
services:
  web:
    image: REGISTRY/nginx
    ports: [{target: 80, published: 8080, mode: host}]
    configs: [{source: page, target: /var/www/html/page}]
    networks: [back]
    deploy: {mode: global, endpoint_mode: dnsrr}
  db:
    image: REGISTRY/postgres
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes: ['data:/var/lib/postgresql/data']
    networks: {back: {aliases: [sql]}}
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.labels.disk == ssd]}}
  tool:
    image: home-made:1
    command: sleep 10000
    stop_grace_period: 0s
    environment: {PGPASSWORD: 'pass word', A: x, A1: y}
    secrets: [key]
    volumes: [/scratch, {type: tmpfs, target: /memory}]
    networks: [back]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.hostname == h2]}}
networks: {back: {ipam: {config: [{subnet: 10.77.0.0/24}]}}}
volumes: {data: {}}
secrets: {password: {file: ./password}, key: {file: ./key}}
configs: {page: {file: ./page}}
";

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

/// Runs a script in which `docker` is the host's Docker Engine.
fn sh(cluster: &Cluster, host: &str, script: &str) -> Result<String> {
    let setup = "unset DOCKER_HOST; export DOCKER_API_VERSION=1.41; cd /run/swarm";
    cluster.script(host, &format!("{setup}; {script}"))
}

fn wait(cluster: &Cluster, host: &str, script: &str) -> Result<String> {
    wait_until(WAIT_TIMEOUT, script, || sh(cluster, host, script).map(Some))
}

/// Returns a script that sends SQL to the database from the task `tool`, under `docker` or `swarm`.
fn sql(program: &str, statement: &str) -> String {
    format!(
        "{program} exec $({program} ps -qf name=shop_tool) psql -h db -U postgres -Atc '{statement}'"
    )
}

fn expect_serving(cluster: &Cluster, program: &str, rows: u32) -> Result<()> {
    let count = sql(program, "select count(*) from t");
    wait(cluster, "h2", &format!("{count} | grep -x {rows}"))?;
    for host in HOSTS {
        let page = format!("curl -sf -m 2 {}:8080/page", cluster.addr(host)?);
        wait(cluster, "h1", &format!("{page} | grep -x hello"))?;
    }
    Ok(())
}

/// Starts a Docker Swarm with the stack, and then forms a cluster on the same hosts.
fn side_by_side(cluster: &mut Cluster) -> Result<Vec<Engine>> {
    let mut engines = Vec::new();
    for host in HOSTS {
        cluster.stop(host)?;
        let engine = Engine::start(cluster, host)?;
        let link = format!("ln -sf {} /run/docker.sock", engine.socket().display());
        sh(cluster, host, &link)?;
        engines.push(engine);
    }
    let first = cluster.addr("h1")?.to_owned();
    sh(
        cluster,
        "h1",
        &format!("docker swarm init --advertise-addr {first}"),
    )?;
    let join = sh(cluster, "h1", "docker swarm join-token worker | grep token")?;
    let stack = STACK.replace("REGISTRY", REGISTRY);
    for (name, text) in [
        ("stack.yml", &*stack),
        ("password", "pass word"),
        ("page", "hello"),
        ("key", "\0\x01\r\n\n"),
    ] {
        std::fs::write(host_dir("h1").join("run").join(name), text)?;
    }
    sh(cluster, "h2", &join)?;
    sh(cluster, "h3", &join)?;
    let build = format!(
        "docker commit $(docker create {REGISTRY}/postgres) home-made:1; docker container prune -f"
    );
    sh(cluster, "h2", &build)?;
    let label = "docker node update --label-add disk=ssd";
    sh(
        cluster,
        "h1",
        &format!("{label} h3; docker stack deploy -c stack.yml shop"),
    )?;
    let fill = "create table t as select generate_series(1, 1000)";
    wait(cluster, "h2", &sql("docker", fill))?;
    sh(cluster, "h1", &format!("{label} h1; {label} h2"))?;

    HOSTS.iter().try_for_each(|host| cluster.start(host))?;
    let init = format!("swarm init --advertise-addr {first} | grep 'swarm join --token.*:2477'");
    let join = sh(cluster, "h1", &init)?;
    let at_docker = join.replace(":2477", ":2377");
    sh(
        cluster,
        "h2",
        &format!("{at_docker} 2>&1 | grep 'such as Docker Swarm'"),
    )?;
    sh(cluster, "h2", &join)?;
    sh(cluster, "h3", &join)?;
    cluster.wait_ready_nodes("h1", 3)?;
    Ok(engines)
}

#[test]
fn a_stack_moves_in_from_docker_swarm_and_back() -> Result<()> {
    let mut cluster = Cluster::unformed(3)?;
    let _engines = side_by_side(&mut cluster)?;
    let cluster = &cluster;
    expect_serving(cluster, "docker", 1000)?;
    let untouched = "[ -z \"$(swarm service ls -q; swarm secret ls -q)\" ]";
    sh(
        cluster,
        "h1",
        &format!("swarm import --dry-run | grep shop_data; {untouched}"),
    )?;
    let plan = "swarm import --dry-run --format json | jq -r '.Plans[].Import[]' | grep shop_data";
    sh(cluster, "h1", &format!("{plan}; {untouched}"))?;
    // Without a terminal, nobody can consent.
    sh(
        cluster,
        "h1",
        &format!("if swarm import shop; then exit 1; fi; {untouched}"),
    )?;
    expect_serving(cluster, "docker", 1000)?;

    let in_tool = |program| format!("{program} exec -u 0 $({program} ps -qf name=shop_tool)");
    sh(
        cluster,
        "h2",
        &format!("{} touch /scratch/note", in_tool("docker")),
    )?;

    sh(
        cluster,
        "h1",
        "swarm import --yes shop >said; grep 'Pulling image.*postgres.* on h3' said",
    )?;
    expect_serving(cluster, "swarm", 1000)?;
    let key = sh(
        cluster,
        "h2",
        &format!("{} cat /run/secrets/key | od -An -tx1", in_tool("swarm")),
    )?;
    assert_eq!(key, "00 01 0d 0a 0a");
    let notes = "for v in $(docker volume ls -q); do ls $(docker volume inspect -f '{{.Mountpoint}}' $v); done";
    sh(cluster, "h2", &format!("{notes} | grep -x note"))?;
    for host in HOSTS {
        sh(cluster, host, "[ -z \"$(docker ps -q)\" ]")?;
    }
    sh(cluster, "h3", "swarm ps | grep shop_db")?;
    sh(cluster, "h2", &sql("swarm", "insert into t values (0)"))?;
    sh(cluster, "h1", "swarm import --yes shop")?;

    // The original file changes nothing and replaces no task.
    let plan = sh(
        cluster,
        "h1",
        "swarm stack deploy --dry-run -c stack.yml shop",
    )?;
    assert_eq!(plan.matches("keep service").count(), 3, "{plan}");
    let tasks = "swarm stack ps -q -f desired-state=running shop | sort";
    let before = sh(cluster, "h1", tasks)?;
    sh(
        cluster,
        "h1",
        "swarm stack deploy --detach=false -c stack.yml shop",
    )?;
    assert_eq!(sh(cluster, "h1", tasks)?, before);
    expect_serving(cluster, "swarm", 1001)?;

    let refused = "if echo n | swarm import --revert shop || swarm import --revert shop </dev/null";
    sh(cluster, "h1", &format!("{refused}; then exit 1; fi"))?;
    assert_eq!(sh(cluster, "h1", tasks)?, before);

    let plan = "swarm import --revert --dry-run --format json shop | jq -e '.RemoveHere[0]'";
    sh(cluster, "h1", plan)?;
    sh(cluster, "h1", "swarm import --yes --revert shop")?;
    expect_serving(cluster, "docker", 1000)?;
    let constraints =
        "docker service inspect -f '{{.Spec.TaskTemplate.Placement.Constraints}}' shop_db";
    assert_eq!(sh(cluster, "h1", constraints)?, "[node.labels.disk == ssd]");

    // The volume here has been used, so a new import leaves it and Docker's services alone.
    let again = "if swarm import --yes shop >said 2>&1; then exit 1; fi; grep keep-volume said";
    sh(cluster, "h1", again)?;
    expect_serving(cluster, "docker", 1000)?;

    // A run that is killed while it stops Docker's services is continued by the next.
    let keep = "swarm import --yes --keep-volume shop_data shop";
    let kill =
        format!("mkfifo out; {keep} >out & grep -m1 'Stopping service shop_tool' out; kill -9 $!");
    sh(cluster, "h1", &kill)?;
    sh(cluster, "h1", keep)?;
    expect_serving(cluster, "swarm", 1001)
}
