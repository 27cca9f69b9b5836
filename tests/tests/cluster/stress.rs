//! Under random faults the API stays linearizable, and under load no node is wrongly marked down.

use std::time::Duration;

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;
use swarm_tests::false_alarms;
use swarm_tests::linearizability::run;

#[test]
fn api_is_linearizable_under_random_faults() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let options = run::Options {
        // Enough for each fault once or twice. `tests/fire` runs longer.
        ops: 20_000,
        hold: Duration::from_millis(1500),
        ..run::Options::default()
    };
    let summary = run::run(&mut cluster, &options)?.verdict()?;
    eprintln!("{summary}");
    ensure!(
        summary.answered >= summary.refused + summary.unknown,
        "most operations were not answered:\n{summary}"
    );
    Ok(())
}

#[test]
fn a_busy_cluster_raises_no_false_alarm_and_misses_no_true_one() -> Result<()> {
    let mut cluster = Cluster::up(5, 3)?;
    let options = false_alarms::Options {
        busy: Duration::from_secs(20),
        stalled: Duration::from_secs(8),
        ..false_alarms::Options::default()
    };
    let report = false_alarms::run(&mut cluster, &options)?.verdict()?;
    eprintln!("{report}");
    Ok(())
}
