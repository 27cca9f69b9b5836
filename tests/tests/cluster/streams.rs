//! Streams whose reader pauses, and bulk data on a slow link.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};
use swarm_tests::lab::Link;

use crate::support::Commands as _;

/// Starts a manager, and the task `box.1` on a worker.
fn with_remote_task() -> Result<Cluster> {
    let cluster = Cluster::up(2, 1)?;
    let image = busybox();
    let args = ["--constraint=node.hostname==h2", &image, "sleep", "1000000"];
    cluster.service("h1", "box", 1, &args)?;
    Ok(cluster)
}

#[test]
fn exec_delivers_every_short_line_to_a_reader_that_pauses() -> Result<()> {
    let cluster = with_remote_task()?;
    // A process per line spaces the lines out, so that each is a frame. The readers start only when
    // all lines are written. The first exec stalls on its output, and the second on its input.
    let script = r#"
        write='head -c 700000 /dev/zero; for i in $(seq 8000); do /bin/echo x; done'
        await='until [ -e /tmp/$0 ]; do sleep 0.1; done'
        swarm exec box.1 sh -c "$write; touch /tmp/out" |
            { swarm exec box.1 timeout 60 sh -c "$await" out </dev/null; wc -l; }
        { sh -c "$write"; swarm exec box.1 touch /tmp/in; } |
            swarm exec -i box.1 timeout 60 sh -c "$await; wc -l" in
    "#;
    let counts = cluster.script("h1", script)?;
    ensure!(counts == "8000\n8000", "{counts}");
    Ok(())
}

#[test]
fn cp_fills_a_long_slow_link_in_both_directions() -> Result<()> {
    let cluster = with_remote_task()?;
    let link = Link {
        mbit: Some(20),
        ..Link::delayed(300)
    };
    cluster.set_link("h2", link)?;
    let script = r#"
        dir=$(mktemp -d); trap 'rm -r "$dir"' EXIT
        head -c 16000000 /dev/urandom > $dir/sent
        swarm cp $dir/sent box.1:/tmp/file
        swarm cp box.1:/tmp/file $dir/back
        cmp $dir/sent $dir/back
    "#;
    cluster.script("h1", script).map(drop)
}
