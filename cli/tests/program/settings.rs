//! The cluster's settings and its backups, by each name of their commands.

use anyhow::Result;

use crate::cluster::Cluster;

#[test]
fn cluster_inspect_shows_what_cluster_update_has_set() -> Result<()> {
    let cluster = Cluster::up(1)?;
    cluster.cli(
        "h1",
        "cluster update --task-history-limit 9 --rebalance-per-hour 2",
    )?;
    let format = "{{.Spec.Orchestration.TaskHistoryRetentionLimit}} {{.Spec.RebalancePerHour}}";
    assert_eq!(
        cluster.cli("h1", &format!("cluster inspect -f '{format}'"))?,
        "9 2\n"
    );
    assert!(!cluster.cli("h1", "cluster inspect")?.contains("SWMTKN"));
    Ok(())
}

#[test]
fn backups_are_created_and_scheduled_and_a_stray_verb_is_reported() -> Result<()> {
    let script = "export SWARM_PASSPHRASE=sesame
        swarm backup create state; test -s state
        swarm backup verify state | grep 'state: OK'
        truncate -s -1 state; if swarm backup verify state; then false; fi
        if swarm backup crate new 2>error; then false; fi; grep 'backup create' error; test ! -e crate
        swarm backup schedule --every 6h $PWD/scheduled
        swarm backup schedule | grep 'every 6h'
        swarm backup schedule --off
        swarm backup | grep 'No backups are scheduled'
        swarm backup restore 2>warning; grep 'swarm restore' warning; test -s restore";
    Cluster::up(1)?.script("h1", script).map(drop)
}

#[test]
fn a_schedule_covers_the_volumes_unless_they_are_excluded() -> Result<()> {
    let script = r#"export SWARM_PASSPHRASE=sesame
        schedule="swarm backup schedule --every 6h $PWD/scheduled"
        $schedule --volumes=false | grep 'Volume data is not included'
        $schedule | grep 'All local volumes are included'
        swarm backup schedule --format json | grep '"Names"'"#;
    Cluster::up(1)?.script("h1", script).map(drop)
}

#[test]
fn a_schedule_that_is_set_again_keeps_as_many_backups_unless_a_flag_says_otherwise() -> Result<()> {
    let script = r#"export SWARM_PASSPHRASE=sesame
        schedule="swarm backup schedule --every 6h $PWD/scheduled"
        $schedule --keep 20 --keep-daily 30 --keep-weekly 8
        $schedule >shown; grep 'newest 20' shown; grep '30 days' shown; grep '8 weeks' shown
        $schedule --keep 3 --keep-daily 0 >shown; grep 'newest 3' shown; grep '8 weeks' shown
        if grep days shown; then false; fi
        $schedule | grep 'newest 14'"#;
    Cluster::up(1)?.script("h1", script).map(drop)
}
