//! Services against a registry that acts like the public ones.

use std::fs;
use std::net::TcpListener;

use anyhow::{Result, ensure};
use nix::sched::{CloneFlags, setns};
use swarm_lab::host_dir;
use swarm_test_registry::{Identity, Registry, Tls};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

const SWITCH: &str = "172.30.99.254";

/// Starts a registry with tokens on the switch. Its self-signed certificate is in each host's `certs.d`.
pub(crate) fn public_registry(cluster: &Cluster) -> Result<Registry> {
    let netns = cluster.switch_netns()?;
    let bind = std::thread::spawn(move || -> Result<TcpListener> {
        setns(netns, CloneFlags::CLONE_NEWNET)?;
        Ok(TcpListener::bind((SWITCH, 0))?)
    });
    let server = Identity::self_signed(SWITCH);
    let registry = Registry::serve(bind.join().unwrap()?, Some(Tls::new(&server, None)));
    registry.lock().tokens = true;
    registry.lock().login = Some("ann:secret".into());
    for host in cluster.hosts() {
        let dir = host_dir(&host).join("etc/certs.d").join(&registry.address);
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("ca.crt"), &server.certificate)?;
    }
    Ok(registry)
}

#[test]
fn a_loaded_image_runs_although_its_registry_answers_401() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let registry = public_registry(&cluster)?;
    let (source, image) = (busybox(), format!("{}/myapp:1", registry.address));
    let script = format!(
        "docker pull {source}; docker tag {source} {image}
         archive=$(mktemp); trap 'rm $archive' EXIT
         docker save {image} >$archive; docker rmi {source} {image}; docker load <$archive"
    );
    cluster.script("h1", &script)?;
    cluster.create_service("h1", "app", 1, &format!("{image} sleep 600"))?;
    ensure!(cluster.log("h1")?.contains("using the node's own image"));
    cluster.script_fails("h1", &format!("docker pull {image}"), "refuses access")
}

#[test]
fn advice_follows_the_cause_and_not_the_users_words() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let registry = public_registry(&cluster)?;
    let (private, busybox) = (&registry.address, busybox());
    let cases = [
        (
            "tag",
            "127.0.0.1:5999/denied:20260403".to_owned(),
            "can reach the registry",
        ),
        (
            "private",
            format!("{private}/app:1"),
            "the registry denied access",
        ),
        (
            "label",
            format!("--constraint 'node.labels.a==x port y' {busybox}"),
            "label a node",
        ),
        ("command", format!("{busybox} denied"), "check the command"),
    ];
    for (name, rest, _) in &cases {
        let create = format!("swarm service create -d --no-resolve-image --name {name} {rest}");
        cluster.script("h1", &create)?;
    }
    for (name, _, advice) in cases {
        cluster.wait_script("h1", &format!("swarm why {name} | grep '{advice}'"))?;
    }
    let run = format!(
        "swarm run --tmpfs '/{0}' {busybox} '/{0}' || test $? = 126",
        "executable file not found"
    );
    cluster.script("h1", &run).map(drop)
}

#[test]
fn swarm_and_docker_share_their_logins() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let registry = public_registry(&cluster)?;
    let address = &registry.address;
    let script = format!(
        r#"export DOCKER_CONFIG=$(mktemp -d); trap 'rm -r $DOCKER_CONFIG' EXIT
        cd $DOCKER_CONFIG; PATH=$PWD:$PATH; set -x
        fails() {{ if "$@"; then exit 1; fi; }}
        echo '{{"detachKeys": "ctrl-a"}}' >config.json
        echo wrong | fails swarm login -u ann --password-stdin {address}
        fails grep auth config.json
        echo secret | swarm login -u ann --password-stdin https://{address}/v2/
        docker login {address} </dev/null
        swarm logout {address}
        fails docker login {address} </dev/null
        grep ctrl-a config.json

        printf '%s\n' '#!/bin/sh' 'cd $DOCKER_CONFIG' \
            'case $1 in store) cat >stored;; get) cat stored;; erase) rm stored;; list) echo {{}};; esac' \
            >docker-credential-test
        chmod +x docker-credential-test
        echo '{{"credsStore": "test"}}' >config.json
        echo secret | swarm login -u ann --password-stdin {address}
        fails grep '"auth"' config.json
        docker login {address} </dev/null
        swarm login {address}
        swarm logout {address}
        fails test -e stored"#
    );
    cluster.script("h1", &script).map(drop)
}

#[test]
fn twelve_replicas_make_one_pull() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let registry = public_registry(&cluster)?;
    let (source, address) = (busybox(), &registry.address);
    for client in ["swarm", "docker"] {
        let image = format!("{address}/{client}:1");
        // `import` gives each client an image of its own, which the node then removes.
        let script = format!(
            "export DOCKER_CONFIG=$(mktemp -d); trap 'rm -r $DOCKER_CONFIG' EXIT
             echo secret | docker login -u ann --password-stdin {address}
             docker export $(docker create {source} true) | docker import -m {client} - {image}
             docker push {image}; docker rmi {image}"
        );
        cluster.script("h1", &script)?;
        registry.lock().pulls = 0;
        let create = format!("service create --detach --name {client} --replicas 12 {image}");
        cluster.script("h1", &format!("{client} {create} /bin/sleep 600"))?;
        cluster.wait_running("h1", client, 12)?;
        let pulls = registry.lock().pulls;
        ensure!(pulls == 1, "{client}: {pulls} pulls");
    }
    let path = format!("http://docker/distribution/{address}/docker:1/json");
    let curl = format!("curl -sf --unix-socket /run/swarm/docker.sock {path}");
    let found: serde_json::Value = serde_json::from_str(&cluster.script("h1", &curl)?)?;
    let (media_type, manifest) = registry.lock().manifests["docker:1"].clone();
    let descriptor = &found["Descriptor"];
    ensure!(
        descriptor["mediaType"] == media_type && descriptor["size"] == manifest.len(),
        "{found}"
    );
    Ok(())
}

#[test]
fn a_failover_needs_neither_the_registry_nor_an_expired_login() -> Result<()> {
    let mut cluster = Cluster::up(4, 1)?;
    let registry = public_registry(&cluster)?;
    let (source, address) = (busybox(), &registry.address);
    let create = "swarm service create --with-registry-auth --update-monitor 1ms --constraint node.hostname==h4";
    cluster.script("h1", &format!(
        "export DOCKER_CONFIG=$(mktemp -d); trap 'rm -r $DOCKER_CONFIG' EXIT
        echo secret | swarm login -u ann --password-stdin {address}
        docker pull {source}; docker tag {source} {address}/api:1; docker push {address}/api:1; docker rmi {source} {address}/api:1
        {create} --name api {address}/api:1 sleep 9999
        {create} --name eager --pull always {address}/api:1 sleep 9999
        for it in api eager; do swarm service update --constraint-rm node.hostname==h4 $it; done"
    ))?;
    registry.lock().login = Some("ann:rotated".into());
    cluster.wait_output("h1", "whatif --down h4", "api.1 would move from h4")?;
    cluster.wait_output(
        "h1",
        "whatif --down h4",
        "eager.1 could not be scheduled: it can start only if",
    )?;
    cluster.wait_output(
        "h1",
        "status",
        "service eager: its tasks could not start on another node",
    )?;
    ensure!(!cluster.cli("h1", "image ls")?.contains("api"));
    cluster.cli("h1", "service rm eager")?;
    cluster.power_off("h4")?;
    // Some of these start on nodes that have no copy.
    cluster.script("h1", "timeout 60 swarm service scale api=3")?;
    cluster.wait_running("h1", "api", 3).map(drop)
}

#[test]
fn an_update_outlasts_a_restart_of_the_registry() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let (host, port) = swarm_lab::REGISTRY.split_once(':').unwrap_or_default();
    let flags = "--update-monitor 1ms --constraint node.hostname==h2";
    cluster.create_service("h1", "app", 1, &format!("{flags} {} sleep 9999", busybox()))?;
    cluster.script(
        "h2",
        &format!(
        "nft 'add table ip away; add chain ip away out {{ type filter hook output priority 0; }}
        add rule ip away out ip daddr {host} tcp dport {port} reject with tcp reset'"
    ),
    )?;
    cluster.cli(
        "h1",
        &format!("service update -d --image {host}:{port}/redis app"),
    )?;
    swarm_lab::wait_until(
        swarm_tests::cluster::WAIT_TIMEOUT,
        "the pull has failed once",
        || {
            Ok(cluster
                .log("h2")?
                .contains("a registry request failed; retrying")
                .then_some(()))
        },
    )?;
    cluster.script("h2", "nft delete table ip away")?;
    cluster
        .wait_output("h1", "service inspect app", "update completed")
        .map(drop)
}
