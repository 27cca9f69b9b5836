//! Every reader of a log gets a long line in one piece.

use anyhow::{Result, ensure};
use serde_json::Value;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// Prints three lines of 1.5 MB, in which each 16 KiB ends within a character.
const WRITER: &str = r#"sh -c 'for n in 1 2 3; do printf $n; yes é | head -n 750000 | tr -d "\n"; echo; done; exec sleep 1000'"#;

fn line(number: usize) -> String {
    format!("{number}{}", "é".repeat(750_000))
}

#[test]
fn every_command_shows_a_long_line_whole() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let flags = "--init --constraint node.hostname==h2";
    cluster.create_service("h1", "lg", 1, &format!("{flags} {} {WRITER}", busybox()))?;
    cluster.wait_script("h2", "[ $(swarm logs lg.1 | wc -l) = 3 ]")?;
    for (host, command) in [
        ("h1", "swarm service logs -t lg"),
        ("h1", "docker service logs -t lg"),
        ("h1", "swarm logs -t lg.1"),
        ("h2", "docker logs -t $(docker ps -q)"),
        ("h1", "swarm service logs --format json lg"),
        ("h2", "swarm logs --format json lg.1"),
    ] {
        let log = cluster.script(host, command)?;
        ensure!(log.lines().count() == 3, "{command}: {log:.300}");
        for (number, shown) in (1..).zip(log.lines()) {
            ensure!(shown.contains(&line(number)), "{command}: {shown:.300}");
        }
    }
    Ok(())
}

#[test]
fn a_stack_sends_its_lines_by_gelf() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    let writer = WRITER.replace('$', "$$");
    cluster.script(
        "h1",
        &format!(
            r#"swarm stack deploy -q --detach=false -c - app <<'END'
services:
  lg:
    image: {image}
    init: true
    environment: {{STAGE: test}}
    command: >
      {writer}
    logging: {{driver: gelf, options: {{gelf-address: "tcp://127.0.0.1:12201", tag: mine, env: STAGE}}}}
END"#
        ),
    )?;
    // The receiver comes late, and misses nothing.
    let receive = r#"timeout 60 python3 -c '
import socket, sys
peer, data = socket.create_server(("127.0.0.1", 12201)).accept()[0], b""
while data.count(0) < 3: data += peer.recv(1 << 20)
sys.stdout.buffer.write(data.replace(b"\0", b"\n"))'"#;
    let received = cluster.script("h1", receive)?;
    for (number, message) in (1..).zip(received.lines()) {
        let mut message: Value = serde_json::from_str(message)?;
        ensure!(message["short_message"].take() == line(number));
        let fields = ["version", "host", "_tag", "_STAGE"].map(|it| &message[it]);
        ensure!(fields == ["1.1", "h1", "mine", "test"], "{message}");
    }
    Ok(())
}
