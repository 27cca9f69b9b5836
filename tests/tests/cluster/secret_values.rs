//! Where secret values may appear, and the audit of access to tasks.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{IMAGE_DIR, host_dir};
use swarm_tests::capture::Capture;
use swarm_tests::cluster::{Cluster, busybox};
use swarm_tests::webhook::Receiver;

use crate::authorization::{User, listen};
use crate::registries::public_registry;
use crate::secrets::places_with;
use crate::support::Commands as _;

/// The beginning of every secret value. No name of an input looks like that of a credential, and
/// the values are short.
const MARK: &str = "zq7mark";

const APPLICATION: &str = include_str!("../../../deploy/production/compose.yaml");

/// Additions to the reference application. On each node, `probe` writes its secrets to a volume and
/// sends them to the cache. It runs a private image, and not as root.
const ADDITIONS: &str = r#"
services:
  web:
    environment: {SMTP_PIN: "${MARK}-env${RELEASE}"}
  probe:
    image: ${REGISTRY}/probe:1
    user: "1000"
    environment: {SMTP_PIN: "${MARK}-env${RELEASE}"}
    secrets: [db_password]
    command:
      - sh
      - -c
      - |
        echo "$$SMTP_PIN" >/data/row
        until echo "SET $$SMTP_PIN $$(cat /run/secrets/db_password)" | nc -w 1 cache 6379 | grep OK; do sleep 1; done
        touch /data/sent; exec sleep 9999
    volumes: ["probe:/data", "scratch:/scratch"]
    healthcheck: {test: "test -e /data/sent", interval: 1s, start_period: 5m, start_interval: 1s}
    logging:
      driver: otlp
      options: {otlp-endpoint: "http://127.0.0.1:4318", otlp-headers: "x-pin=${MARK}-log"}
    stop_grace_period: 100ms
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 1ms}}
  hooked:
    image: ${REGISTRY}/probe:1
    command: sleep 9999
    pre_start:
      - {command: "true", environment: {PIN: "${MARK}-hook${RELEASE}"}}
    stop_grace_period: 100ms
    deploy: {update_config: {monitor: 1ms}}
volumes:
  probe:
  scratch:
    driver_opts: {type: tmpfs, device: "${MARK}-device"}
"#;

/// What a reader can ask. `$TASK` is a task of `shop_probe`, and `$SERVICES` names all services.
const READS: &[&str] = &[
    "swarm service inspect $SERVICES",
    "swarm service inspect --pretty $SERVICES",
    "for it in $SERVICES; do swarm service history --format json $it; swarm why $it || :; done",
    "swarm service ps --no-trunc $SERVICES",
    "swarm inspect $(swarm service ps -q --no-trunc $SERVICES)",
    "swarm stack history --format json shop",
    "swarm secret inspect db_password tls pin",
    "swarm volume ls --all-nodes --format json",
    "swarm volume inspect --all-nodes shop_scratch own",
    "swarm status || :",
    "swarm info; swarm cluster inspect; swarm node inspect h1 h2 h3",
    "swarm events --format json; swarm events --filter type=task; swarm audit",
    "swarm diff --from $FIRST --format json; swarm diff --from 1h --type task --type volume",
    "swarm show --at $FIRST service shop_web; swarm show --at 1s task $TASK",
    "swarm inspect box; swarm ps --no-trunc",
    "docker service inspect $SERVICES",
    "docker inspect --type task $(docker service ps -q $SERVICES)",
    "docker inspect $(docker ps -aq); docker volume inspect $(docker volume ls -q)",
    "docker events --since 1h --until 0s",
    "api 2376 services tasks volumes system/df swarm/containers/$TASK/json?task=1",
    "api 3376 services tasks volumes system/df volumes/h2/shop_scratch",
    "for it in $(DOCKER_HOST=${DOCKER_HOST%:*}:3376 docker ps -q); do api 3376 containers/$it/json; done",
];

/// Defines `api PORT PATH…`, which prints responses of h1's Docker API as the current user.
const API: &str = r#"api() {
    server=${DOCKER_HOST#tcp://}; port=$1; shift
    for path; do
        curl -sSf --cacert $DOCKER_CERT_PATH/ca.pem --cert $DOCKER_CERT_PATH/cert.pem \
            --key $DOCKER_CERT_PATH/key.pem https://${server%:*}:$port/$path
    done
}"#;

/// Makes a script repeat its standard error on standard output when it ends.
const WITH_STDERR: &str =
    "log=$(mktemp); exec 3>&2 2>$log; trap 'cat $log; cat $log >&3; rm $log' EXIT";

/// Returns a script that logs in to the dashboard, and defines `page PATH [CURL_FLAG…]`.
fn dashboard(role: &str, name: &str) -> String {
    format!(
        r#"link=$(swarm dashboard --role {role} --name {name} | sed -n 1p)
        session=$(curl -sk -o /dev/null -w '%{{redirect_url}}' "$link" | cut -d '#' -f 2)
        page() {{ path=$1; shift; curl -sSfk -H "x-swarm: $session" "$@" "${{link%/login*}}/api/$path"; }}"#
    )
}

/// Starts a manager with both remote listeners, and workers.
fn cluster_with_listeners(hosts: usize) -> Result<Cluster> {
    let mut cluster = Cluster::up(hosts, 1)?;
    let setting = "echo 'cluster-listen = \"0.0.0.0:3376\"' >>/etc/swarm/swarmd.toml";
    cluster.host_sh("h1", setting)?;
    listen(&mut cluster, "h1")?;
    cluster.wait_ready_nodes("h1", hosts)?;
    Ok(cluster)
}

/// Gives the cluster every kind of secret input. Returns a time between the two releases.
fn deploy_with_marks(cluster: &Cluster, registry: &str, webhook: &str) -> Result<String> {
    let dir = host_dir("h1").join("shop");
    std::fs::create_dir(&dir)?;
    std::fs::write(dir.join("compose.yaml"), APPLICATION)?;
    std::fs::write(dir.join("additions.yaml"), ADDITIONS)?;
    let (dir, busybox) = (dir.display(), busybox());
    let script = format!(
        r#"cd {dir}; export MARK={MARK} REGISTRY={registry} DOCKER_CONFIG=$(mktemp -d)
        trap 'rm -r $DOCKER_CONFIG' EXIT
        {{
        echo $MARK-login | swarm login -u ann --password-stdin $REGISTRY
        docker run --name base {busybox} sh -c 'mkdir /data; chown 1000 /data'
        docker export base | docker import -c 'ENV PATH=/bin:/usr/bin' - $REGISTRY/probe:1
        docker push $REGISTRY/probe:1; docker rmi $REGISTRY/probe:1
        swarm image push --tag shop:1 {IMAGE_DIR}/production/shop.tar
        swarm image push --tag etcd:1 {IMAGE_DIR}/production/etcd.tar
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - \
            -subj /CN=shop -addext subjectAltName=DNS:shop.example | swarm secret create tls -
        echo $MARK-db | swarm secret create db_password -
        echo $MARK-pin | swarm secret create pin -
        swarm notify add ops {webhook}
        SWARM_PASSPHRASE=$MARK-phrase swarm backup schedule --every 24h {dir}/backups
        deploy='swarm deploy -q --with-registry-auth -c compose.yaml -c additions.yaml shop'
        RELEASE=1 $deploy
        }} >&2
        sleep 1; date -u +%FT%TZ; sleep 1
        {{
        RELEASE=2 $deploy --dry-run >plan; grep SMTP_PIN plan; if grep $MARK plan; then exit 1; fi
        RELEASE=2 $deploy
        curl -sSfk --resolve shop.example:443:127.0.0.1 -X POST https://shop.example/db/${{MARK}}row
        swarm service run -e PIN=$MARK-run shop_hooked true </dev/null
        swarm exec -e PIN=$MARK-exec shop_hooked true $MARK-argument
        swarm service create -d --name broken --restart-condition none -e "PIN: $MARK-typo" \
            --secret source=pin,env=KEY --mount "source=broken,target=/v,volume-opt=type=tmpfs,\
volume-opt=device=$MARK-device,volume-opt=o=pin=$MARK-option" {busybox} sleep 9999
        docker volume create -o type=tmpfs -o device=$MARK-device own
        docker run -d --name box -e PIN=$MARK-env --log-opt tag=$MARK-log \
            --mount source=inline,target=/v,volume-opt=type=tmpfs,volume-opt=device=$MARK-device \
            {busybox} sleep 9999
        }} >&2"#
    );
    let between = cluster.script("h1", &script)?;
    cluster.wait_output("h1", "service ps --no-trunc broken", "failed to mount")?;
    cluster.wait_script("h1", "swarm volume ls --all-nodes | grep -w own")?;
    Ok(between)
}

/// Returns the files of swarmd in which an ordinary user of `host` finds the mark.
fn readable_by_a_user(cluster: &Cluster, host: &str) -> Result<String> {
    let user = "setpriv --reuid 1000 --regid 1000 --clear-groups";
    // A user who cannot list a directory can still guess the names in it.
    let files = "find /var/lib/swarm/ /run/swarm/ -type f -not -path '*/rootfs/*' -print0";
    let search = format!("{files} | {user} xargs -0 grep -laFs {MARK} || :");
    cluster.script(host, &search)
}

#[test]
fn no_secret_reaches_the_switch_a_local_user_or_a_reader() -> Result<()> {
    let mut cluster = cluster_with_listeners(3)?;
    let registry = public_registry(&cluster)?;
    registry.lock().login = Some(format!("ann:{MARK}-login"));
    let webhook = Receiver::start(&cluster)?;
    let capture = Capture::start(&cluster, &[MARK])?;
    let first = deploy_with_marks(&cluster, &registry.address, &webhook.url)?;
    assert_eq!(capture.finish(&cluster)?, [""; 0], "on the switch");
    let messages = format!("{:?}", webhook.messages());
    ensure!(!messages.contains(MARK), "{messages}");

    let hosts = cluster.hosts();
    let places = places_with(&format!("{MARK}-login"), &hosts)?;
    ensure!(places.is_empty(), "the registry password is in {places}");

    // These are the modes of release 0.6.0 on a data disk of its own.
    cluster.stop("h2")?;
    let open = "chmod 755 /var/lib/swarm /run/swarm; chmod 711 /var/lib/swarm/volumes{,/*}";
    cluster.host_sh("h2", &format!("bash -c '{open}'"))?;
    let exposed = readable_by_a_user(&cluster, "h2")?;
    ensure!(exposed.contains("shop_probe/_data/row"), "{exposed}");
    cluster.start("h2")?;
    cluster.wait_script("h2", "docker ps | grep shop_probe")?;
    assert_eq!(readable_by_a_user(&cluster, "h2")?, "");
    let modes = cluster.script("h2", "stat -c %a /var/lib/swarm /run/swarm")?;
    assert_eq!(
        modes,
        "700\n710",
        "{}",
        cluster.script("h2", "ls -A /var/lib/swarm /run/swarm")?
    );
    cluster.wait_ready_nodes("h1", 3)?;

    let services = cluster.script("h1", "swarm service ls --format '{{.Name}}' | xargs")?;
    let tasks = "swarm service ps -q --no-trunc -f desired-state=running shop_probe";
    let task = cluster.wait_script("h1", &format!("{tasks} | head -1 | grep ."))?;
    let variables = format!("SERVICES='{services}' TASK={task} FIRST={first}\n{API}");
    let admin = User::new(&cluster, "h1", "ann", "--role admin")?;
    let reader = User::new(&cluster, "h1", "rita", "--role read")?;
    let mut for_admin = String::new();
    let mut problems = Vec::new();
    for read in READS {
        let script = format!("{variables}\n{WITH_STDERR}\n{read}");
        // The admin goes first, so that a cached response would have the values.
        match (admin.run(&script), reader.run(&script)) {
            (Ok(all), Ok(output)) if !output.is_empty() => {
                for_admin += &all;
                // The path of a webhook's URL is its secret.
                let is_leak = |line: &&str| line.contains(MARK) || line.contains(Receiver::SECRET);
                let leak = output.lines().find(is_leak);
                problems.extend(leak.map(|line| format!("{read} shows {line}")));
            }
            (Err(error), _) | (_, Err(error)) => problems.push(format!("{error:#}")),
            _ => problems.push(format!("{read} prints nothing")),
        }
    }
    for input in ["env1", "env2", "hook1", "typo", "log", "device", "option"] {
        if !for_admin.contains(&format!("{MARK}-{input}")) {
            problems.push(format!("no admin's output has the value {input}"));
        }
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    let history = reader.run("swarm service history shop_web")?;
    ensure!(history.contains("SMTP_PIN changed"), "{history}");
    let journal = admin.run("swarm events; swarm audit")?;
    ensure!(
        journal.contains("SMTP_PIN changed") && !journal.contains(MARK),
        "{journal}"
    );

    let pages = format!(
        r#"for id in $(swarm service ls -q | xargs swarm service inspect -f '{{{{.ID}}}}'); do
            page details/services/$id; page why/services/$id
        done
        for id in $(swarm service ps -q --no-trunc {services}); do page details/tasks/$id; done
        for id in $(swarm volume inspect --all-nodes -f '{{{{.ID}}}}' shop_scratch own); do page details/volumes/$id; done
        page details/stacks/shop; page events; page 'events?audit=1'; page routes
        page live -N --max-time 2 || [ $? = 28 ]"#
    );
    for (role, sees_values) in [("admin", true), ("read", false)] {
        let shown = cluster.script("h1", &format!("{}\n{pages}", dashboard(role, "dora")))?;
        ensure!(shown.contains("SMTP_PIN"), "{shown}");
        assert_eq!(shown.contains(MARK), sees_values, "{role}: {shown}");
    }
    Ok(())
}

#[test]
fn a_deployer_scales_a_service_whose_values_are_hidden_and_changes_none() -> Result<()> {
    let cluster = cluster_with_listeners(1)?;
    let mount = "source=v{{.Task.Slot}},target=/v,volume-opt=type=tmpfs,volume-opt=device=none";
    let flags = format!(
        "-e PIN={MARK} --mount {mount} --log-opt max-size=1m --log-driver local {} sleep 9999",
        busybox()
    );
    cluster.create_service("h1", "web", 1, &flags)?;
    let stored = "swarm service inspect -f '{{json .Spec.TaskTemplate}}' web";
    let before = cluster.script("h1", stored)?;
    let deployer = User::new(&cluster, "h1", "dan", "--role deploy")?;
    let shown = deployer.run(stored)?;
    ensure!(shown.contains("PIN=(hidden)"), "{shown}");
    deployer.run("swarm service scale -d web=2; docker service scale -d web=3")?;
    deployer.run("swarm service update -d --replicas 4 web")?;
    deployer.fails(
        "swarm service update --env-add A=1 web",
        "needs the admin role",
    )?;
    let page = "page services/$(swarm service inspect -f '{{.ID}}' web)/scale?replicas=5 -X POST";
    cluster.script("h1", &format!("{}\n{page}", dashboard("deploy", "dan")))?;
    cluster.wait_running("h1", "web", 5)?;
    assert_eq!(cluster.script("h1", stored)?, before);
    Ok(())
}

#[test]
fn the_audit_lists_every_way_into_a_task() -> Result<()> {
    let cluster = cluster_with_listeners(2)?;
    for host in ["h1", "h2"] {
        let flags = format!(
            "--constraint node.hostname=={host} {} sleep 9999",
            busybox()
        );
        cluster.create_service("h1", &format!("on-{host}"), 1, &flags)?;
    }
    let local = "$(docker ps -q -f name=on-h)";
    let remote = "$(docker ps -q -f name=on-h2)";
    let ann = User::new(&cluster, "h1", "ann", "--role admin")?;
    let on_cluster_socket = "export DOCKER_HOST=unix:///run/swarm/cluster.sock";
    let on_cluster_port = "export DOCKER_HOST=${DOCKER_HOST%:*}:3376";
    cluster.script("h1", "swarm exec on-h1 echo; swarm exec on-h2 true")?;
    cluster.script(
        "h1",
        &format!("{on_cluster_socket}; docker exec {remote} id"),
    )?;
    cluster.script(
        "h2",
        &format!("swarm exec on-h2 date; docker exec -dt {local} pwd"),
    )?;
    ann.run(&format!("swarm exec on-h2 ls; docker exec {local} uname"))?;
    ann.run(&format!("{on_cluster_port}; docker exec {remote} env"))?;
    let attach = format!("containers/{local}/attach?stream=1\\&stdin=1");
    let curl = "curl -s --max-time 3 --unix-socket /run/swarm/docker.sock -X POST";
    cluster.script(
        "h2",
        &format!("{curl} -H Upgrade:tcp -H Connection:Upgrade http://docker/{attach} || :"),
    )?;
    let terminal = "page tasks/$(swarm service ps -q --no-trunc on-h2)/terminal/t -X POST \
        --max-time 3 || [ $? = 28 ]";
    cluster.script("h1", &format!("{}\n{terminal}", dashboard("admin", "dora")))?;
    ann.run("swarm service run --no-stdin on-h1 nproc")?;
    cluster.script("h1", &format!("docker exec {local} test PASSWORD=sesame"))?;
    let events = "docker events --since 1h --until 0s | grep -B1 'exec_start: test'";
    let events = cluster.wait_script("h1", events)?;
    ensure!(!events.contains("sesame"), "{events}");
    // Without a manager, exec works, and its record follows.
    cluster.cut("h1", "h2")?;
    cluster.script("h2", &format!("docker exec {local} hostname"))?;
    cluster.heal()?;

    let audit = cluster.wait_output("h1", "audit", "hostname")?;
    let address = cluster.addr("h1")?;
    for (user, task, what) in [
        ("root from h1", "on-h1.1", "echo"),
        ("root from h1", "on-h2.1", "true"),
        ("root from h1", "on-h2.1", "id"),
        ("root from h2", "on-h2.1", "date"),
        ("root from h2", "on-h2.1", "pwd in a terminal"),
        (&format!("ann from {address}"), "on-h2.1", "ls"),
        (&format!("ann from {address}"), "on-h1.1", "uname"),
        (&format!("ann from {address}"), "on-h2.1", "env"),
        (&format!("ann from {address}"), "on-h1.", "nproc"),
        ("root from h2", "on-h2.1", "the main process"),
        ("dora from", "on-h2.1", "/bin/sh in a terminal"),
        ("root from h2", "on-h2.1", "hostname"),
    ] {
        let mut lines = audit.lines();
        let line = lines.find(|line| line.contains(&format!(": {what}")));
        let line = line.with_context(|| format!("no {what} in {audit}"))?;
        ensure!(line.contains(user) && line.contains(task), "{audit}");
    }
    Ok(())
}
