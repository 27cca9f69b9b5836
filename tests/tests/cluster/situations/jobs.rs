//! Situations with jobs. A job is a finding from its failure until a run succeeds.

use anyhow::{Result, ensure};

use super::{ONCE, cluster, create, expect};
use crate::support::Commands as _;

#[test]
fn a_failed_job_is_a_finding_until_a_run_succeeds() -> Result<()> {
    let cluster = cluster(1, 1)?;
    // The other situations use the wait for the first run, which ends only once the file exists.
    cluster.script("h1", "mkdir /run/job")?;
    let flags = "--mode replicated-job --schedule '* * * * *' --mount type=bind,source=/run/job,target=/job --label swarm.backup=false";
    let script =
        "until [ -s /job/code ]; do sleep 0.2; done; echo disk is gone; exit $(cat /job/code)";
    create(
        &cluster,
        "nightly",
        &format!("{flags} {ONCE} busybox sh -c '{script}'"),
    )?;

    create(
        &cluster,
        "prune",
        &format!("--mode global-job {ONCE} busybox false"),
    )?;
    expect(
        &cluster,
        "a global job has failed",
        &["error job-failed service prune"],
        &[("prune", "job-failed"), ("nightly", "")],
    )?;
    cluster.cli("h1", "service update -d --args true prune")?;
    expect(
        &cluster,
        "a job has succeeded after an update",
        &[],
        &[("prune", "")],
    )?;

    cluster.script("h1", "echo 1 >/run/job/code")?;
    cluster.wait_output("h1", "why nightly", "job run 1")?;
    let status = expect(
        &cluster,
        "a scheduled job has failed",
        &["error job-failed service nightly"],
        &[("nightly", "job-failed"), ("prune", "")],
    )?;
    ensure!(status.contains("| disk is gone"), "{status}");
    cluster.wait_script("h1", "swarm service ls | grep 'nightly.*job-failed'")?;

    cluster.script(
        "h1",
        "echo 0 >/run/job/code; swarm service update -d --force nightly",
    )?;
    expect(
        &cluster,
        "a scheduled job has succeeded after a failure",
        &[],
        &[("nightly", "")],
    )?;
    cluster
        .wait_script("h1", "! swarm service ls | grep PROBLEMS")
        .map(drop)
}
