//! About 200 power cuts for the regular test run. `tests/powercut` runs larger numbers.
//!
//! Each test prints its seed, which `tests/powercut --seed` replays.

use std::path::PathBuf;

use swarm_powercut::run::{Control, Kind, Run};

fn run(cuts: u32, control: Option<Control>) -> Run {
    let seed = rand::random();
    println!("seed {seed}");
    Run {
        seed,
        cuts,
        control,
        binary: PathBuf::from(env!("CARGO_BIN_EXE_powercut")),
        keep: false,
    }
}

fn survives(kind: Kind, cuts: u32) {
    let stats = run(cuts, None)
        .execute(kind)
        .unwrap_or_else(|error| panic!("{error:#}"));
    println!("{stats:?}");
    assert!(stats.cuts >= cuts && stats.acknowledged > 0, "{stats:?}");
    assert!(
        stats.unsynced > 0,
        "no cut hit an unsynced write: {stats:?}"
    );
}

fn is_detected(kind: Kind, control: Control) {
    let found = run(200, Some(control)).execute(kind);
    println!(
        "{:#}",
        found.expect_err("syncs are disabled, but no data loss was detected")
    );
}

#[test]
fn a_single_manager_keeps_acknowledged_writes_across_power_cuts() {
    survives(Kind::One, 60);
}

#[test]
fn three_managers_keep_what_they_acknowledged_and_agree_after_power_cuts() {
    survives(Kind::Three, 40);
}

#[test]
fn the_agent_store_recovers_to_a_recent_complete_commit() {
    survives(Kind::Agent, 50);
}

#[test]
fn the_key_file_is_the_old_one_or_the_new_one() {
    survives(Kind::Keys, 40);
}

#[test]
fn a_database_loses_nothing_that_was_synced_however_much_is_written_between_syncs() {
    survives(Kind::Database, 30);
}

#[test]
fn a_disk_that_ignores_syncs_is_detected() {
    for kind in [Kind::One, Kind::Agent, Kind::Keys] {
        is_detected(kind, Control::LyingDisk);
    }
}

#[test]
fn code_that_skips_syncs_is_detected() {
    for kind in [Kind::One, Kind::Agent] {
        is_detected(kind, Control::UnsyncedCode);
    }
}
