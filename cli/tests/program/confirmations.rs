//! Prompts whose plan changes before the user answers.

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

/// Runs `swarm LINE` on h1, runs `meanwhile` once it prompts, and answers "y". Returns the output,
/// which ends with the exit status.
fn confirm_after(cluster: &Cluster, line: &str, meanwhile: &str) -> Result<String> {
    let script = format!(
        ": >log
        {{
            until grep -q 'y/N\\|^exit' log; do sleep 0.05; done
            ({meanwhile}) >&2
            echo y
        }} | {{ swarm {line} && echo exit 0 || echo exit $?; }} >log 2>&1
        cat log"
    );
    cluster.script("h1", &script)
}

fn ensure_refused(output: &str, subject: &str) -> Result<()> {
    let message = format!("{subject} has changed since the plan was shown");
    ensure!(
        output.contains(&message) && output.ends_with("exit 1\n"),
        "{output}"
    );
    Ok(())
}

#[test]
fn volume_prune_removes_only_what_it_has_listed() -> Result<()> {
    let cluster = Cluster::up(2)?;
    for (host, flag) in [("h1", ""), ("h2", "--node h2")] {
        let prune = format!("volume prune --all {flag}");
        let socket = cluster.dir(host).join("swarm.sock");
        let there = format!("SWARM_SOCKET={} swarm volume", socket.display());
        cluster.cli(host, "volume create listed")?;
        let output = confirm_after(&cluster, &prune, &format!("{there} create later"))?;
        ensure!(
            output.contains("\n  listed\n") && output.ends_with("exit 0\n"),
            "{output}"
        );
        assert_eq!(cluster.cli(host, "volume ls -q")?, "later\n");

        cluster.cli(host, "volume create other")?;
        let replace = format!("{there} rm later; {there} create later");
        ensure_refused(&confirm_after(&cluster, &prune, &replace)?, "volume later")?;
        assert_eq!(cluster.cli(host, "volume ls -q")?, "later\nother\n");
    }
    Ok(())
}

#[test]
fn network_prune_removes_only_what_it_has_listed() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let create = "swarm service create --detach --no-resolve-image --replicas 0";
    let names = "network ls --filter driver=overlay --format '{{.Name}}'";
    cluster.script(
        "h1",
        &format!(
            "swarm network create listed; swarm network create used
            {create} --name web --network used nginx"
        ),
    )?;
    let meanwhile = "swarm service rm web; swarm network create later";
    let output = confirm_after(&cluster, "network prune", meanwhile)?;
    ensure!(
        output.contains("service.\n  listed\nAre") && output.ends_with("exit 0\n"),
        "{output}"
    );
    assert_eq!(cluster.cli("h1", names)?, "later\nused\n");

    let meanwhile = format!("{create} --name web --network used nginx");
    let output = confirm_after(&cluster, "network prune", &meanwhile)?;
    ensure_refused(&output, "network used")?;
    assert_eq!(cluster.cli("h1", names)?, "later\nused\n");
    Ok(())
}
