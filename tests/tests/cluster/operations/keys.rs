//! Root CA rotation, autolock and user roles, through `swarm` and `docker`.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use super::Workload;
use crate::support::Commands as _;

/// Starts a cluster in which h1 accepts remote users.
fn listening(hosts: usize, managers: usize) -> Result<Cluster> {
    let mut cluster = Cluster::up(hosts, managers)?;
    cluster.script(
        "h1",
        "echo 'docker-listen = \"0.0.0.0:2376\"' >>/etc/swarm/swarmd.toml",
    )?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    Ok(cluster)
}

/// Creates a user certificate. The returned function makes a script on h1 run as that user.
fn user(cluster: &Cluster, name: &str, flags: &str) -> Result<impl Fn(&str) -> String + use<>> {
    cluster.script(
        "h1",
        &format!("swarm cert create --out /etc/swarm/{name} {flags} {name}"),
    )?;
    let env = format!(
        "export DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=/etc/swarm/{name} DOCKER_HOST=tcp://172.30.99.1:2376 SWARM_HOST=tcp://172.30.99.1"
    );
    let of = move |script: &str| format!("{env}; {script}");
    cluster.wait_script("h1", &of("docker version"))?;
    Ok(of)
}

#[test]
fn root_ca_rotation_fails_no_request() -> Result<()> {
    let mut cluster = listening(4, 2)?;
    let alice = user(&cluster, "alice", "")?;
    cluster.script("h1", "swarm node drain h4")?;
    let workload = Workload::start(&cluster, &["h3", "h2"], "--replicas 3")?;
    let (first, join) = (
        cluster.script("h1", "swarm ca")?,
        cluster.script("h1", "swarm join-token worker | grep SWMTKN")?,
    );
    let keys = "/var/lib/swarm/certificates/swarm-node.pem";
    cluster.script("h4", &format!("cp {keys} /etc/swarm/stolen"))?;
    cluster.stop("h4")?;
    cluster.script(
        "h1",
        "swarm ca --rotate --detach; swarm status | grep 'root CA rotation is waiting'",
    )?;
    ensure!(cluster.script("h1", "swarm ca")? == first);
    cluster.start("h4")?;
    let second =
        cluster.wait_script("h1", &format!("[ \"$(swarm ca)\" != '{first}' ]; swarm ca"))?;
    let third = cluster.script(
        "h1",
        &alice("timeout 60 docker swarm ca --rotate >&2; docker swarm ca"),
    )?;
    ensure!(third != second && third == cluster.script("h2", "swarm ca")?);
    cluster.script("h2",
        "cd /etc/swarm; for n in own other; do openssl req -x509 -newkey rsa:2048 -nodes -days 900 -subj /C=DE/O=Shop/CN=$n -keyout $n.key -out $n.pem; done",
    )?;
    let own = "cd /etc/swarm; timeout 60 swarm ca --rotate -q --ca-cert own.pem --ca-key";
    cluster.script_fails("h2", &format!("{own} other.key"), "fail verification")?;
    cluster.script("h2", &format!("{own} own.key | cmp - own.pem"))?;
    let bob = user(&cluster, "bob", "")?;
    for script in [
        alice("docker node ls; swarm node ls"),
        bob("docker node ls; swarm node ls"),
    ] {
        cluster.script("h1", &script)?;
    }
    // A node certificate from the first root CA is no longer accepted.
    cluster.stop("h4")?;
    cluster.script("h4", &format!("cp /etc/swarm/stolen {keys}"))?;
    cluster.start("h4")?;
    cluster.wait_ready_nodes("h1", 3)?;
    cluster.script_fails("h4", &format!("swarm leave; {join}"), "does not match")?;
    cluster.script(
        "h4",
        &cluster.script("h1", "swarm join-token worker | grep SWMTKN")?,
    )?;
    workload.ensure_undisturbed(&cluster)
}

#[test]
fn a_locked_manager_waits_for_its_key() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let file = "cat /var/lib/swarm/certificates/swarm-node.pem";
    let changed = |cluster: &Cluster, from: &str| {
        cluster.wait_script("h2", &format!("[ \"$({file})\" != '{from}' ]; {file}"))
    };
    let open = cluster.script("h2", file)?;
    let mut old = cluster.script("h1", "docker swarm update --autolock=true | grep SWMKEY")?;
    let mut sealed = changed(&cluster, &open)?;
    ensure!(!sealed.contains("PRIVATE KEY"));
    for command in ["swarm", "docker swarm"] {
        let key = cluster.script("h1", &format!("{command} unlock-key --rotate -q"))?;
        sealed = changed(&cluster, &sealed)?;
        cluster.kill("h2")?;
        cluster.start("h2")?;
        cluster.script_fails("h2", "docker node ls", "needs to be unlocked")?;
        cluster.script_fails("h2", &format!("{command} init"), "already part")?;
        cluster.script_fails(
            "h2",
            &format!("echo {old} | {command} unlock"),
            "invalid key",
        )?;
        cluster.script("h2", &format!("echo {key} | {command} unlock"))?;
        cluster.wait_ready_nodes("h2", 3)?;
        old = key;
    }
    // A manager whose key is lost can still leave. Workers are not locked.
    cluster.kill("h3")?;
    cluster.start("h3")?;
    cluster.script_fails("h3", "swarm leave", "locked")?;
    cluster.script(
        "h3",
        &format!("swarm leave --force; swarm init; {file} | grep PRIVATE"),
    )?;
    cluster.wait_script("h1", "swarm node demote h3; swarm node rm -f h3")?;
    cluster.wait_script("h1", "swarm node demote h2")?;
    cluster.wait_script("h2", &format!("{file} | grep PRIVATE"))?;
    cluster
        .wait_script(
            "h1",
            &format!("swarm cluster update --autolock=false; {file} | grep PRIVATE"),
        )
        .map(drop)
}

#[test]
fn roles_limit_users_and_every_change_is_audited() -> Result<()> {
    let cluster = listening(1, 1)?;
    let rita = user(&cluster, "rita", "--role read")?;
    let dan = user(&cluster, "dan", "--role deploy --limit team=shop")?;
    let sam = user(
        &cluster,
        "sam",
        "--role deploy --limit com.docker.stack.namespace=blog",
    )?;
    cluster.script("h1", "echo x | swarm secret create theirs -; swarm network create -d overlay back
        swarm service create -q --name bank --secret theirs busybox sh -c 'echo hello; sleep 1000'
        printf 'version: \"3\"\\nservices: {web: {image: nginx, volumes: [\"data:/d\"]}}\\nvolumes: {data: {}}' >/etc/swarm/c.yml")?;
    for (c, cluster_verb) in [("swarm", "swarm"), ("docker", "docker swarm")] {
        let create = format!("{c} service create -d --label team=shop --name");
        cluster.script("h1",
            &rita(&format!(
                "{c} service ls | grep bank; {c} service logs bank | grep hello; {c} ps; {c} node ls"
            )),
        )?;
        cluster.script("h1",
            &dan(&format!(
                "{c} network create -d overlay --label team=shop {c}; {create} {c} --network {c} -p 80 nginx; {c} service scale {c}=2; {c} service logs {c}"
            )),
        )?;
        let seen = cluster.script(
            "h1",
            &dan(&format!(
                "{c} service ls; {c} secret ls; {c} network ls; {c} node ps h1"
            )),
        )?;
        // Whole words, because a random ID may contain such a name.
        let mut words = seen.split(|c: char| !c.is_alphanumeric());
        ensure!(
            seen.contains("nginx") && !words.any(|word| ["bank", "theirs", "back"].contains(&word)),
            "{seen}"
        );
        cluster.script(
            "h1",
            &sam(&format!(
                "{c} stack deploy --detach=true -c /etc/swarm/c.yml blog"
            )),
        )?;
        for script in [
            rita(&format!("{c} service scale bank=0")),
            rita(&format!("{c} exec $({c} ps -q --filter name=bank) true")),
            rita(&format!(
                "{c} cp $({c} ps -q --filter name=bank):/run/secrets/theirs -"
            )),
            rita(&format!("{c} network create -d bridge own")),
            rita(&format!("{cluster_verb} unlock-key")),
            dan(&format!("{cluster_verb} leave --force")),
            dan(&format!("{cluster_verb} ca --rotate")),
            dan(&format!("{c} node update --availability drain h1")),
            dan(&format!("{c} run busybox true")),
            dan(&format!("{c} ps")),
            dan(&format!("{c} service rm bank")),
            dan(&format!("{c} service create -d --name x nginx")),
            dan(&format!("{c} service update -d --label-rm team {c}")),
            dan(&format!(
                "{create} x --mount type=bind,source=/,target=/host nginx"
            )),
            dan(&format!(
                "{create} x --mount source=blog_data,target=/d nginx"
            )),
            dan(&format!("{create} x --cap-add SYS_ADMIN nginx")),
            sam(&format!(
                "{c} stack deploy --detach=true -c /etc/swarm/c.yml other"
            )),
        ] {
            cluster.script_fails("h1", &script, "permission denied")?;
        }
    }
    let create = "service create -d --label team=shop";
    cluster.script("h1", &format!("echo true | swarm config create --label team=shop script -
        swarm {create} --name mighty --cap-add SYS_ADMIN nginx
        echo true | swarm config create --label team=shop former -
        swarm {create} --name tamed --replicas 0 --config former --cap-add SYS_ADMIN nginx
        swarm service update -d --config-rm former --cap-drop SYS_ADMIN tamed
        swarm {create} --name job --mode replicated-job --config script --cap-add SYS_ADMIN busybox sh /script"))?;
    cluster.script("h1",
        &dan("swarm service scale -d mighty=0; docker service scale -d mighty=1
            swarm secret create --label team=shop --label com.docker.stack.namespace=shop_eu shop_eu_key /etc/swarm/c.yml"),
    )?;
    for line in [
        "service update -d --publish-add 81:80 mighty",
        "service update -d --cap-drop SYS_ADMIN mighty",
        "config update script /etc/swarm/c.yml",
        "config update former /etc/swarm/c.yml",
        "secret create --label team=shop --label com.docker.stack.namespace=infra infra_key /etc/swarm/c.yml",
        "network create --label team=shop --ipv6 --subnet fd99::/64 -o com.docker.network.bridge.gateway_mode_ipv6=routed lan",
        &format!(
            "{create} --log-driver syslog --log-opt syslog-address=tcp+tls://127.0.0.1 --log-opt syslog-tls-ca-cert=etc/shadow nginx"
        ),
        "stack deploy --dry-run -c /etc/swarm/c.yml blog",
        "join-token manager",
        "backup -",
        "cert create -o /etc/swarm/x x",
        "events",
        &format!("{create} --secret theirs nginx"),
        &format!("{create} --network back nginx"),
        &format!("{create} --network host nginx"),
    ] {
        cluster.script_fails("h1", &dan(&format!("swarm {line}")), "permission denied")?;
    }
    ensure!(
        !cluster
            .script("h1", &rita("docker swarm join-token manager"))?
            .contains("SWMTKN")
    );
    let audit = cluster.script("h1", "swarm audit")?;
    for line in [
        "dan from 172.30.99.1  service docker update: replicas 1 → 2",
        "dan from 172.30.99.1  service swarm create",
        "root from h1  secret theirs create",
        "certificate of rita (read) issued",
    ] {
        ensure!(audit.contains(line), "{line}: {audit}");
    }
    // Requests that do not change the cluster state are audited in the node's own log.
    cluster.script(
        "h1",
        "swarm exec bank.1 true; swarm join-token worker
        docker cp $(docker ps -q --filter name=bank):/etc/hosts - >/dev/null",
    )?;
    let log = cluster.log("h1")?;
    for what in ["NodeLocal/Exec", "Control/GetJoinTokens", "/archive"] {
        let mut lines = log
            .lines()
            .filter(|line| line.contains("audit") && line.contains("root"));
        ensure!(lines.any(|line| line.contains(what)), "{what}: {log}");
    }
    Ok(())
}

#[test]
fn a_locked_manager_stops_what_must_not_run_twice() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let pid = cluster.script("h1", "swarm service create -q --on-silence stop:5s nginx >&2; swarm cluster update --autolock >&2
        docker inspect -f '{{.State.Pid}}' $(docker ps -q)")?;
    cluster.kill("h1")?;
    cluster.script("h1", &format!("[ -e /proc/{pid} ]"))?;
    cluster.start("h1")?;
    cluster
        .wait_script("h1", &format!("[ ! -e /proc/{pid} ]"))
        .map(drop)
}
