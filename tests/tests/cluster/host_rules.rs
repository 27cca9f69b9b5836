//! Traffic that leaves a host follows the host's routes and proxy settings.

use anyhow::{Result, ensure};
use swarm_lab::REGISTRY;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

#[test]
fn connections_fit_the_route_that_they_take() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let (image, server) = (busybox(), cluster.addr("h2")?);
    // It answers with the size of the segments that it would send.
    cluster.script(
        "h2",
        r#"timeout 120 python3 -c '
import socket
server = socket.create_server(("", 7000))
while True:
    with server.accept()[0] as peer:
        peer.sendall(b"%d" % peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))' >/dev/null 2>&1 &"#,
    )?;
    let flags = "--init --constraint node.hostname==h1";
    cluster.create_service("h1", "task", 1, &format!("{flags} {image} sleep 1000"))?;
    cluster.script(
        "h1",
        &format!(
            "docker network create mine
             docker run -d --init --name default {image} sleep 1000
             docker run -d --init --name own --network mine {image} sleep 1000"
        ),
    )?;
    for (mtu, change) in [
        (1400, "ip link set eth0 mtu 1400".to_owned()),
        (1300, format!("ip route add {server} dev eth0 mtu 1300")),
    ] {
        cluster.script("h1", &change)?;
        for container in ["task", "default", "own"] {
            let ask = format!("swarm exec {container} nc {server} 7000");
            let size: u32 = cluster.wait_script("h1", &ask)?.parse()?;
            ensure!(
                (mtu - 60..=mtu - 40).contains(&size),
                "{container}: {size} for {mtu}"
            );
        }
    }
    Ok(())
}

#[test]
fn all_outgoing_http_follows_one_proxy_rule() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let (image, addr) = (busybox(), cluster.addr("h1")?.to_owned());
    cluster.stop("h1")?;
    // It is both the proxy and the server. Only a request to a proxy has a whole URL as its target.
    let proxies =
        format!("export HTTP_PROXY=http://127.0.0.1:3128 NO_PROXY={addr}:3128,{REGISTRY}");
    cluster.script(
        "h1",
        &format!(
            r#"timeout 300 python3 -c '
from http.server import *
class Any(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200 if self.command == "POST" else 403)
        self.end_headers()
    do_GET = do_HEAD = do_PUT = do_POST
ThreadingHTTPServer(("", 3128), Any).serve_forever()' >/run/requests 2>&1 &
            {proxies}; timeout 300 swarmd >/run/swarmd.log 2>&1 &"#
        ),
    )?;
    cluster.wait_script("h1", "swarm node ls && curl -s 127.0.0.1:3128")?;
    let servers = ["127.0.0.1:3128", &format!("{addr}:3128"), "far.example"];
    for (number, server) in servers.iter().enumerate() {
        let otlp =
            format!("--log-driver otlp --log-opt otlp-endpoint=http://{server}/logs{number}");
        cluster.script(
            "h1",
            &format!(
                "swarm notify add hook{number} http://{server}/hook{number}; swarm notify test hook{number}
                 swarm run {otlp} {image} echo line
                 {proxies} AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b
                 ! swarm backup ls 's3://bucket{number}/a?endpoint=http://{server}'"
            ),
        )?;
        for path in ["hook", "logs", "bucket"] {
            let sent = cluster.wait_script("h1", &format!("grep {path}{number} /run/requests"))?;
            ensure!(
                sent.contains(" http://") == (*server == "far.example"),
                "{sent}"
            );
        }
    }
    Ok(())
}
