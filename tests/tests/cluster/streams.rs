//! Streams whose reader pauses, and bulk data on a slow link.

use anyhow::{Result, ensure};
use swarm_lab::{Link, host_dir};
use swarm_tests::cluster::{Cluster, busybox, noise_image};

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
    // The timeouts only end a deadlock: 8,000 processes can take a minute on a busy machine.
    let script = r#"
        write='head -c 700000 /dev/zero; for i in $(seq 8000); do /bin/echo x; done'
        await='until [ -e /tmp/$0 ]; do sleep 0.1; done'
        swarm exec box.1 sh -c "$write; touch /tmp/out" |
            { swarm exec box.1 timeout 300 sh -c "$await" out </dev/null; wc -l; }
        { sh -c "$write"; swarm exec box.1 touch /tmp/in; } |
            swarm exec -i box.1 timeout 300 sh -c "$await; wc -l" in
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

#[test]
fn a_push_reaches_the_second_node_while_it_arrives_and_outlasts_a_restart_there() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let (remote, dir) = (cluster.remote_cli("h1")?, host_dir("h1"));
    let enter = format!("cd {}", dir.display());
    for restarts in [false, true] {
        // This succeeds once h2 has a session.
        cluster.wait_script("h1", "swarm net check")?;
        cluster.script("h1", &noise_image(&dir, 30))?;
        cluster.set_link(
            "h2",
            Link {
                mbit: Some(4),
                ..Link::default()
            },
        )?;
        let push = format!("{remote} image push --tag noise:{restarts} noise.tar");
        cluster.script("h2", &format!("{enter}; {push} >pushed 2>&1 </dev/null &"))?;
        cluster.wait_script(
            "h2",
            "find /var/lib/swarm/ -name '*.part' -size +2M | grep .",
        )?;
        cluster.script(
            "h1",
            "find /var/lib/swarm/ -name '*.part' -size +2M | grep .",
        )?;
        if restarts {
            cluster.kill("h2")?;
            cluster.start("h2")?;
            cluster.wait_ready_nodes("h1", 2)?;
        }
        cluster.set_link("h2", Link::default())?;
        // The image's reference is the last line.
        let image = cluster.wait_script(
            "h2",
            &format!("{enter}; cat pushed >&2; grep @sha256 pushed"),
        )?;
        let check = format!(
            "{enter}; grep 'stored on h., h.' pushed
            swarm run --rm -v $PWD/noise:/sent {image} cmp /sent /noise"
        );
        cluster.script("h2", &check)?;
    }
    Ok(())
}
