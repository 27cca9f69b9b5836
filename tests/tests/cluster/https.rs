//! HTTPS routes, with certificates from an ACME CA and from secrets.

use anyhow::{Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::acme_ca::Ca;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};
use swarm_tests::visitor::Visitor;

use crate::support::{Commands as _, quote};

/// Returns a curl command that sends the requests for `*.example` to the node `via`.
pub(crate) fn curl(cluster: &Cluster, via: &str, root: &str) -> Result<String> {
    let addr = cluster.addr(via)?;
    Ok(format!(
        "curl -sS --max-time 20 --cacert {root} --connect-to ::{addr}:"
    ))
}

/// Returns the image and the command of a web server that shows the request's variables at
/// `/api/cgi-bin/env`.
fn echo_server() -> String {
    let script = r"mkdir -p /w/api; mkdir /w/cgi-bin; echo api >/w/api/index.html
        printf '#!/bin/sh\necho Content-Type: text/plain; echo; env' >/w/cgi-bin/env; chmod +x /w/cgi-bin/env
        exec httpd -f -p 8080 -h /w";
    format!("--init {} sh -c {}", busybox(), quote(script))
}

/// Creates the secret `pem` with a certificate for shop.example. Returns the path of that certificate.
pub(crate) fn create_certificate(cluster: &Cluster, verb: &str) -> Result<String> {
    let dir = host_dir("h1").display().to_string();
    let script = format!(
        "cd {dir}; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop -keyout key.pem -out cert.pem \
            -addext subjectAltName=DNS:shop.example
        cat cert.pem key.pem | swarm secret {verb} pem -"
    );
    cluster.script("h1", &script)?;
    Ok(format!("{dir}/cert.pem"))
}

#[test]
fn every_node_routes_by_host_name_and_path() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.script("h2", "! ss -lnt | grep -E ':(80|443) '")?;
    let root = create_certificate(&cluster, "create")?;
    let route = "--route host=shop.example,port=80,tls-secret=pem --update-monitor 1s";
    cluster.create_service("h1", "web", 2, &format!("--replicas 2 {route} {}", nginx()))?;
    let routes = "--route shop.example/api:8080 --route host=shop.example,path=/cgi-bin,port=8080,max-body=1k";
    cluster.create_service("h1", "api", 1, &format!("{routes} {}", echo_server()))?;
    cluster.wait_output("h1", "service ls", "https://shop.example/api->8080")?;
    let client = cluster.addr("h1")?.to_owned();
    for via in ["h1", "h2"] {
        let curl = curl(&cluster, via, &root)?;
        cluster.wait_script(
            "h1",
            &format!("{curl} https://shop.example/api/ | grep -x api"),
        )?;
        let get = |rest: &str| format!("{curl} -o /dev/null {rest}");
        let forwarded = format!(
            "{curl} -H 'X-Forwarded-For: 6.6.6.6' https://shop.example/cgi-bin/env | grep -E 'FORWARDED_(FOR|PROTO)' | sort | xargs"
        );
        cluster.expect("h1", &[
            (&get("-w '%{http_code} %{http_version}' https://shop.example"), 0, "200 2"),
            (&get("-w '%{http_code} %{http_version}' --http1.1 https://shop.example"), 0, "200 1.1"),
            (&format!("{curl} https://shop.example/apiary | grep -c nginx"), 0, "1"),
            (&get("-w '%{http_code} %{redirect_url}' 'http://shop.example/a?b'"), 0, "308 https://shop.example/a?b"),
            (&get("-w '%{http_code}' http://other.example"), 0, "404"),
            (&get("-w '%{http_code}' --http1.1 -d $(printf %2000s | tr ' ' x) https://shop.example/cgi-bin/env"), 0, "413"),
            (&forwarded, 0, &format!("HTTP_X_FORWARDED_FOR={client} HTTP_X_FORWARDED_PROTO=https")),
        ])?;
    }
    cluster.wait_script(
        "h2",
        r#"grep '"path":"/apiary"' /var/lib/swarm/https/access.log"#,
    )?;
    cluster.script("h2", r#"ps -o user= -p "$(ss -lntpH 'sport = 443' | grep -o 'pid=[0-9]*' | cut -c5- | xargs)" | grep -x nobody"#)?;
    let taken = format!("service create -d --route shop.example/api:80 {}", nginx());
    cluster.cli_fails("h1", &taken, "api")?;
    cluster.cli_fails("h1", "secret rm pem", "web")?;

    // No request fails during an update, or while swarmd is down.
    let visitor = Visitor::start(&cluster, "h1", "h2", &root)?;
    cluster.cli("h1", "service update --force web")?;
    cluster.kill("h2")?;
    cluster.script(
        "h1",
        &format!("{} -f https://shop.example", curl(&cluster, "h2", &root)?),
    )?;
    cluster.start("h2")?;
    cluster.wait_ready_nodes("h1", 2)?;
    visitor.stop()?;

    // An update by `docker`, which knows no routes, keeps them, and so does a new certificate.
    cluster.script("h1", "docker service update -d --label-add a=b web")?;
    create_certificate(&cluster, "update")?;
    let curl = curl(&cluster, "h2", &root)?;
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;

    cluster.cli_fails(
        "h1",
        "service update --route-rm shop.example api",
        "no route shop.example",
    )?;
    cluster.cli("h1", "service rm api")?;
    cluster.cli("h1", "service update -d --route-rm shop.example web")?;
    cluster.wait_script("h2", "! ss -lnt | grep -E ':(80|443) '")?;
    cluster.cli("h1", "service rollback -d web")?;
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;

    // Neither a rollback nor a deployment leaves a route without its certificate.
    cluster.cli("h1", "service update -d --route-rm shop.example web")?;
    cluster.cli("h1", "secret rm pem")?;
    cluster.cli_fails("h1", "service rollback -d web", "secret pem not found")?;
    let deploy = format!(
        r#"cd {}; echo '{{services: {{a: {{image: "{}", deploy: {{replicas: 0}}}}}}, secrets: {{pem: {{name: pem, file: both.pem}}}}}}' |
        sed 's/deploy:/secrets: [pem], &/' >stack.yaml; swarm stack deploy -d -c stack.yaml keys"#,
        host_dir("h1").display(),
        nginx()
    );
    let with = |files: &str| deploy.replacen("; ", &format!("; cat {files} >both.pem; "), 1);
    cluster.script("h1", &with("cert.pem key.pem"))?;
    cluster.cli("h1", "service rollback -d web")?;
    cluster.script_fails("h1", &with("cert.pem"), "secret pem")?;
    Ok(())
}

#[test]
fn an_order_outlives_its_leader() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let ca = Ca::start(&cluster, "h3", 86_400)?;
    cluster.cli("h1", &format!("cluster update {}", ca.flags()))?;
    // The CA's request for the challenge hangs until the leader is dead.
    cluster.in_switch("nft 'add table ip hold; add chain ip hold out { type filter hook output priority 0; }; add rule ip hold out tcp dport 80 drop'")?;
    let leader = cluster.leader("h2")?;
    let on_h3 = "--constraint node.hostname==h3 --route shop.example:80";
    cluster.cli(
        "h2",
        &format!("service create -d --name web {on_h3} {}", nginx()),
    )?;
    wait_until(WAIT_TIMEOUT, "the CA validates", || {
        Ok((ca.logged("Attempting to validate")? > 0).then_some(()))
    })?;
    cluster.kill(&leader)?;
    cluster.in_switch("nft delete table ip hold")?;
    for via in ["h3", "h2", "h1"] {
        if via == leader {
            cluster.start(&leader)?;
        }
        let curl = curl(&cluster, via, &ca.root())?;
        cluster.wait_script("h2", &format!("{curl} https://shop.example | grep Welcome"))?;
    }
    ensure!(ca.issued()? == 1);
    cluster.script(
        "h2",
        "! grep -rl 'PRIVATE KEY' /var/lib/swarm/raft /var/lib/swarm/https",
    )?;
    cluster.script(
        "h2",
        "swarm show --at 0s certificate shop.example | grep NotAfter",
    )?;
    Ok(())
}

#[test]
fn a_certificate_is_renewed_once_and_no_request_fails() -> Result<()> {
    let cluster = Cluster::up(3, 3)?;
    let ca = Ca::start(&cluster, "h2", 60)?;
    cluster.cli("h1", &format!("cluster update {}", ca.flags()))?;
    cluster.create_service(
        "h1",
        "web",
        1,
        &format!("--route shop.example:80 {}", nginx()),
    )?;
    let curl = curl(&cluster, "h3", &ca.root())?;
    let serial = format!(
        "{curl} -f -o /dev/null -w '%{{certs}}' https://shop.example >/run/certs; grep -m1 Serial /run/certs"
    );
    let first = cluster.wait_script("h1", &serial)?;
    let visitor = Visitor::start(&cluster, "h1", "h3", &ca.root())?;
    wait_until(WAIT_TIMEOUT, "the certificate is renewed", || {
        Ok((cluster.script("h1", &serial)? != first).then_some(()))
    })?;
    ensure!(visitor.stop()?.starts_with("2 "));
    ensure!(ca.issued()? == 2);
    Ok(())
}

#[test]
fn a_certificate_from_a_secret_is_replaced_renewed_and_revoked() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let ca = Ca::start(&cluster, "h1", 86_400)?;
    let down = "cluster update --acme-directory https://172.30.99.254:1/dir";
    cluster.cli("h1", down)?;
    let own = curl(&cluster, "h1", &create_certificate(&cluster, "create")?)?;
    let route = "--route host=shop.example,port=80,tls-secret=pem";
    cluster.create_service("h1", "web", 1, &format!("{route} {}", nginx()))?;
    cluster.cli_fails("h1", "certificate renew shop.example", "secret pem")?;

    // Until the CA issues one, the removed secret's certificate is served.
    cluster.cli("h1", "service update -d --route-add shop.example:80 web")?;
    cluster.cli("h1", "secret rm pem")?;
    cluster.cli_fails("h1", "certificate renew shop.example", "is unreachable")?;
    cluster.script("h1", &format!("{own} -f https://shop.example"))?;

    cluster.cli("h1", &format!("cluster update {}", ca.flags()))?;
    let curl = curl(&cluster, "h1", &ca.root())?;
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;
    let serial = || cluster.script("h1", "swarm certificate ls --format '{{.Serial}}'");
    for (verb, issued) in [("renew", 2), ("revoke", 3)] {
        let before = serial()?;
        cluster.cli("h1", &format!("certificate {verb} shop.example"))?;
        ensure!(serial()? != before && ca.issued()? == issued);
    }
    ensure!(ca.logged("POST /revoke-cert")? > 0);
    cluster.script("h1", &format!("{curl} -f https://shop.example"))?;
    Ok(())
}

#[test]
fn a_failed_order_shows_its_cause_in_status() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let ca = Ca::start(&cluster, "h1", 86_400)?;
    cluster.cli(
        "h1",
        "cluster update --acme-directory https://172.30.99.254:1/dir",
    )?;
    cluster.in_switch(
        r#"curl -d '{"host":"typo.example."}' 127.0.0.1:8055/set-servfail
        curl -d '{"host":"closed.example.","addresses":["172.30.99.254"]}' 127.0.0.1:8055/add-a"#,
    )?;
    let routes = "--route typo.example:80 --route closed.example:80 --route shop.example:80";
    cluster.create_service("h1", "web", 1, &format!("{routes} {}", nginx()))?;
    cluster.wait_output(
        "h1",
        "status",
        "the CA at https://172.30.99.254:1/dir is unreachable",
    )?;
    cluster.cli(
        "h1",
        "cluster update --acme-directory https://172.30.99.254:14000/dir",
    )?;
    cluster.wait_output("h1", "status", "--acme-ca FILE")?;
    cluster.script("h1", "swarm info | grep 'ACME Directory: .*:14000/dir'")?;
    cluster.cli("h1", &format!("cluster update {}", ca.flags()))?;
    cluster.wait_output("h1", "status", "the CA cannot resolve typo.example")?;
    cluster.wait_output(
        "h1",
        "status",
        "the CA cannot connect to port 80 of closed.example",
    )?;
    let curl = curl(&cluster, "h1", &ca.root())?;
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;
    cluster.cli(
        "h1",
        "service update -d --route-rm typo.example --route-rm closed.example web",
    )?;
    cluster.wait_script("h1", "! swarm status | grep -i certificate")?;
    Ok(())
}
