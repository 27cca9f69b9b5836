//! The outcomes of stack deployments: exit status, rollback, retry and history.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// Writes a file whose server runs its config, `$SCRIPT`, and whose job runs `$JOB`.
fn write_file() -> Result<()> {
    let image = busybox();
    let text = format!(
        r#"services:
  web:
    image: {image}
    init: true
    command: sh /script
    configs: [{{source: script, target: /script}}]
    healthcheck: {{test: test -e /tmp/ready, interval: 200ms, start_period: 1m}}
    deploy:
      update_config: {{failure_action: "${{ACTION:-pause}}", order: start-first, monitor: 1s}}
      rollback_config: {{order: start-first, monitor: 1s}}
  migrate:
    image: {image}
    command: [sh, -c, "${{JOB:-true}}"]
    deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}
configs: {{script: {{content: "${{SCRIPT:-touch /tmp/ready; sleep 1000}}"}}}}
"#
    );
    Ok(std::fs::write(
        swarm_lab::host_dir("h1").join("run/shop.yaml"),
        text,
    )?)
}

fn deploy(
    cluster: &Cluster,
    variables: &str,
    flags: &str,
    status: i32,
    texts: &[&str],
) -> Result<()> {
    let command = format!(
        "{variables} swarm stack deploy -c /run/swarm/shop.yaml --detach=false {flags} shop >&2"
    );
    let (code, output) = cluster.attempt("h1", &["sh", "-c", &command])?;
    ensure!(
        code == Some(status) && texts.iter().all(|text| output.contains(text)),
        "{command}: {code:?}: {output}"
    );
    Ok(())
}

fn outcomes(cluster: &Cluster) -> Result<Vec<String>> {
    let history = cluster.cli("h1", "stack history --format {{.Outcome}} shop")?;
    Ok(history.lines().map(str::to_owned).collect())
}

#[test]
fn a_broken_config_and_a_timeout_roll_the_stack_back() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    write_file()?;
    deploy(
        &cluster,
        "",
        "",
        0,
        &["shop_web: ", "deployment 1 of shop succeeded"],
    )?;
    let running = || {
        cluster.cli(
            "h1",
            "service ps -q --filter desired-state=running shop_web",
        )
    };
    let before = running()?;
    let crash = "SCRIPT='echo syntax error; exit 1'";
    deploy(
        &cluster,
        crash,
        "--rollback-on-failure",
        1,
        &["    syntax error", "2 of shop rolled back"],
    )?;
    let flags = "--rollback-on-failure --timeout 2s";
    deploy(
        &cluster,
        "SCRIPT='sleep 1000'",
        flags,
        1,
        &["3 of shop rolled back: timed out"],
    )?;
    deploy(&cluster, "", "", 0, &["Nothing to change."])?;
    assert_eq!(running()?, before);
    assert_eq!(
        outcomes(&cluster)?,
        ["succeeded", "rolled back", "rolled back", "succeeded"]
    );
    Ok(())
}

#[test]
fn a_failed_job_fails_its_retry_too_and_an_undo_waits() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    write_file()?;
    deploy(&cluster, "", "", 0, &[])?;
    deploy(
        &cluster,
        "",
        "",
        0,
        &["Nothing to change.", "shop_web: 1/1 converged"],
    )?;
    let broken = "JOB='echo no such table; exit 3'";
    deploy(&cluster, broken, "", 1, &["    no such table"])?;
    deploy(
        &cluster,
        broken,
        "",
        1,
        &["retry after a failure", "    no such table"],
    )?;
    cluster.cli("h1", "stack rollback --detach=false --timeout 1m shop")?;
    assert_eq!(
        outcomes(&cluster)?,
        ["succeeded", "failed", "failed", "succeeded"]
    );
    Ok(())
}

#[test]
fn a_retry_with_rollback_restores_the_config_that_the_first_attempt_broke() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    write_file()?;
    for good in ["ACTION=rollback", "ACTION=pause"] {
        let broken = format!("{good} SCRIPT=false");
        deploy(&cluster, good, "", 0, &[])?;
        deploy(&cluster, &broken, "", 1, &["of shop failed"])?;
        deploy(
            &cluster,
            &broken,
            "--rollback-on-failure",
            1,
            &["of shop rolled back"],
        )?;
        deploy(&cluster, good, "", 0, &["Nothing to change."])?;
    }
    Ok(())
}
