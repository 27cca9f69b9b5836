//! `swarm cp` and symbolic links.

use anyhow::Result;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

#[test]
fn cp_follows_no_link_below_its_destination() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let dir = tempfile::tempdir()?;
    cluster.cli("h1", &format!("run -d --name box {} sleep 1000", busybox()))?;
    let cases = [
        (
            r#"mkdir host out; echo mine >host/marker; swarm exec box sh -c "mkdir /logs; ln -s $PWD/host /logs/x; ln -s $PWD/host /top"
            swarm cp box:/logs out && swarm cp box:/logs out && swarm cp box:/top out && test -L out/logs/x -a -L out/top"#,
            0,
            "",
        ),
        (
            "swarm exec box sh -c 'rm /logs/x /top; mkdir /logs/x /top; echo theirs | tee /logs/x/marker >/top/marker; ln -s logs /link'",
            0,
            "",
        ),
        (
            "swarm cp box:/logs out; echo $? $(cat host/marker)",
            0,
            "1 mine",
        ),
        (
            "swarm cp -a box:/logs/. out/logs; echo $? $(cat host/marker)",
            0,
            "1 mine",
        ),
        (
            "swarm cp -L box:/link/. out/logs; echo $? $(cat host/marker)",
            0,
            "1 mine",
        ),
        (
            "swarm cp box:/top out; echo $? $(cat host/marker)",
            0,
            "1 mine",
        ),
        // The copy has the name that was typed, not one that the container chose.
        (
            "swarm cp -L box:/link out && cat out/link/x/marker",
            0,
            "theirs",
        ),
        // A directory's only entry is not mistaken for the directory.
        (
            "swarm cp box:/logs/. flat && cat flat/x/marker",
            0,
            "theirs",
        ),
        // A link that was typed is followed, on both sides.
        (
            "ln -s flat typed; swarm cp box:/top typed && cat flat/top/marker",
            0,
            "theirs",
        ),
        (
            "swarm cp host/marker box:/link && swarm exec box cat /logs/marker",
            0,
            "mine",
        ),
        (
            "mkdir root; swarm cp box:/ root && cat root/top/marker",
            0,
            "theirs",
        ),
    ];
    let scripts =
        cases.map(|(script, ..)| format!("cd {} || exit; {script}", dir.path().display()));
    let cases = scripts.iter().zip(cases);
    let cases: Vec<_> = cases
        .map(|(script, (_, code, last))| (script.as_str(), code, last))
        .collect();
    cluster.expect("h1", &cases)
}
