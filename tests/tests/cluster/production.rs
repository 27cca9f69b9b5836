//! The production example under the random operator. `tests/fire app` runs all kinds of step.

use anyhow::{Result, ensure};
use swarm_tests::operator::{Selection, app};

#[test]
fn the_reference_application_survives_a_random_operator() -> Result<()> {
    let kinds = [
        "outage",
        "start-first",
        "reboot",
        "crash-without-manager",
        "failed-writeback",
    ];
    let summary = app::run(
        &Selection::new(1, &kinds),
        kinds.len(),
        1,
        std::time::Duration::ZERO,
    )?;
    ensure!(summary.writes > 0, "{summary}");
    Ok(())
}
