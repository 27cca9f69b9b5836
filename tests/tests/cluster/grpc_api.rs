//! The gRPC API as programs use it.

#[expect(dead_code, reason = "the test does not call the example's `main`")]
#[path = "../../../proto/examples/create_service.rs"]
mod example;

use anyhow::{Result, anyhow, ensure};
use swarm_lab::host_dir;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

#[test]
fn the_rust_example_creates_a_service_and_sees_its_task_run() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let endpoint = format!("unix://{}", host_dir("h1").join("run/swarm.sock").display());
    let watched =
        tokio::runtime::Runtime::new()?.block_on(example::create_and_watch(endpoint, busybox()));
    let task_id = watched.map_err(|error| anyhow!("{error}"))?;
    let listed = cluster.cli("h1", "service ps --no-trunc example")?;
    ensure!(
        listed.contains(&task_id) && listed.contains("Running"),
        "{listed}"
    );
    Ok(())
}

#[test]
fn a_generated_python_client_and_reflection_work() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let sources = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let output = cluster.run(
        "h1",
        &[
            "/var/cache/swarm-lab/venv/bin/python",
            &format!("{sources}/tests/python/client.py"),
            "unix:/run/swarm/swarm.sock",
            &format!("{sources}/proto/proto"),
            &busybox(),
        ],
    )?;
    ensure!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
