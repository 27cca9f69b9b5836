//! `swarm import` beside a real Docker Swarm, following docs/migrating.md.

use anyhow::Result;
use swarm_lab::{REGISTRY, host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::engine::Engine;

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
    volumes: ['data:/var/lib/postgresql']
    networks: {back: {aliases: [sql]}}
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.labels.disk == ssd]}}
  tool:
    image: home-made:1
    command: sleep 10000
    stop_grace_period: 0s
    environment: {PGPASSWORD: 'pass word', A: x, A1: 'y'}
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

/// Starts a Docker Swarm on the cluster's hosts, while `swarmd` is stopped.
fn docker_swarm(cluster: &mut Cluster) -> Result<Vec<Engine>> {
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
    sh(cluster, "h2", &join)?;
    sh(cluster, "h3", &join)?;
    Ok(engines)
}

fn deploy_shop(cluster: &Cluster) -> Result<()> {
    let stack = STACK.replace("REGISTRY", REGISTRY);
    for (name, text) in [
        ("stack.yml", &*stack),
        ("password", "pass word"),
        ("page", "hello"),
        ("key", "\0\x01\r\n\n"),
    ] {
        std::fs::write(host_dir("h1").join("run").join(name), text)?;
    }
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
    // Docker pulls the images and initialises the database first.
    wait_until(3 * WAIT_TIMEOUT, fill, || {
        sh(cluster, "h2", &sql("docker", fill)).map(Some)
    })?;
    sh(cluster, "h1", &format!("{label} h1; {label} h2")).map(drop)
}

/// Forms a cluster beside the Docker Swarm.
fn form(cluster: &mut Cluster) -> Result<()> {
    let first = cluster.addr("h1")?.to_owned();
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
    Ok(())
}

#[test]
fn a_stack_moves_in_from_docker_swarm_and_back() -> Result<()> {
    let mut cluster = Cluster::unformed(3)?;
    let _engines = docker_swarm(&mut cluster)?;
    deploy_shop(&cluster)?;
    form(&mut cluster)?;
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

    // The note would be left behind, which needs consent. A dry run says so with its exit status.
    let refused = "if swarm import --dry-run >said || swarm import --yes shop; then exit 1; fi";
    let why = "grep 'at /scratch on h2.*--leave-anonymous-volumes' said";
    sh(cluster, "h1", &format!("{refused}; {why}; {untouched}"))?;

    // A confirmation does not cover a service that has changed during the prompt.
    let changed = r"
        : >said
        {
            until grep -q 'y/N\|^exit' said; do sleep 0.1; done
            docker service update -d --label-add late=1 shop_db >&2
            printf 'y\ny\n'
        } | { swarm import --leave-anonymous-volumes shop || echo exit $?; } >said 2>&1
        grep 'has changed since the plan was shown' said
        grep -x 'exit 1' said
        docker service update -d --label-rm late shop_db";
    sh(cluster, "h1", &format!("{changed}; {untouched}"))?;

    sh(
        cluster,
        "h1",
        r"printf 'y\ny\n' | swarm import --leave-anonymous-volumes shop >said; grep 'Pulling image.*postgres.* on h3' said",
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
    sh(cluster, "h1", "echo y | swarm import --revert shop")?;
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

/// Services that take something from their hosts, without a constraint that says so.
const TIED: &str = r#"
version: '3.8'
x-base: &base
  image: REGISTRY/busybox
  command: sleep 10000
  stop_grace_period: 0s
  deploy: {endpoint_mode: dnsrr}
services:
  migrate:
    <<: *base
    command: sh -c 'echo ran >>/out/log; exit 1'
    volumes: ['archive:/out']
    deploy: {endpoint_mode: dnsrr, restart_policy: {condition: none}}
  wiki: {<<: *base, image: 'REGISTRY/moving', volumes: ['/etc:/host:ro']}
  own: {<<: *base, image: 'home-made:1', volumes: ['data:/data']}
  shard: {<<: *base, volumes: ['shard:/data']}
  broken: {<<: *base, command: 'false'}
volumes: {archive: {}, data: {}, shard: {name: 'shard{{.Task.Slot}}'}}
"#;

/// Returns a script that runs a command in a task of the stack `app` on the script's host.
fn in_task(program: &str, task: &str, command: &str) -> String {
    format!("{program} exec $({program} ps -qf name=app_{task}) sh -c '{command}'")
}

/// Waits until each task runs on the host where it first ran, with its data and its image.
fn expect_in_place(cluster: &Cluster, program: &str) -> Result<()> {
    for (host, task, command) in [
        ("h3", "wiki", "[ $VERSION = 1 ]"),
        ("h3", "own", "true"),
        ("h3", "shard.1", "grep -x 1 /data/slot"),
        ("h2", "shard.2", "grep -x 2 /data/slot"),
        ("h2", "shard.3", "grep -x 3 /data/slot"),
    ] {
        wait(cluster, host, &in_task(program, task, command))?;
    }
    Ok(())
}

/// Deploys [`TIED`] on h3, with two more shards on h2. Then moves the tag of `wiki`.
fn deploy_tied(cluster: &Cluster) -> Result<()> {
    let build = |change: &str, name: &str| {
        let commit =
            format!("docker commit -c '{change}' $(docker create {REGISTRY}/busybox) {name}");
        format!("{commit}; docker container prune -f")
    };
    let moving = format!("{REGISTRY}/moving");
    let push = |version| {
        let build = build(&format!("ENV VERSION={version}"), &moving);
        sh(
            cluster,
            "h1",
            &format!("{build}; docker push {moving}; docker rmi {moving}"),
        )
    };
    push(1)?;
    sh(cluster, "h3", &build("VOLUME /data/inner", "home-made:1"))?;
    let file = host_dir("h1").join("run").join("app.yml");
    std::fs::write(file, TIED.replace("REGISTRY", REGISTRY))?;
    let set = "docker node update --availability";
    let deploy = "docker stack deploy --resolve-image never -c app.yml app";
    sh(
        cluster,
        "h1",
        &format!("{set} pause h1; {set} pause h2; {deploy}"),
    )?;
    wait(
        cluster,
        "h3",
        &in_task("docker", "own", "echo row >/data/inner/table"),
    )?;
    wait(cluster, "h3", &in_task("docker", "wiki", "true"))?;
    wait(cluster, "h1", "docker service ps app_migrate | grep Failed")?;
    let mark = |host, slot| {
        let command = format!("echo {slot} >/data/slot");
        wait(
            cluster,
            host,
            &in_task("docker", &format!("shard.{slot}"), &command),
        )
    };
    mark("h3", 1)?;
    let scale = "docker service scale -d app_shard=3";
    sh(
        cluster,
        "h1",
        &format!("{set} pause h3; {set} active h2; {scale}"),
    )?;
    mark("h2", 2)?;
    mark("h2", 3)?;
    sh(cluster, "h1", &format!("{set} active h1; {set} active h3"))?;
    push(2).map(drop)
}

#[test]
fn an_import_accounts_for_everything_and_tasks_stay_on_their_hosts() -> Result<()> {
    let mut cluster = Cluster::unformed(3)?;
    let _engines = docker_swarm(&mut cluster)?;
    deploy_tied(&cluster)?;
    form(&mut cluster)?;
    let cluster = &cluster;
    let fill = format!("docker run --rm --network none -v old:/v {REGISTRY}/busybox touch /v/file");
    sh(cluster, "h2", &fill)?;
    let needed = || {
        let script =
            "if swarm import --check >said; then exit 1; fi; sed '1,/^Still needed/d' said";
        sh(cluster, "h1", script)
    };
    let before = needed()?;
    for name in [
        "volume app_archive on h3",
        "image home-made:1 on h3",
        "service app_own",
    ] {
        assert!(before.contains(name), "{before}");
    }

    // The service that crashes does not hold the import up, and the failed one does not run again.
    sh(cluster, "h1", "swarm import --yes app")?;
    expect_in_place(cluster, "swarm")?;
    sh(
        cluster,
        "h3",
        &in_task("swarm", "own", "grep -x row /data/inner/table"),
    )?;
    let log = format!("swarm run --rm -v app_archive:/out {REGISTRY}/busybox cat /out/log");
    assert_eq!(sh(cluster, "h3", &format!("{log} 2>/dev/null"))?, "ran");
    let elsewhere = "swarm service create -d --name other --constraint node.hostname==h1 home-made:1 sleep 10000";
    sh(cluster, "h1", elsewhere)?;
    wait(cluster, "h1", "swarm ps | grep other")?;

    let after = needed()?;
    assert!(
        after.starts_with("volume old on h2") && after.lines().count() == 1,
        "{after}"
    );
    sh(
        cluster,
        "h1",
        "swarm import --yes --volume old app; swarm import --check",
    )?;
    sh(cluster, "h2", &fill)?;
    assert!(needed()?.contains("old on h2: Docker's copy has changed"));

    let revert = "swarm import --yes --revert app >said; grep 'mount-add.*dst=/data/inner' said";
    sh(cluster, "h1", revert)?;
    expect_in_place(cluster, "docker")?;
    let nodes = sh(cluster, "h1", "docker node ls --format '{{.Availability}}'")?;
    assert_eq!(nodes, "Active\nActive\nActive");
    let runs = "docker service ps -q app_migrate | wc -l";
    assert_eq!(sh(cluster, "h1", runs)?, "1");
    Ok(())
}
