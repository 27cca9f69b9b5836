//! Control characters in user-supplied text are escaped before they reach a terminal.

use anyhow::{Result, ensure};
use serde_json::Value;
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

/// Sets the title, clears the screen (by ESC and by C1), reverses the text, and forges a row and a column.
const HOSTILE: &str = "é\u{1b}]0;T\u{7}\u{1b}[2J\u{9b}2J\u{7f}\u{202e}\r\nFORGED\tCELL";
/// The escaped form, before and after the line feed, which the shim's errors turn into a space.
const ESCAPED: [&str; 2] = [
    r"é\u001b]0;T\u0007\u001b[2J\u009b2J\u007f\u202e\r",
    r"FORGED\tCELL",
];

/// Runs a script with [`HOSTILE`] as `$1`, and returns both of its streams.
fn output(cluster: &Cluster, script: &str) -> Result<String> {
    let output = cluster.run("h1", &["bash", "-c", script, "bash", HOSTILE])?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

fn is_plain(text: &str) -> bool {
    let hostile = ['\u{1b}', '\u{7}', '\u{9b}', '\u{7f}', '\u{202e}', '\r'];
    !text.contains(hostile) && !text.contains("\nFORGED") && !text.contains("\tCELL")
}

#[test]
fn control_characters_are_escaped_in_tables_and_messages_but_not_in_streams_or_json() -> Result<()>
{
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    let setup = format!(
        r#"set -e
        swarm pull {image} >/dev/null
        swarm service create --detach --name bad --restart-condition none --label "k=$1" --env "V=$1" \
            --health-cmd "$1" --mount "type=tmpfs,dst=/bin/sh/$1" {image} >/dev/null
        swarm service create --quiet --name talker --stop-grace-period 0s {image} sh -c 'echo "$0"; sleep 1000' "$1" >/dev/null
        swarm node update --label-add "k=$1" h1 >/dev/null
        swarm run -d --name box --label "k=$1" {image} sh -c 'echo "$0" | tee "/$0"; sleep 1000; :' "$1" >/dev/null"#
    );
    let errors = output(&cluster, &setup)?;
    ensure!(errors.is_empty(), "{errors}");
    wait_until(
        WAIT_TIMEOUT,
        "the task has failed and the others wrote",
        || {
            let script =
                "swarm service ps --no-trunc bad; swarm service logs talker; swarm logs box";
            Ok((output(&cluster, script)?.matches("FORGED").count() == 3).then_some(()))
        },
    )?;

    let mut wrong = Vec::new();
    for script in [
        "swarm status",
        "swarm why bad",
        "swarm why task $(swarm service ps -q bad)",
        "swarm events",
        "swarm service ps --no-trunc bad",
        "swarm service ps --no-trunc --format '{{.Error}}' bad",
        "swarm service ps --no-trunc --format 'table {{.Error}}\\t{{.Name}}' bad",
        "swarm service inspect --pretty bad",
        "swarm node inspect --pretty h1",
        "swarm ps --format '{{.Label \"k\"}}'",
        "swarm diff box",
        "swarm service inspect \"$1\"",
        "swarm cp \"/missing/$1\" box:/",
        "docker -H unix:///run/swarm/docker.sock service ps --no-trunc bad",
    ] {
        let text = output(&cluster, script)?;
        if !is_plain(&text) || !ESCAPED.iter().all(|part| text.contains(part)) {
            wrong.push(format!("{script}: {text:?}"));
        }
    }
    // These shorten or quote the text.
    for script in [
        "swarm audit",
        "swarm diff --from 1h",
        "swarm service ps bad",
        "swarm ps --no-trunc",
        "swarm top box",
        "swarm why \"$1\"",
        "docker -H unix:///run/swarm/docker.sock start \"$1\" 2>&1 | head -n 1",
        "timeout 3 swarm service update --force bad",
    ] {
        let text = output(&cluster, script)?;
        if !is_plain(&text) {
            wrong.push(format!("{script}: {text:?}"));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));

    for (script, pointer) in [
        ("swarm service inspect bad", "/0/Spec/Labels/k"),
        ("swarm service inspect -f '{{json .Spec.Labels}}' bad", "/k"),
        ("swarm inspect box", "/0/Config/Labels/k"),
    ] {
        let text = output(&cluster, script)?;
        ensure!(!text.contains('\u{9b}'), "{script}: {text:?}");
        let json: Value = serde_json::from_str(&text)?;
        ensure!(
            json.pointer(pointer) == Some(&HOSTILE.into()),
            "{script}: {json}"
        );
    }
    let command = output(&cluster, "swarm ps --no-trunc --filter name=box")?;
    ensure!(command.contains(ESCAPED[0]), "{command}");
    for script in [
        "swarm logs box",
        "swarm service logs --raw talker",
        "swarm exec box echo \"$1\"",
        "swarm cp \"box:/$1\" - | tar -xO",
        "swarm service inspect -f '{{.Spec.Labels.k}}' bad",
    ] {
        let text = output(&cluster, script)?;
        ensure!(text == format!("{HOSTILE}\n"), "{script}: {text:?}");
    }
    Ok(())
}
