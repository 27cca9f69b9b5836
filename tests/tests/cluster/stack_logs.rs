//! `swarm stack logs`, and what the commands for one container say about the others.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// Two services on different nodes that write in turns, one of them to a terminal; one without
/// tasks; and one on both nodes.
const FILE: &str = "name: shop
x-base: &base {image: IMAGE, init: true}
services:
  plain:
    <<: *base
    command: [sh, -c, 'for n in $$(seq 9999); do echo plain $$n; sleep 0.2; done']
    deploy: {placement: {constraints: [node.hostname==h1]}, update_config: {monitor: 1s}}
  terminal:
    <<: *base
    tty: true
    command: [sh, -c, 'for n in $$(seq 9999); do echo terminal $$n; sleep 0.2; done']
    deploy: {placement: {constraints: [node.hostname==h2]}, update_config: {monitor: 1s}}
  idle: {<<: *base, scale: 0}
  both:
    <<: *base
    command: [sleep, '600']
    deploy: {mode: global, update_config: {monitor: 1s}}
";

/// Checks that the lines are in the order of their times, and that each service's count has no gap.
fn check_merged(log: &str) -> Result<()> {
    ensure!(
        log.lines().map(|line| line.split(' ').next()).is_sorted(),
        "{log}"
    );
    for service in ["plain", "terminal"] {
        let own = log
            .lines()
            .filter(|it| it.contains(&format!(" shop_{service}.1.")));
        let numbers = own.map(|line| line.trim_end().rsplit(' ').next()?.parse::<usize>().ok());
        let numbers = Vec::from_iter(numbers);
        let expected = Vec::from_iter((1..=numbers.len().max(3)).map(Some));
        ensure!(numbers == expected, "{service}: {log}");
    }
    Ok(())
}

#[test]
fn the_logs_of_a_stack_are_merged_by_time() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let file = FILE.replace("IMAGE", &busybox());
    cluster.script("h1", &format!("swarm deploy -q -c - <<'END'\n{file}END"))?;
    let existing = cluster.cli("h1", "stack logs -t shop")?;
    check_merged(&existing)?;
    let followed = cluster.script("h1", "timeout 3 swarm stack logs -f -t shop || true")?;
    check_merged(&followed)?;
    ensure!(
        followed.lines().count() > existing.lines().count() + 6,
        "{followed}"
    );
    let last = cluster.script(
        "h1",
        "swarm stack logs --raw -n 1 shop | cut -d' ' -f1 | sort | xargs",
    )?;
    assert_eq!(last, "plain terminal");
    cluster.script(
        "h1",
        "swarm stack logs -f --format json shop | grep -m 1 '\"Task\":\"shop_terminal.1'",
    )?;

    let notice = cluster.script("h1", "swarm logs shop_both 2>&1")?;
    ensure!(
        notice.contains("one of several tasks")
            && notice.contains("`swarm service logs shop_both`"),
        "{notice}"
    );
    assert_eq!(
        cluster.script("h1", "swarm logs shop_plain 2>&1 >/dev/null")?,
        ""
    );
    let all = cluster.cli("h1", "ps --all-nodes --format '{{.Node}}'")?;
    assert_eq!(Vec::from_iter(all.lines()), ["h1", "h1", "h2", "h2"]);
    for line in [
        "ps",
        "ps --all-nodes",
        "images --all-nodes",
        "stats --no-stream --all-nodes",
    ] {
        let piped = cluster.cli("h1", line)?;
        ensure!(piped.lines().count() > 2, "{piped}");
        ensure!(piped.lines().all(|it| !it.starts_with(' ')), "{piped}");
        let has_node = piped.lines().any(|it| it.starts_with("h2 "));
        assert_eq!(has_node, line.ends_with("--all-nodes"), "{piped}");
        let on_terminal = format!("script -qec 'swarm {line} 2>/dev/null' /dev/null </dev/null");
        let table = cluster.script("h1", &on_terminal)?;
        ensure!(table.lines().count() > 2, "{table}");
        ensure!(table.lines().all(|it| it.chars().count() <= 100), "{table}");
    }

    cluster.cli("h2", &format!("run -d --name box {} sleep 600", busybox()))?;
    cluster.cli("h1", &format!("pull {} --node h2", busybox()))?;
    cluster.cli("h1", "update --pids-limit 50 box --node h2")?;
    cluster.cli("h1", "rm -f box --node h2")?;
    assert_eq!(cluster.cli("h2", "ps -aq --filter name=box")?.trim(), "");
    Ok(())
}
